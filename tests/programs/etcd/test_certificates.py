"""Client certificates that stand for tokens."""

import socket
import ssl
import subprocess
from contextlib import closing
from http.client import HTTPSConnection

import grpc
import pytest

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
