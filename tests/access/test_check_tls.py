"""The certificates of health checks, and the credentials in their URLs."""

import http.server
import json
import ssl
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import grpc
import pytest
from grpc_health.v1 import health, health_pb2_grpc

from clients.agent import Agent
from libraries.support import eventually
from prove.cluster import free_port, run_cli

from .certificates import root_ca

PASSING = ("passing", "")
UNTRUSTED = ("critical", "tls certificate not trusted")


class Handler(http.server.BaseHTTPRequestHandler):
    """Records the common name of the latest caller of each path. `/to/HOST` redirects to `/moved` on that host."""

    def answer(self):
        subject = (self.connection.getpeercert() or {}).get("subject", ())
        self.server.callers[self.path] = dict(field for [field] in subject).get("commonName", "nobody")
        self.send_response(302 if self.path.startswith("/to/") else 200)
        self.send_header("Location", f"https://{self.path.removeprefix('/to/')}:{self.server.server_port}/moved")
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_GET = do_HEAD = do_POST = answer

    def log_message(self, *_):
        pass


def call(address, path, body=None):
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(f"http://{address}/v1/{path}", data, method="PUT" if body else "GET")
    with urllib.request.urlopen(request, timeout=30) as response:
        return json.loads(response.read() or "null")


def register(address, name, **check):
    """Registers a service, and returns a function that reads the status and the output of its check."""
    call(address, "agent/service/register", {"Name": name, "Check": {"Interval": "1s", **check}})

    def state():
        check = call(address, "agent/checks")[f"service:{name}"]
        return check["Status"], check["Output"]

    return state


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("cluster", size=1).start()


@pytest.fixture(scope="module")
def root(module_harness):
    return root_ca(module_harness.new_dir("ca"))


@pytest.fixture(scope="module")
def agent(module_harness, cluster, root):
    secret = root.intermediate("agents").issue("prober", usage="clientAuth").mount(module_harness.new_dir("secret"))
    return Agent(module_harness, cluster.endpoints, "--check-tls", secret, "--log", "debug").start()


@pytest.fixture
def service(root):
    certificate = root.issue("service")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=root.path)
    context.load_cert_chain(certificate.path, certificate.key)
    context.verify_mode = ssl.CERT_OPTIONAL
    with http.server.ThreadingHTTPServer(("127.0.0.1", free_port()), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.callers = {}
        server.url = f"https://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    ("path", "options", "caller"),
    [
        ("/moved", {}, "prober"),
        ("/moved", {"Method": "HEAD", "TLSSkipVerify": True}, "prober"),
        ("/moved", {"Method": "POST"}, "nobody"),
        ("/to/127.0.0.1", {}, "prober"),
        ("/to/127.0.0.1", {"Method": "POST"}, "nobody"),
        ("/to/localhost", {}, "nobody"),
    ],
)
def test_only_reads_present_the_certificate(agent, service, path, options, caller):
    state = register(agent.address("consul"), f"web-{service.server_port}", HTTP=service.url + path, **options)
    eventually(state, PASSING)
    assert service.callers["/moved"] == caller


def test_grpc_check_uses_mutual_tls(agent, root):
    certificate = root.issue("grpc", ["grpc.test"])
    pair = (certificate.key.read_bytes(), certificate.path.read_bytes())
    address = f"127.0.0.1:{free_port()}"
    with ExitStack() as cleanup:
        server = grpc.server(cleanup.enter_context(ThreadPoolExecutor(1)))
        health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
        server.add_secure_port(address, grpc.ssl_server_credentials([pair], root.path.read_bytes(), True))
        server.start()
        cleanup.callback(server.stop, None)
        for name, options, expected in [
            ("by-address", {}, PASSING),
            ("by-name", {"TLSServerName": "grpc.test"}, PASSING),
            ("other-name", {"TLSServerName": "other.test"}, UNTRUSTED),
            ("any-name", {"TLSServerName": "other.test", "TLSSkipVerify": True}, PASSING),
        ]:
            eventually(register(agent.address("consul"), name, GRPC=address, GRPCUseTLS=True, **options), expected)


@pytest.mark.full
@pytest.mark.expected_logs({"cannot reload the certificates": "the test removes a file"})
def test_renewed_files_take_effect(harness, cluster, root, service):
    secret = root.issue("first").mount(harness.new_dir("secret"), [root_ca(harness.new_dir("ca"), "other")])
    agent = Agent(harness, cluster.endpoints, "--check-tls", secret, name="renewed").start()
    state = register(agent.address("consul"), "web", HTTP=service.url)
    eventually(state, UNTRUSTED)
    root.issue("second").mount(secret)
    eventually(state, PASSING)
    assert service.callers == {"/": "second"}

    agent.close()
    agent.start()
    root.issue("third").mount(secret, trusted=())
    eventually(lambda: "cannot reload the certificates" in agent.process.output())
    service.callers.clear()
    eventually(lambda: service.callers, {"/": "second"})


@pytest.mark.full
def test_ca_alone_is_enough(harness, cluster, root, service, tmp_path):
    (tmp_path / "ca.crt").write_text(root.path.read_text())
    agent = Agent(harness, cluster.endpoints, "--check-tls", tmp_path, name="ca-only").start()
    eventually(register(agent.address("consul"), "web", HTTP=service.url), PASSING)
    assert service.callers == {"/": "nobody"}


@pytest.mark.parametrize(
    ("file", "error"), [("other", "expected a directory with"), ("ca.crt", "no certificate"), ("tls.crt", "tls.key")]
)
def test_invalid_directory_stops_the_start(harness, cluster, tmp_path, file, error):
    (tmp_path / file).write_text("text")
    flags = ["--dns", f"127.0.0.1:{free_port()}", "--check-tls", tmp_path]
    result = run_cli(harness.binary, cluster.endpoints, "agent", *flags)
    assert result.returncode != 0
    assert "--check-tls" in result.stderr
    assert error in result.stderr


def test_url_credentials_are_in_no_record_or_log(cluster, agent):
    address = agent.address("consul")
    url = f"http://user:hunter2@127.0.0.1:{free_port()}/"
    eventually(register(address, "probed", HTTP=f"{url}?key=hunter2"), ("critical", "connection refused"))
    definition = {"GRPC": "monitored:1", "GRPCUseTLS": True}
    check = {"Name": "a", "ServiceID": "monitored", "Output": f"GET {url}: 200", "Definition": definition}
    entry = {"Node": "outside", "Address": "127.0.0.1", "Service": {"Service": "monitored"}, "Check": check}
    call(address, "catalog/register", entry)
    [check] = call(address, "health/checks/monitored")
    assert (check["Output"], check["Definition"]) == (f"GET http://{url.split('@')[1]}: 200", definition)
    records = cluster.cli("list", "--all", "-o", "json")
    assert "hunter2" not in records + str(call(address, "health/state/any")) + agent.process.output()
