"""Checks of servers that Consul passes, and the reasons of those that fail."""

import socket
import ssl
import subprocess
import threading
from contextlib import contextmanager, suppress

import dns.message
import dns.query
import pytest

from access.test_check_tls import PASSING, UNTRUSTED, call, register
from clients.agent import Agent
from libraries.support import eventually

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
# The arguments of `openssl req -x509`, and the result of a probe of `localhost`.
CERTIFICATES = {
    "plain": (["-subj", "/CN=localhost"], PASSING),
    "alternative-name": (["-subj", "/CN=web", "-addext", "subjectAltName=DNS:localhost"], PASSING),
    "other-name": (["-subj", "/CN=other"], UNTRUSTED),
    "other-alternative-name": (["-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:other"], UNTRUSTED),
    "unknown": (["-subj", "/CN=localhost"], UNTRUSTED),
}


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("cluster", size=1).start()


@pytest.fixture(scope="module")
def certificates(module_harness):
    directory = module_harness.new_dir("certificates")
    for name, (arguments, _) in CERTIFICATES.items():
        command = ["openssl", "req", "-x509", "-nodes", "-newkey", "rsa:2048", "-keyout", f"{name}.key", "-out", name]
        subprocess.run([*command, *arguments], cwd=directory, check=True, capture_output=True)
    (directory / "ca.crt").write_text("".join((directory / it).read_text() for it in CERTIFICATES if it != "unknown"))
    return directory


@pytest.fixture(scope="module")
def agent(module_harness, cluster, certificates):
    return Agent(module_harness, cluster.endpoints, "--check-tls", certificates, "--address", "192.0.2.1").start()


@contextmanager
def server(answer, context=None):
    """Passes each connection and its request to `answer`, and yields the port."""

    def serve():
        with suppress(OSError):
            while True:
                peer = listener.accept()[0]
                with suppress(OSError), context.wrap_socket(peer, server_side=True) if context else peer as stream:
                    answer(stream, stream.recv(4096))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)


def tls_context(certificates, name):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / name, certificates / f"{name}.key")
    return context


def test_probe_sends_accept_and_reads_the_body(agent):
    requests = []

    def answer(peer, request):
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        peer.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 900000\r\n\r\n" + b"." * 900_000)
        requests.append(request)

    with server(answer) as port:
        eventually(register(agent.address("consul"), "large", HTTP=f"http://127.0.0.1:{port}/My App"), PASSING)
        eventually(lambda: bool(requests))
    assert requests[0].startswith(b"GET /My%20App ") and b"\r\naccept: text/plain, text/*, */*\r\n" in requests[0]


def test_endless_body_passes(agent):
    def answer(peer, _):
        peer.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        peer.recv(1)

    with server(answer) as port:
        eventually(register(agent.address("consul"), "endless", HTTP=f"http://127.0.0.1:{port}", Timeout="1s"), PASSING)


@pytest.mark.parametrize("name", CERTIFICATES)
def test_self_signed_certificate_needs_trust_and_the_name(agent, certificates, name):
    with server(lambda peer, _: peer.sendall(OK), tls_context(certificates, name)) as port:
        eventually(register(agent.address("consul"), name, HTTP=f"https://localhost:{port}"), CERTIFICATES[name][1])


def test_output_names_the_missing_suites(agent, certificates):
    context = tls_context(certificates, "plain")
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("ECDHE-RSA-AES128-SHA256")
    with server(lambda peer, _: peer.sendall(OK), context) as port:
        state = register(agent.address("consul"), "old", HTTP=f"https://localhost:{port}")
        eventually(lambda: "TLS 1.0, TLS 1.1, and suites with CBC" in state()[1])


def test_commands_show_the_last_line_of_a_failed_check(harness, cluster):
    marker = harness.new_dir("check") / "broken"
    check = f"exec:test ! -e {marker} || {{ echo testing; echo no space left >&2; exit 2; }}"
    command = ["run", "db/a", "--endpoints", cluster.endpoints, "--check", check, "--check-interval", "50ms"]
    marker.touch()
    process = harness.new_process("run")
    process.spawn([harness.binary, *command, "--", "sleep", "600"])
    eventually(lambda: all(part in cluster.cli("list", "db") for part in ("STARTING", "exit 2: no space left")))
    marker.unlink()
    eventually(lambda: " UP " in cluster.cli("list", "db"))
    marker.touch()
    eventually(lambda: "check: exit 2: no space left" in cluster.cli("list", "db"))
    assert 'is DOWN, and fails its check with "exit 2: no space left"' in cluster.cli("explain", "db/a")
    process.popen.terminate()
    process.wait(60)


def test_service_at_its_own_name_resolves_to_its_node(agent):
    call(agent.address("consul"), "agent/service/register", {"Name": "shop", "Address": "shop.service.consul"})
    host, port = agent.address("dns").split(":")
    answer = dns.query.udp(dns.message.make_query("shop.service.consul", "A"), host, 60, int(port)).answer
    assert [str(record) for records in answer for record in records] == ["192.0.2.1"]
