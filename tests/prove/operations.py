"""The documented procedures for operators, carried out with the `roster` command."""

from __future__ import annotations

import json
import shutil
import ssl
from pathlib import Path

from google.protobuf import json_format

from .checks import assert_equal, poll, require
from .client import expect_error, key_tuple, list_all, to_seconds
from .cluster import Cluster, Server
from .stubs import pb
from .view import describe_difference

RELOAD_MESSAGE = "certificates reloaded"
RELOAD_TIMEOUT_S = 20.0
# Longer than the pause between two calls of any client in the workload.
UNUSED_AFTER_S = 1.0


def stop(server: Server) -> None:
    """Stops a node with SIGTERM, and verifies that it exits with 0."""
    assert_equal(server.terminate()[0], 0, f"exit code of {server.name}")


def rolling_restart(cluster: Cluster, **flags) -> None:
    """Restarts one node at a time with changed flags."""
    for server in cluster:
        stop(server)
        server.flags.update(flags)
        server.start()
        cluster.wait_ready()


def remove(cluster: Cluster, server: Server) -> str:
    """Removes a running node, and verifies that it says so and exits with 0. Returns the command's output."""
    output = cluster.cli("cluster", "remove", server.name)
    assert_equal(server.wait(20), 0, f"exit code of the removed node {server.name}")
    require("was removed from its cluster" in server.output(), f"{server.name} exited without logging the reason")
    cluster.forget(server)
    return output


def replace_file(path: Path, content: bytes) -> None:
    """Replaces a file atomically."""
    temporary = path.with_name(path.name + ".new")
    temporary.write_bytes(content)
    temporary.rename(path)


def served_certificate(server: Server) -> bytes:
    """Returns the certificate that a new connection to the client port receives, in DER format."""
    return ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate(("127.0.0.1", server.client_port), timeout=10))


def read_certificate(directory: Path) -> bytes:
    """Returns `tls.crt` in DER format."""
    return ssl.PEM_cert_to_DER_cert((directory / "tls.crt").read_text())


class Authority:
    """A CA in a directory that `roster cert` manages."""

    def __init__(self, directory: Path):
        self.directory = directory
        self.certificate = directory / "ca.crt"

    def issue(self, server: Server) -> Path:
        """Creates or renews the certificate of a node, and returns its directory. The first call creates the CA."""
        server.cluster.cli("cert", self.directory, server.name)
        return self.directory / server.name

    def install(self, server: Server) -> None:
        """Gives a node its own copy of a new certificate, which it uses from its next start."""
        server.flags["tls"] = shutil.copytree(self.issue(server), server.cluster.root / f"{server.name}-tls")

    def secure(self, cluster: Cluster) -> Cluster:
        """Sets up TLS for a cluster that hasn't been started yet."""
        for server in cluster:
            self.install(server)
        cluster.client_ca = self.certificate
        return cluster


def enable_tls(cluster: Cluster, authority: Authority) -> None:
    """Switches a running cluster to TLS with two rolling restarts. The clients switch in between."""
    for server in cluster:
        authority.install(server)
    rolling_restart(cluster, tls_optional=True)
    cluster.trust(authority.certificate)
    rolling_restart(cluster, tls_optional=None)


def wait_until_unused(cluster: Cluster, token_name: str | None) -> None:
    """Waits until `roster auth status` shows no more use of a token, or with None, of anonymous access."""

    def is_unused():
        status = json_format.Parse(cluster.cli("auth", "status", "-o", "json"), pb.GetAuthStatusResponse())
        assert_equal(list(status.unreachable_members), [], "unreachable members")
        users = [it for it in status.tokens if it.caller == token_name] if token_name else status.anonymous_callers
        require(users, "the earlier calls aren't reported")
        return all(not user.open_streams and to_seconds(user.since_last_call) > UNUSED_AFTER_S for user in users)

    poll(f"nobody uses {token_name or 'anonymous access'}", is_unused, 30, interval_s=0.2)


def assert_rejected(cluster: Cluster, token: str | None) -> None:
    """Verifies that each node rejects a token, or with None, callers without one."""
    for node in cluster.nodes:
        expect_error(lambda: list_all(node.with_token(token)), "UNAUTHENTICATED", "TOKEN_INVALID")


def require_tokens(workload) -> None:
    """Introduces tokens on a running cluster: gives all clients one, and then locks out callers without."""
    cluster = workload.cluster
    cluster.create_admin_token()
    workload.switch_to_new_token("workload")
    wait_until_unused(cluster, None)
    cluster.cli("auth", "anonymous", "none")
    assert_rejected(cluster, None)


def rotate_token(workload, old_name: str, new_name: str) -> None:
    """Gives the clients a new token, and revokes the old one."""
    old_token = workload.token
    workload.switch_to_new_token(new_name)
    wait_until_unused(workload.cluster, old_name)
    workload.cluster.cli("auth", "token", "revoke", old_name)
    assert_rejected(workload.cluster, old_token)


def replace_tls_files(files: dict) -> None:
    """Writes the files for each server, given as {server: {name: content}}, and waits until all are in use."""
    reloads = {server: server.output().count(RELOAD_MESSAGE) for server in files}
    for server, contents in files.items():
        for name, content in contents.items():
            replace_file(server.flags["tls"] / name, content)
    for server, count in reloads.items():
        description = f"{server.name} reloads its certificates"
        poll(description, lambda s=server, c=count: s.output().count(RELOAD_MESSAGE) > c, RELOAD_TIMEOUT_S)


def rotate_certificates(cluster: Cluster, authority: Authority) -> None:
    """Gives each running node a new key and certificate."""
    issued = {server: authority.issue(server) for server in cluster}
    for server, directory in issued.items():
        require(served_certificate(server) != read_certificate(directory), "`roster cert` kept the old certificate")
    names = ("tls.crt", "tls.key")
    replace_tls_files({server: {name: (issued[server] / name).read_bytes() for name in names} for server in cluster})
    for server, directory in issued.items():
        require(served_certificate(server) == read_certificate(directory), f"{server.name} serves the old certificate")


def rotate_ca(cluster: Cluster, old: Authority, new: Authority) -> None:
    """Replaces the CA of a running cluster: trusts both CAs, installs new certificates, and drops the old CA."""

    def trust(ca: Path):
        cluster.trust(ca)
        replace_tls_files({server: {"ca.crt": ca.read_bytes()} for server in cluster})

    new.issue(next(iter(cluster)))
    both = new.directory / "both.crt"
    both.write_bytes(old.certificate.read_bytes() + new.certificate.read_bytes())
    trust(both)
    rotate_certificates(cluster, new)
    trust(new.certificate)


def inspect(cluster: Cluster, path: Path) -> dict:
    """Returns the summary of a backup or a data directory."""
    return json.loads(cluster.cli("snapshot", "inspect", path, "-o", "json"))


def inspect_records(cluster: Cluster, path: Path) -> dict:
    """Returns the records in a backup or a data directory."""
    lines = cluster.cli("snapshot", "inspect", path, "--list", "-o", "json").splitlines()
    return {key_tuple(instance): instance for instance in (json_format.Parse(line, pb.Instance()) for line in lines)}


def save_under_load(workload, file: Path) -> tuple:
    """Saves a backup of the workload's cluster. Returns its revision, and the watchers' records at that revision."""
    for _ in range(10):
        acknowledged = workload.highest_revision
        revision = int(json.loads(workload.cluster.cli("snapshot", "save", file, "-o", "json"))["revision"])
        require(revision >= acknowledged, f"the backup has revision {revision}, but {acknowledged} was acknowledged")
        if (records := workload.records_at(revision)) is not None:
            break
    require(records is not None, "inconclusive: the watchers skipped the revisions of 10 backups")
    return revision, records


def restore(cluster: Cluster, file: Path) -> Cluster:
    """Starts a new cluster from a backup."""
    next(iter(cluster)).flags["restore"] = file
    return cluster.start()


def assert_records(cluster: Cluster, expected: dict) -> None:
    """Verifies that each node lists exactly the expected records."""
    for server in cluster:
        difference = describe_difference(list_all(server.node)[1], expected)
        require(not difference, f"the list of {server.name} differs from the backup: {difference}")
