"""Nodes whose CA also signs the certificates of other programs."""

import http.client
import re
import socket
import ssl
import subprocess
from contextlib import closing

import pytest

from libraries.support import eventually
from prove.cluster import child_env
from prove.operations import Authority
from prove.secure import REJECTION_LOGS, accepts_peer

from .certificates import root_ca

NAME = "nodes.example.test"
WILDCARD = "*.pods.example.test"
TIMEOUT_S = 30
DIAL_LOGS = {"cannot connect to a peer": "the peer is no node", "cannot join": "the peer is no node"}


@pytest.fixture(scope="module")
def root(module_harness):
    return root_ca(module_harness.new_dir("ca"))


@pytest.fixture(scope="module")
def own(root):
    return root.intermediate("roster-ca").issue("node", [NAME])


@pytest.fixture(scope="module")
def clients_ca(root):
    return root.intermediate("clients-ca")


@pytest.fixture(scope="module")
def node(module_harness, own, clients_ca):
    node = new_node(module_harness, own, peer_name=f"{NAME},{WILDCARD}", client_ca=clients_ca.path)
    node.cluster.start()
    return node


def new_node(harness, certificate, trusted=None, **flags):
    cluster = harness.new_cluster("cluster", size=1)
    cluster.client_ca = certificate.root.path
    cluster["n1"].flags.update({"tls": certificate.mount(cluster.root / "tls", trusted), "peer_name": NAME, **flags})
    return cluster["n1"]


def get(node, path, secret=None):
    context = ssl.create_default_context(cafile=node.cluster.client_ca)
    if secret:
        context.load_cert_chain(secret / "tls.crt", secret / "tls.key")
    with closing(http.client.HTTPSConnection(node.client_address, timeout=TIMEOUT_S, context=context)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def days_left(node):
    seconds = re.search(r"^roster_certificate_expiry_seconds (\S+)", get(node, "/metrics")[1], re.MULTILINE)[1]
    return round(float(seconds) / 86_400)


def check(node, **flags):
    command = node.command(check=True, **flags)
    result = subprocess.run(command, env=child_env(), capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    return result.stderr if result.returncode else "valid"


def dials(node, secret):
    """Returns True if a joining node completes the handshake with a peer that has the certificate in `secret`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(secret / "tls.crt", secret / "tls.key")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(TIMEOUT_S)
        node.start(initial_cluster=None, join=f"127.0.0.1:{listener.getsockname()[1]}")
        try:
            context.wrap_socket(listener.accept()[0], server_side=True).close()
        except ssl.SSLError:
            return False
        finally:
            node.kill()
    return True


@pytest.mark.expected_logs(REJECTION_LOGS)
@pytest.mark.parametrize(
    ("host", "is_node"),
    [
        (NAME, True),
        (NAME.upper(), True),
        (WILDCARD, True),
        ("shop.example.test", False),
        ("*.example.test", False),
        ("a.pods.example.test", False),
    ],
)
def test_peer_must_list_a_name_exactly(node, root, tmp_path, host, is_node):
    # The common name doesn't count.
    assert accepts_peer(node, root.issue(NAME, [host]).mount(tmp_path)) == is_node


@pytest.mark.expected_logs(DIAL_LOGS)
def test_dialed_peer_must_list_the_name(harness, root, own, tmp_path):
    node = new_node(harness, own)
    assert not dials(node, root.issue("shop", ["shop.example.test"]).mount(tmp_path))
    assert dials(node, own.mount(tmp_path))


@pytest.mark.expected_logs(REJECTION_LOGS | DIAL_LOGS)
def test_agent_certificate_is_never_a_nodes(harness, tmp_path):
    node = Authority(tmp_path).secure(harness.new_cluster("cluster", size=1))["n1"]
    secret = tmp_path / "agents/n1"
    assert node.cluster.cli("cert", tmp_path, "--agent", "n1=a.test,b.test") == f"n1: --client-tls {secret}"
    assert "other nodes would reject" in check(node, tls=secret)
    assert not dials(node, secret)
    node.cluster.start()
    assert not accepts_peer(node, secret)
    assert accepts_peer(node, tmp_path / "n1")


@pytest.mark.expected_logs(REJECTION_LOGS)
def test_client_ca_may_share_the_root(node, clients_ca, tmp_path):
    secret = clients_ca.issue("admin", [NAME]).mount(tmp_path)
    assert get(node, "/v1/services", secret)[0] == 200
    assert not accepts_peer(node, secret)


def test_check_names_the_wrong_setting(node, root, own, tmp_path):
    config = tmp_path / "roster.toml"
    config.write_text(f'peer-name = ["other.test", "{NAME}"]')
    assert check(node, peer_name=None, config=config) == "valid"
    assert "doesn't list --peer-name other.test" in check(node, peer_name="other.test")
    assert "--peer-name: requires --tls" in check(node, tls=None, client_ca=None)
    for name in "127.0.0.1", f"{NAME}:7500", "*", "":
        assert "expected a DNS name" in check(node, peer_name=name)
    for flags in {"client_ca": root.path}, {"client_ca": own.issuer.path}:
        assert "must be separate" in check(node, **flags)


def test_company_ca_needs_a_name(harness, root, own):
    for certificate in own, root.issue("direct", [NAME]):
        node = new_node(harness, certificate, peer_name=None)
        node.expect_start_failure("set --peer-name")
        assert not node.data_dir.exists()


@pytest.mark.full
@pytest.mark.expected_logs(dict.fromkeys(["expires soon", "CERTIFICATE_EXPIRING"], "an issuer has two days left"))
def test_expiry_covers_the_path_and_nothing_else(harness, tmp_path):
    root = root_ca(tmp_path, days=40)
    namesakes = [root_ca(tmp_path / str(days), days=days) for days in (1, 60)]
    node = new_node(harness, root.intermediate("lasting").issue("first", [NAME]), [*namesakes, root])
    node.cluster.start()
    assert days_left(node) == 40
    root.intermediate("ending", days=2).intermediate("lower").issue("second", [NAME]).mount(node.flags["tls"])
    eventually(lambda: days_left(node), 2)
    eventually(lambda: "alarm raised kind=CERTIFICATE_EXPIRING" in node.output())


@pytest.mark.full
@pytest.mark.expected_logs(dict.fromkeys(["cannot reload", "CERTIFICATE_INVALID"], "the certificate lacks the name"))
def test_renewal_without_the_name_is_not_used(harness, root, own):
    node = new_node(harness, own)
    node.cluster.start()
    root.issue("nameless", days=30).mount(node.flags["tls"])
    eventually(lambda: f"doesn't list --peer-name {NAME}" in node.output())
    assert days_left(node) == 90
