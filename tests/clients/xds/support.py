"""Fixtures and assertions that the xDS checks share."""

from __future__ import annotations

from prove.checks import CheckSkipped, assert_equal
from prove.client import new_instance, register
from prove.cluster import Server, free_port
from prove.stubs import pb

from ..mesh import Caller, Greeter, Mesh, can_replace_hosts_file
from ..support import request

CLIENT_PROBLEM_LOG = {
    "xDS client requested an invalid name": "the check sends invalid names",
    "xDS client rejected a response": "the check sends NACKs",
}


def new_mesh(harness) -> Mesh:
    """Returns a mesh whose clients use a follower of the shared cluster."""
    cluster = harness.healthy_cluster()
    return Mesh(harness, cluster, cluster.follower().client_address)


class ServerWithOwnHost(Server):
    """A node with its own IP address. Nodes behind one DNS name need that, because they share a port number."""

    def __init__(self, replaced: Server, host: str, port: int):
        super().__init__(replaced.cluster, replaced.name)
        self.peer_port, self.advertised_port = replaced.peer_port, replaced.advertised_port
        self.host, self.client_port = host, port

    @property
    def client_address(self) -> str:
        return f"{self.host}:{self.client_port}"


def new_mesh_with_dns_name(harness, **options) -> Mesh:
    """Starts a cluster, and returns a mesh whose clients resolve `roster.internal` to all of its nodes."""
    cluster, port = harness.new_cluster("dns-name", **options), free_port()
    for number, name in enumerate(list(cluster.servers), start=1):
        cluster.servers[name] = ServerWithOwnHost(cluster[name], f"127.0.21.{number}", port)
    hosts_file = cluster.root / "hosts"
    hosts_file.write_text("".join(f"{server.host} roster.internal\n" for server in cluster))
    if not can_replace_hosts_file(hosts_file):
        raise CheckSkipped("needs permission to create a mount namespace with unshare")
    return Mesh(harness, cluster.start(), f"roster.internal:{port}", hosts_file)


def shared_greeters(harness) -> list[Greeter]:
    """Returns the greeters a, b and c. Checks register their ports again under other service names."""
    mesh = harness.fixture("greeters", lambda: new_mesh(harness))
    if not mesh.greeters:
        for name in "abc":
            mesh.start_greeter("shared", name)
    mesh.wait_for_statuses("shared", a="UP", b="UP", c="UP")
    return mesh.greeters


def add_instance(mesh: Mesh, service: str, id: str, greeter: Greeter, **fields) -> None:
    """Registers a permanent instance that points to `greeter`, unless `fields` overrides that."""
    fields = {"address": "127.0.0.1", "ports": [pb.Port(name="grpc", number=greeter.port)], **fields}
    register(mesh.cluster["n1"].node, new_instance(service, id, **fields), permanent=True)


def update(mesh: Mesh, service: str, id: str, **fields) -> None:
    """Updates an instance on any running node."""
    server = next(server for server in mesh.cluster if server.alive)
    request(server, "PATCH", f"/v1/services/{service}/{id}", fields).ok()


def start_callers(mesh: Mesh, service: str, **options) -> list[Caller]:
    """Starts a client that uses `xds:///`, and one that calls through Envoy."""
    return [mesh.start_xds_caller(service, **options), mesh.start_envoy_caller(mesh.start_envoy(service), **options)]


def wait_for_greeters(callers: list[Caller], *names: str) -> None:
    """Waits until the calls of all clients go to exactly the named greeters."""
    for caller in callers:
        caller.wait_for_greeters(*names)


def assert_no_failures(callers: list[Caller], since: float = 0.0) -> None:
    """Asserts that no call has failed."""
    for caller in callers:
        assert_equal([call.error for call in caller.failures(since)], [], f"failed calls of {caller.name}")
