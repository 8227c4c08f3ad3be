"""Client certificates that stand for tokens."""

import socket
import ssl
import subprocess
from contextlib import closing
from http.client import HTTPSConnection

import grpc
import pytest

from prove.checks import poll
from prove.cluster import run_cli
from prove.logs import REJECTED_CALL_LOGS

from .client import TIMEOUT_S, Client, error_of

pytestmark = pytest.mark.expected_logs(REJECTED_CALL_LOGS)


def issue(cluster, *arguments, directory="certs"):
    subprocess.run([cluster.binary, "cert", cluster.root / directory, *arguments], check=True, capture_output=True)
    return cluster.root / directory


def new_cluster(harness):
    cluster = harness.new_cluster("certificates", size=1)
    certs = issue(cluster, "n1", "--client", "app,nobody")
    cluster["n1"].flags.update(tls=certs / "n1", client_ca=certs / "client-ca.crt")
    cluster.client_ca = certs / "ca.crt"
    return cluster


@pytest.fixture
def cluster(harness):
    cluster = new_cluster(harness).start()
    cluster.create_token("app", "--write-keys", "app/*")
    return cluster


def connect(cluster, directory=None):
    pair = [(cluster.root / directory / name).read_bytes() for name in ("tls.key", "tls.crt") if directory]
    credentials = grpc.ssl_channel_credentials(cluster.client_ca.read_bytes(), *pair)
    return closing(Client(cluster["n1"].client_address, credentials=credentials))


def tls_context(cluster, directory):
    context = ssl.create_default_context(cafile=cluster.client_ca)
    context.load_cert_chain(cluster.root / directory / "tls.crt", cluster.root / directory / "tls.key")
    return context


def test_certificate_has_the_grants_of_its_token(cluster):
    context = tls_context(cluster, "certs/clients/app")
    with closing(HTTPSConnection(cluster["n1"].client_address, timeout=TIMEOUT_S, context=context)) as https:
        https.request("POST", "/v3/kv/put", '{"key": "YXBwL2E="}')
        assert https.getresponse().status == 200
    with connect(cluster, "certs/clients/app") as client:
        assert client.call("Range", key=b"app/a").count == 1
        assert error_of(client.call, "Put", key=b"other")[0] == "PERMISSION_DENIED"
        client.call("Put", [("token", cluster.token)], key=b"other")
        watch = client.watch(key=b"app/a")
        cluster.cli("auth", "token", "revoke", "app")
        assert error_of(next, watch)[0] == "UNAUTHENTICATED"
        assert 'stands for the token "app"' in error_of(client.call, "Put", key=b"app/a")[1]


def test_errors_are_the_same_as_with_a_password(cluster):
    password = [("token", cluster.create_token("other", "--write-keys", "app/*"))]
    with connect(cluster, "certs/clients/app") as certified, connect(cluster) as plain:
        for method in "Range", "Put", "DeleteRange":
            expected = ("PERMISSION_DENIED", "etcdserver: permission denied")
            assert error_of(certified.call, method, key=b"health") == expected
            assert error_of(plain.call, method, password, key=b"health") == expected
    files = cluster.root / "certs/clients/app"
    flags = ["--cacert", cluster.client_ca, "--cert", files / "tls.crt", "--key", files / "tls.key"]
    endpoint = f"https://{cluster['n1'].client_address}"
    subprocess.run(
        ["etcdctl", "--endpoints", endpoint, *flags, "--command-timeout=60s", "endpoint", "health"], check=True
    )


def test_version_1_is_refused_in_words(cluster):
    directory = cluster.root / "old"
    directory.mkdir()
    authority = cluster.root / "certs/client-ca"
    for arguments in (
        "req -newkey rsa:2048 -noenc -keyout tls.key -out request -subj /CN=app",
        f"x509 -req -in request -CA {authority}.crt -CAkey {authority}.key -out tls.crt",
    ):
        subprocess.run(["openssl", *arguments.split()], cwd=directory, check=True, capture_output=True)
    if "Version: 1" not in subprocess.check_output(
        ["openssl", "x509", "-in", directory / "tls.crt", "-text"], text=True
    ):
        pytest.skip("this OpenSSL creates no certificates of version 1")
    with connect(cluster, "old") as client:
        assert error_of(client.call, "Put", key=b"app/a")[0] == "UNAVAILABLE"
    poll("the node logs the cause", lambda: "X.509 version 1" in cluster["n1"].output(), TIMEOUT_S)
    flags = ["--source-cert", directory / "tls.crt", "--source-key", directory / "tls.key"]
    assert "X.509 version 1" in run_cli(cluster.binary, "127.0.0.1:1", "import", "etcd", "127.0.0.1:1", *flags).stderr
    cluster["n1"].kill()
    assert "old/tls.crt" in cluster["n1"].expect_start_failure("X.509 version 1", client_tls=directory)


def test_other_certificates_give_no_access(cluster):
    issue(cluster, "app")
    issue(cluster, "--client", "app", directory="foreign")
    for directory, code in [
        (None, "UNAUTHENTICATED"),
        ("certs/clients/nobody", "UNAUTHENTICATED"),
        ("certs/app", "UNAVAILABLE"),
        ("foreign/clients/app", "UNAVAILABLE"),
    ]:
        with connect(cluster, directory) as client:
            assert error_of(client.call, "Put", key=b"app/a")[0] == code, directory


@pytest.mark.expected_logs({"rejected a connection to the peer port": "the test connects with a client's certificate"})
def test_client_is_no_peer(cluster):
    def first_byte(directory):
        plain = socket.create_connection(("127.0.0.1", cluster["n1"].peer_port), TIMEOUT_S)
        with tls_context(cluster, directory).wrap_socket(plain, server_hostname="localhost") as stream:
            return stream.recv(1)

    assert first_byte("certs/n1")
    with pytest.raises((ssl.SSLError, ConnectionResetError)):
        first_byte("certs/clients/app")


def test_client_ca_must_be_separate(harness):
    cluster = new_cluster(harness)
    cluster["n1"].expect_start_failure("must be separate", client_ca=cluster.client_ca)
    cluster["n1"].expect_start_failure("requires --tls", tls=None)


def test_replaced_ca_ends_connections(cluster):
    with connect(cluster, "certs/clients/app") as client:
        watch = client.watch(key=b"app/a")
        new = issue(cluster, "--client", "app", directory="new")
        (new / "client-ca.crt").replace(cluster["n1"].flags["client_ca"])
        assert error_of(next, watch)[0] == "UNAVAILABLE"
    with connect(cluster, "new/clients/app") as client:
        client.call("Put", key=b"app/a")


@pytest.mark.full
def test_expiry_ends_connections(cluster):
    issue(cluster, "--client", "app", "--valid-for", "8s")
    with connect(cluster, "certs/clients/app") as client:
        assert error_of(next, client.watch(key=b"app/a"))[0] == "UNAVAILABLE"
