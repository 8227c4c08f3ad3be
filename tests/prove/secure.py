"""Checks for TLS and tokens: enabling them, rotating certificates, the CA and tokens, and using other clients."""

from __future__ import annotations

import json
import re
import shutil
import signal
import socket
import ssl
import subprocess
from contextlib import closing
from pathlib import Path

import grpc

from .checks import CheckSkipped, assert_equal, check, poll, require
from .client import NodeClient, list_all, new_instance, register, select_services
from .cluster import run_cli
from .logs import OPEN_CLUSTER_LOGS, REJECTED_CALL_LOGS
from .operations import (
    Authority,
    assert_rejected,
    enable_tls,
    read_certificate,
    require_tokens,
    rotate_ca,
    rotate_certificates,
    rotate_token,
    served_certificate,
)
from .workload import Client, Workload

REJECTION_LOGS = {"rejected a connection to the peer port": "the check connects without a valid certificate"}


class Reconnector(Client):
    """Opens a new connection for each call, because only a handshake uses the current certificates."""

    pause_s = 0.1

    def next_call(self):
        self.node_index += 1

        def attempt(node, timeout):
            with closing(NodeClient(node.name, node.address, node.ca, node.token)) as fresh:
                list_all(fresh, select_services("leased"), timeout=timeout)

        return attempt


def accepts_client(server, ca: Path | None) -> bool:
    """Returns True if a new client that trusts `ca` can make a call. Without a CA, the client uses plain text."""
    with closing(NodeClient(server.name, server.client_address, ca and ca.read_bytes(), server.cluster.token)) as node:
        try:
            node.status(timeout=10)
        except grpc.RpcError:
            return False
    return True


def accepts_peer(server, directory: Path | None) -> bool:
    """Returns True if the peer port accepts a TLS connection with the certificate in `directory`, or without one."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    if directory:
        context.load_cert_chain(directory / "tls.crt", directory / "tls.key")
    try:
        with context.wrap_socket(socket.create_connection(("127.0.0.1", server.peer_port), timeout=10)) as connection:
            # With TLS 1.3, a rejection only arrives after the handshake, in place of the HTTP/2 settings.
            return bool(connection.recv(1))
    except (ssl.SSLError, ConnectionError):
        return False


@check("secure-switch-needs-no-downtime", expected_logs={**REJECTION_LOGS, **OPEN_CLUSTER_LOGS, **REJECTED_CALL_LOGS})
def secure_switch_needs_no_downtime(harness):
    """Two rolling restarts take a cluster from plain text to TLS. Without a restart, it then gets tokens, and the
    clients' token is replaced. The same leases live through all that. Afterwards, the cluster refuses plain text."""
    with closing(harness.new_cluster("switch").start()) as cluster:
        workload = Workload(cluster).start()
        try:
            enable_tls(cluster, Authority(harness.new_dir("ca")))
            tls = workload.measure().assert_harmless()
            require_tokens(workload)
            rotate_token(workload, "workload", "workload-2")
            tokens = workload.measure().assert_harmless()
        finally:
            workload.stop()
        for server in cluster:
            require(not accepts_client(server, None), f"{server.name} accepts a client without TLS")
            require(not accepts_peer(server, None), f"{server.name} accepts a peer without a certificate")
        result = run_cli(harness.binary, cluster.endpoints, "services", "--timeout", "2s")
        require(result.returncode > 0 and "TLS" in result.stderr, f"the CLI without --ca prints {result.stderr!r}")
        cluster.assert_same_state()
    return f"TLS with 6 restarts: {tls} | tokens: {tokens}"


@check("secure-rotation-fails-no-call", expected_logs=REJECTION_LOGS)
def secure_rotation_fails_no_call(harness):
    """The certificates and then the CA are replaced while clients make calls without retries. No watch is interrupted,
    and no election takes place. Afterwards, the old CA is useless."""
    old, new = Authority(harness.new_dir("ca")), Authority(harness.new_dir("ca"))
    with closing(old.secure(harness.new_cluster("rotation")).start()) as cluster:
        term = cluster.leader().node.status().header.term
        workload = Workload(cluster, retries=False)
        workload.clients.append(Reconnector(workload, 0))
        try:
            workload.start()
            rotate_certificates(cluster, old)
            renewal = workload.measure().assert_harmless()
            require(accepts_peer(cluster["n1"], old.directory / "n2"), "n1 rejects a valid certificate")
            rotate_ca(cluster, old, new)
            # Nodes verify their open connections every 2 s. This many writes take longer than that.
            workload.wait_for_writes(100)
            rotation = workload.measure().assert_harmless()
        finally:
            workload.stop()
        assert_equal(cluster.leader().node.status().header.term, term, "term after the rotation")
        for server in cluster:
            require(not accepts_client(server, old.certificate), f"{server.name} has a certificate of the old CA")
            require(not accepts_peer(server, old.directory / "n2"), f"{server.name} accepts a peer of the old CA")
            require(accepts_peer(server, new.directory / "n2"), f"{server.name} rejects a peer of the new CA")
        cluster.assert_same_state()
    return f"certificates: {renewal} | CA: {rotation}"


@check("secure-client-port-has-own-certificate", expected_logs=REJECTION_LOGS)
def secure_client_port_has_own_certificate(harness):
    """With `--client-tls`, the client port serves a certificate from a second CA, which the peer port rejects."""
    internal, public = Authority(harness.new_dir("ca")), Authority(harness.new_dir("ca"))
    with closing(internal.secure(harness.new_cluster("client-tls"))) as cluster:
        for server in cluster:
            server.flags["client_tls"] = public.issue(server)
        cluster.client_ca = public.certificate
        cluster.start()
        for server in cluster:
            directory = server.flags["client_tls"]
            register(server.node, new_instance("client-tls", server.name), permanent=True)
            require(served_certificate(server) == read_certificate(directory), f"{server.name} ignores --client-tls")
            require(not accepts_client(server, internal.certificate), f"{server.name} shows clients its peer identity")
            require(not accepts_peer(server, directory), f"{server.name} accepts the client certificate from a peer")
        assert_equal(len(cluster.assert_same_lists()[1]), 3, "instances")
    return "clients verify the second CA; the peer port rejects it"


def curl(*args) -> subprocess.CompletedProcess:
    """Runs curl. The last line of its output holds the status code and the HTTP version."""
    command = ["curl", "-sS", "--noproxy", "*", "-m", "10", "-w", r"\n%{http_code} %{http_version}", *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, timeout=15, check=False)


@check("secure-client-port-serves-https", expected_logs=REJECTED_CALL_LOGS)
def secure_client_port_serves_https(harness):
    """curl can use the HTTP API over HTTP/1.1 and HTTP/2. Plain HTTP gets an error that explains the problem. The new
    cluster requires a token, and the admin socket needs neither that nor a certificate."""
    if not shutil.which("curl"):
        raise CheckSkipped("needs curl")
    authority = Authority(harness.new_dir("ca"))
    with closing(authority.secure(harness.new_cluster("https", size=1)).start()) as cluster:
        server = cluster["n1"]
        register(server.node, new_instance("over-https", "x"), permanent=True)
        assert_rejected(cluster, None)
        pages = {"/v1/services": "over-https", "/readyz": "", "/metrics": "certificate_expiry_seconds", "/ui/": "<html"}
        for version in ("1.1", "2"):
            for path, text in pages.items():
                url = f"https://{server.client_address}{path}"
                token = ["--oauth2-bearer", cluster.token] if path.startswith("/v1/") else []
                result = curl(f"--http{version}", "--cacert", cluster.client_ca, *token, url)
                body, _, status = result.stdout.rpartition("\n")
                assert_equal(status, f"200 {version}", f"status and version of {path} ({result.stderr.strip()})")
                require(text in body, f"{path} doesn't contain {text!r}: {body[:200]!r}")
        assert_equal(curl(f"https://{server.client_address}/readyz").returncode, 60, "exit code of curl without the CA")
        body, _, status = curl(f"http://{server.client_address}/v1/services").stdout.rpartition("\n")
        require(status.startswith("4") and "TLS" in body, f"plain HTTP gets {status}: {body!r}")
        process = harness.new_process("admin")
        process.spawn([harness.binary, "services", "--data-dir", server.data_dir])
        require(process.wait(20) == 0 and "over-https" in process.output(), f"admin socket: {process.output()!r}")
    return f"{len(pages)} pages over HTTP/1.1 and HTTP/2; plain HTTP gets {status.split()[0]}: {body}"


@check("secure-dev-cluster-uses-tls", expected_logs=REJECTED_CALL_LOGS)
def secure_dev_cluster_uses_tls(harness):
    """`roster dev --tls` prints endpoints, a CA and a token that work with grpcio and the CLI."""
    process = harness.new_process("dev-tls")
    flags = ["--nodes", "3", "--tls", "--port", "0", "--data-dir", harness.new_dir("dev-tls")]
    process.spawn([harness.binary, "dev", *flags])

    def exports():
        require(process.alive, f"roster dev exited: {process.output()[-400:]!r}")
        found = dict(re.findall(r"^export (\w+)='?(.*?)'?\n", process.output(), re.MULTILINE))
        return found if "ROSTER_TOKEN_FILE" in found else None

    try:
        variables = poll("roster dev prints its endpoints, CA and token", exports, 30)
        endpoints, ca = variables["ROSTER_ENDPOINTS"], Path(variables["ROSTER_CA"])
        token_file = Path(variables["ROSTER_TOKEN_FILE"])
        assert_equal(token_file.stat().st_mode & 0o777, 0o600, "mode of the token file")
        token = token_file.read_text().strip()
        for number, endpoint in enumerate(endpoints.split(",")):
            require(endpoint.startswith("https://"), f"{endpoint} doesn't select TLS")
            with closing(NodeClient("dev", endpoint.removeprefix("https://"), ca.read_bytes(), token)) as node:
                register(node, new_instance("dev-tls", f"{number}"), permanent=True)
        command = ["list", "dev-tls", "--ca", ca, "-o", "json"]
        result = run_cli(harness.binary, endpoints, *command)
        require("requires a token" in result.stderr + result.stdout, f"`roster list` without a token: {result}")
        result = run_cli(harness.binary, endpoints, *command, "--token-file", token_file)
        assert_equal(result.returncode, 0, f"exit code of `roster list` ({result.stderr.strip()})")
        assert_equal(len(json.loads(result.stdout)["instances"]), 3, "instances")
        process.signal(signal.SIGINT)
        assert_equal(process.wait(15), 0, "exit code of roster dev")
    finally:
        process.kill()
    return "grpcio and the CLI reach 3 nodes with the printed CA and token"
