"""A busy node finishes old work first, and a cluster comes back by itself from an overload."""

import json
import re
import socket
import ssl
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

import grpc
import pytest

from libraries.drivers import TARGET_DIR
from libraries.support import Service, eventually
from prove.client import batch_register, list_all, new_instance, register, select_services
from prove.cluster import child_env
from prove.disk import delay_syscalls
from prove.operations import Authority
from prove.stubs import pb

SENDING = "write,writev,sendto,sendmsg"


def metric(server, pattern):
    """Returns the sum of the matching series of a node that may use TLS."""
    cluster = server.cluster
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile=cluster.client_ca)))
    url = f"{'https' if cluster.client_ca else 'http'}://{server.client_address}/metrics"
    headers = {"authorization": f"Bearer {cluster.token}"} if cluster.token else {}
    with opener.open(Request(url, headers=headers), timeout=30) as page:
        values = re.findall(rf"^{pattern} (\d+)$", page.read().decode(), re.MULTILINE)
    return sum(map(int, values))


class Fleet:
    def __init__(self, harness, endpoints, clients, service, **variables):
        self.process = harness.new_process("fleet")
        environment = child_env(ROSTER_ENDPOINTS=endpoints, **{name: str(value) for name, value in variables.items()})
        self.process.spawn([TARGET_DIR / "debug/examples/fleet", clients, service], environment)

    def reports(self):
        output = self.process.output()
        assert self.process.alive, output[-2000:]
        return [json.loads(line) for line in output.split("\n")[:-1]]

    def healthy(self):
        return self.reports()[-1]["healthy"] if self.reports() else 0

    def sockets(self):
        found = set()
        for descriptor in Path(f"/proc/{self.process.pid}/fd").iterdir():
            with suppress(OSError):
                found.add(str(descriptor.readlink()))
        return {name for name in found if name.startswith("socket:")}


def test_client_that_has_left_gets_no_handshake(harness):
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("secure", size=1)).start()
    server, hello = cluster["n1"], ssl.MemoryBIO()
    context = ssl.create_default_context(cafile=cluster.client_ca)
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="127.0.0.1").do_handshake()
    hello = hello.read()
    server.pause()
    address = ("127.0.0.1", server.client_port)
    with socket.create_connection(address, 60) as gone, socket.create_connection(address, 60) as waiting:
        gone.sendall(hello)
        gone.shutdown(socket.SHUT_WR)
        waiting.sendall(hello)
        server.resume()
        assert waiting.recv(1) == b"\x16"
        with pytest.raises(ConnectionResetError):
            gone.recv(1)


def test_calls_that_time_out_during_a_pause_leave_the_connection_open(harness):
    server = harness.new_cluster("single", size=1).start()["n1"]
    registry, selector = server.node.registry, select_services("web")
    watch = registry.Watch(pb.WatchRequest(selector=selector), timeout=60)
    next(watch)
    server.pause()
    calls = [registry.List.future(pb.ListRequest(selector=selector), timeout=0.5) for _ in range(200)]
    assert {call.code() for call in calls} == {grpc.StatusCode.DEADLINE_EXCEEDED}
    server.resume()
    register(server.node, new_instance("web", "a"), permanent=True)
    assert next(message for message in watch if message.changes).changes[0].instance.key.id == "a"


@pytest.mark.full
@pytest.mark.alone
def test_concurrent_lists_take_one_call_for_each_page(harness):
    clients, instances = 100, 6000
    server = harness.new_cluster("single", size=1).start()["n1"]
    for first in range(0, instances, 1000):
        batch_register(server.node, [new_instance("large", str(first + number)) for number in range(1000)])
    before = metric(server, r'roster_requests_total\{method="[^"]*List",.*\}')
    # The registrations of the fleet make the lists start from many revisions.
    fleet = Fleet(harness, server.client_address, clients, "large")
    eventually(fleet.healthy, clients)
    assert fleet.reports()[-1]["instances"] == instances
    # A busy machine can make an attempt time out.
    assert 2 * clients <= metric(server, r'roster_requests_total\{method="[^"]*List",.*\}') - before <= 3 * clients


@pytest.mark.full
@pytest.mark.alone
def test_fleet_and_leader_outlast_slow_nodes(harness):
    """Each node has a hundred clients, which get over a hundred messages a second. A delay of each send first leaves
    it twice that capacity, and then a quarter of it for longer than the TTL."""
    clients, usual_delay_s, slow_delay_s, slow_s = 300, 0.003, 0.03, 18
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("secure")).start()
    token = cluster.create_token("fleet", "--write", "default/*")
    fleet = Fleet(harness, cluster.endpoints, clients, "web", ROSTER_CA=cluster.client_ca, ROSTER_TOKEN=token)
    eventually(fleet.healthy, clients)
    service = Service(cluster, "fleet")
    records, term, sockets = service.records(), metric(cluster.leader(), "roster_term"), fleet.sockets()

    def slowed(delay_s):
        tracers = ExitStack()
        for server in cluster:
            tracers.callback(delay_syscalls(harness, server, SENDING, delay_s, thread="api").kill)
        return tracers

    def note_sockets():
        sockets.update(fleet.sockets())
        return True

    with slowed(slow_delay_s):
        ends_at = time.monotonic() + slow_s
        eventually(lambda: note_sockets() and time.monotonic() > ends_at)
        assert fleet.healthy() < clients / 2, "the nodes aren't overloaded"
    with slowed(usual_delay_s):
        eventually(lambda: note_sockets() and fleet.healthy(), clients)
    service.wait_for_renewals("0", 3)

    assert service.records() == records
    # One for each node. A client that comes back to its first node replaces a connection that has been silent for 10 s.
    assert len(sockets) <= 4 * clients
    assert len(fleet.sockets()) <= 3 * clients + 2
    assert metric(cluster.leader(), "roster_term") <= term + 1
    assert all(server.alive for server in cluster)


@pytest.mark.full
@pytest.mark.alone
@pytest.mark.expected_logs({"request handling has stalled": "four delayed calls in a row block a thread for 2 s"})
def test_lease_time_is_slow_only_while_renewals_cannot_reach_a_follower(harness):
    cluster = harness.new_cluster("cluster").start()
    leader, follower = cluster.leader(), cluster.follower()
    with ExitStack() as slowed:
        slowed.callback(delay_syscalls(harness, follower, "epoll_wait,epoll_pwait,futex", 0.5, thread="api").kill)
        eventually(lambda: metric(leader, "roster_renewal_backlog"), 1)
        started_at = time.monotonic()
        register(leader.node, new_instance("web", "a"), ttl=2)
        eventually(lambda: list_all(leader.node, select_services("web"))[1], {})
        assert 4 < time.monotonic() - started_at < 4 * 2 + 2
    eventually(lambda: metric(leader, "roster_renewal_backlog"), 0)
