"""TLS on the agent's ports."""

import http.client
import json
import re
import socket
import ssl
from contextlib import ExitStack, closing

import dns.message
import dns.query
import pytest
import redis
from kazoo.client import KazooClient

from clients.agent import Agent
from libraries.support import eventually
from prove.cluster import run_cli
from prove.runner import REPO_ROOT

from .certificates import root_ca

HOST = "127.0.0.1"
TIMEOUT_S = 30
PING = b"*1\r\n$4\r\nPING\r\n"
REJECTION_LOGS = {"rejected a connection": "the test connects without TLS, or with the wrong CA"}


class TlsAgent(Agent):
    """An agent with TLS whose callers need no tokens."""

    def __init__(self, harness, cluster, secret, ca, *flags):
        flags = ("--client-tls", secret, "--anonymous", "write", "--keys", *flags)
        super().__init__(harness, cluster.endpoints, *flags, eureka=True)
        self.context = ssl.create_default_context(cafile=ca)

    def connect(self, protocol, tls=True):
        plain = socket.create_connection((HOST, self.ports[protocol]), TIMEOUT_S)
        return self.context.wrap_socket(plain, server_hostname=HOST, suppress_ragged_eofs=False) if tls else plain

    def request(self, path, body=None, protocol="consul", tls=True):
        with closing(http.client.HTTPConnection(HOST)) as connection:
            connection.sock = self.connect(protocol, tls)
            connection.request("PUT" if body else "GET", path, body)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def exchange(self, protocol, request, tls=True):
        with self.connect(protocol, tls) as connection, connection.makefile("rb") as reader:
            connection.sendall(request)
            return reader.read()

    def metric(self, name):
        return float(re.search(rf"^roster_agent_{re.escape(name)} (\S+)", self.request("/metrics")[1], re.MULTILINE)[1])

    def certificate(self):
        with self.connect("redis") as connection:
            return connection.getpeercert(binary_form=True)


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("cluster", size=1).start()


@pytest.fixture(scope="module")
def root(module_harness):
    return root_ca(module_harness.new_dir("ca"))


@pytest.fixture(scope="module")
def agent(module_harness, cluster, root):
    secret = root.intermediate("agents").issue("agent").mount(module_harness.new_dir("secret"), trusted=())
    return TlsAgent(module_harness, cluster, secret, root.path).start()


def test_http_ports_serve_tls(agent):
    value = "x" * 400_000
    assert agent.request("/v1/kv/large", value)[0] == 200
    assert agent.request("/v1/kv/large?raw") == (200, value)
    assert agent.request("/eureka/apps", protocol="eureka")[0] == 200


def test_redis_serves_tls(agent, root):
    with redis.Redis(HOST, agent.ports["redis"], ssl=True, ssl_ca_certs=root.path, socket_timeout=TIMEOUT_S) as client:
        assert client.echo(b"x" * 200_000) == b"x" * 200_000


def test_zookeeper_serves_tls(agent, root):
    assert agent.exchange("zookeeper", b"ruok") == b"imok"
    client = KazooClient(agent.address("zookeeper"), use_ssl=True, ca=str(root.path))
    client.start(TIMEOUT_S)
    try:
        client.create("/secret", b"value")
        assert client.get("/secret")[0] == b"value"
    finally:
        client.stop()
        client.close()


def test_kazoo_gets_messages_that_are_sent_together_without_a_ping(agent, root):
    # Its first ping comes after about a third of this timeout.
    client = KazooClient(agent.address("zookeeper"), timeout=40, use_ssl=True, ca=str(root.path))
    client.start(TIMEOUT_S)
    try:
        paths = [f"/together-{number}" for number in range(30)]
        assert [result.get(timeout=10) for result in list(map(client.create_async, paths))] == paths
        client.get(paths[0], watch=lambda _: None)
        assert client.set_async(paths[0], b"changed").get(timeout=10).version == 1
    finally:
        client.stop()
        client.close()


def test_dns_serves_tls_and_plain_text(agent):
    service = json.dumps({"Name": "web", "Address": "127.0.0.9", "Port": 80})
    assert agent.request("/v1/agent/service/register", service)[0] == 200
    query = dns.message.make_query("web.service.consul", "A"), HOST, TIMEOUT_S, agent.ports["dns"]
    encrypted = dns.query.tls(*query, ssl_context=agent.context, server_hostname=HOST)
    for response in encrypted, dns.query.tcp(*query), dns.query.udp(*query):
        assert response.answer[0][0].address == "127.0.0.9"


@pytest.mark.expected_logs(REJECTION_LOGS)
def test_plain_text_is_refused_with_the_cause(agent):
    refusal = (400, "this port requires TLS: use https://\n")
    assert agent.request("/v1/kv/plain", "value", tls=False) == refusal
    assert agent.request("/v1/kv/plain")[0] == 404
    assert agent.request("/eureka/apps", protocol="eureka", tls=False) == refusal
    assert agent.exchange("redis", PING, tls=False).startswith(b"-ERR this port requires TLS")
    attempts = 20
    for _ in range(attempts):
        assert agent.exchange("zookeeper", b"ruok", tls=False) == b""
    eventually(lambda: 0 < len(re.findall("zookeeper.*doesn't use TLS", agent.process.output())) < attempts / 2)


@pytest.mark.expected_logs(REJECTION_LOGS)
def test_failed_handshake_is_logged(agent):
    with pytest.raises(ssl.SSLCertVerificationError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(agent.connect("eureka", tls=False), server_hostname=HOST)
    eventually(lambda: bool(re.search("eureka.*TLS handshake", agent.process.output())))


@pytest.mark.full
@pytest.mark.expected_logs(REJECTION_LOGS)
def test_unfinished_handshake_times_out(agent):
    assert agent.exchange("redis", b"\x16", tls=False) == b""
    eventually(lambda: "the TLS handshake timed out" in agent.process.output())


@pytest.mark.full
@pytest.mark.expected_logs(REJECTION_LOGS | {"file descriptor limit is low": "the test lowers it"})
@pytest.mark.parametrize("sent", [b"", b"\x16"], ids=["silent", "in_handshake"])
def test_pending_connections_make_room(harness, cluster, root, tmp_path, sent):
    agent = TlsAgent(harness, cluster, root.issue("limited").mount(tmp_path), root.path)
    agent.name = "limited"
    agent._command[:0] = ["prlimit", "--nofile=512"]
    limit = int(re.search(r"connections=(\d+)", agent.start().process.output())[1])
    with ExitStack() as sockets:
        for _ in range(2 * limit):
            sockets.enter_context(agent.connect("zookeeper", tls=False)).sendall(sent)
        assert agent.exchange("zookeeper", b"ruok") == b"imok"


def test_metrics_are_documented(agent):
    texts = re.sub("#.*", "", agent.request("/metrics")[1]), (REPO_ROOT / "docs/reference/metrics.md").read_text()
    served, documented = (set(re.findall(r"roster_agent_\w+", text)) for text in texts)
    assert served == documented


def test_issued_keys_use_the_curve_with_cheap_handshakes(cluster, tmp_path):
    cluster.cli("cert", tmp_path, "n1", "--client", "app")
    p256 = bytes.fromhex("06082a8648ce3d030107")
    certificates = sorted(tmp_path.glob("**/tls.crt")) + [tmp_path / "ca.crt"]
    assert len(certificates) >= 2
    assert [it for it in certificates if p256 not in ssl.PEM_cert_to_DER_cert(it.read_text())] == []


def test_optional_tls_counts_plain_text(harness, cluster, tmp_path):
    directory = json.loads(cluster.cli("cert", tmp_path, "--agent", "a1", "-o", "json"))["directory"]
    agent = TlsAgent(harness, cluster, directory, tmp_path / "ca.crt", "--tls-optional")
    agent.name = "optional"
    agent.start()
    with agent.connect("redis", tls=False) as plain, agent.connect("redis") as encrypted:
        for connection in plain, encrypted:
            connection.sendall(PING)
            assert connection.recv(16) == b"+PONG\r\n"
        assert agent.metric('plain_text_connections{protocol="redis"}') == 1
    eventually(lambda: agent.metric('plain_text_connections{protocol="redis"}'), 0)
    assert agent.metric('accepted_plain_text_connections_total{protocol="redis"}') == 1


@pytest.mark.full
@pytest.mark.expected_logs(
    {"cannot reload the certificates": "the key is wrong", "expires soon": "the intermediate has two days left"}
)
def test_certificate_is_reloaded_unless_invalid(harness, cluster, root, tmp_path):
    old, new = root.issue("old"), root.intermediate("ending", days=2).issue("new")
    agent = TlsAgent(harness, cluster, old.mount(tmp_path), root.path)
    agent.name = "reloading"
    with agent.start().connect("redis") as established:
        (tmp_path / "tls.key").write_text(new.key.read_text())
        eventually(lambda: agent.metric("certificate_invalid"), 1)
        assert agent.certificate() == old.der()
        new.mount(tmp_path)
        eventually(lambda: agent.metric("certificate_invalid"), 0)
        assert agent.certificate() == new.der()
        assert round(agent.metric("certificate_expiry_seconds") / 86_400) == 2
        eventually(lambda: "expires soon" in agent.process.output())
        established.sendall(PING)
        assert established.recv(16) == b"+PONG\r\n"


def test_missing_certificate_stops_the_start(cluster, tmp_path):
    result = run_cli(cluster.binary, cluster.endpoints, "agent", "--redis", f"{HOST}:0", "--client-tls", tmp_path)
    assert result.returncode > 0
    assert f"--client-tls: {tmp_path}/tls.crt: No such file" in result.stderr
