"""Attacks by clients that read nothing. The memory that they hold must count towards `roster_unread_bytes`, because
that is what makes a node close their connections."""

from __future__ import annotations

import struct
import time
from contextlib import ExitStack, closing

from . import http2
from .checks import check, poll, require
from .client import batch_register, instance_key, new_instance, register, select_services
from .logs import REJECTED_CALL_LOGS
from .stubs import pb

INITIAL_WINDOW_SIZE = 4


def connect_without_window(stack: ExitStack, server):
    """Opens a connection on which the node may send headers, but no data."""
    connection = stack.enter_context(http2.connect(server.client_port))
    connection.sendall(http2.frame(http2.SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, 0)))
    return connection


def wait_for_charge(server, mib: int) -> None:
    poll(f"the node has charged {mib} MiB", lambda: server.metric("roster_unread_bytes") >= mib << 20, 12)


def wait_for_watches(server, count: int) -> None:
    poll(f"the node has {count} watches", lambda: server.metric("roster_watches") == count, 8, 0.01)


@check("security-unread-small-responses")
def small_responses(harness):
    """Each unread response keeps a task and a stream in memory, even if it only has three bytes."""
    fields = {":method": "GET", ":scheme": "http", ":authority": "localhost", ":path": "/livez"}
    block = b"".join(http2.header(*field) for field in fields.items())
    flags = http2.END_HEADERS | http2.END_STREAM
    requests = b"".join(http2.frame(http2.HEADERS, flags, stream, block) for stream in range(1, 2_048, 2))
    with closing(harness.new_cluster("small", size=1).start()) as cluster, ExitStack() as stack:
        server = cluster["n1"]
        before = server.resident_mib()
        for _ in range(20):
            connect_without_window(stack, server).sendall(requests)
        wait_for_charge(server, 80)
        growth = server.resident_mib() - before
        require(growth < 120, f"the node has charged 80 MiB, but its memory grew by {growth:.0f} MiB")
    return f"80 MiB charged for {growth:.0f} MiB of memory"


@check("security-unread-renewals")
def renewals(harness):
    """Requests and responses that are queued behind an unread response count towards `roster_unread_bytes`."""
    small, large = (http2.grpc_message(pb.RenewRequest(lease_ids=[0] * count)) for count in (1, 10_000))
    with closing(harness.new_cluster("renewals", size=1).start()) as cluster, ExitStack() as stack:
        server = cluster["n1"]
        for _ in range(100):
            call = http2.grpc_call(1, "/roster.v1.Leases/KeepAlive", small + 6 * large, ends=False)
            connect_without_window(stack, server).sendall(call)
        # The first frames alone have at most 8 MiB.
        wait_for_charge(server, 12)


@check("security-unread-changes")
def changes(harness):
    """Records that a blocked watch has yet to send count towards `roster_unread_bytes` once the history drops them."""
    services = [f"s{number}" for number in range(20)]
    watches = [pb.WatchRequest(selector=select_services(service), now=True) for service in services]
    metadata = {f"k{number}": "x" * 4_000 for number in range(10)}
    with closing(harness.new_cluster("changes", size=1).start()) as cluster, ExitStack() as stack:
        server = cluster["n1"]
        connections = [connect_without_window(stack, server) for _ in watches]
        for connection, watch in zip(connections, watches):
            connection.sendall(http2.grpc_call(1, "/roster.v1.Registry/Watch", http2.grpc_message(watch)))
        wait_for_watches(server, len(watches))

        def write(service: str) -> None:
            batch_register(server.node, [new_instance(service, f"{it}", metadata=metadata) for it in range(40)])
            # On a busy machine, the writes outlast the 15 s after which a node closes a silent connection.
            for connection in connections:
                http2.answer_pings(connection)

        for service in services:
            write(service)
        for number in range(50):
            write(f"unwatched{number}")
        wait_for_charge(server, 30)


@check("security-unread-revoked-watches", expected_logs=REJECTED_CALL_LOGS)
def revoked_watches(harness):
    """S9. A revocation also ends the watches of a client that doesn't read."""
    watch = pb.WatchRequest(selector=select_services("web"), now=True)
    creates = [pb.WatchManyRequest(create=pb.CreateWatch(watch_id=id, watch=watch)) for id in range(1, 101)]
    with closing(harness.new_cluster("revoked", size=1).start()) as cluster, ExitStack() as stack:
        server, body = cluster["n1"], b"".join(map(http2.grpc_message, creates))
        token = http2.header("authorization", f"Bearer {cluster.create_token('team', '--read', 'web')}")
        call = http2.grpc_call(1, "/roster.v1.Registry/WatchMany", body, ends=False, headers=token)
        connect_without_window(stack, server).sendall(call)
        wait_for_watches(server, len(creates))
        cluster.cli("auth", "token", "revoke", "team")
        wait_for_watches(server, 0)


@check("security-watched-large-service")
def watched_large_service(harness):
    """Removing the newest instance of a service makes the node scan the others. 2,000 streams share that scan."""
    path, request = "/roster.v1.Registry/WatchServices", http2.grpc_message(pb.WatchServicesRequest())
    calls = b"".join(http2.grpc_call(stream, path, request) for stream in range(1, 200, 2))
    with closing(harness.new_cluster("summaries", size=1).start()) as cluster, ExitStack() as stack:
        server = cluster["n1"]
        for batch in range(30):
            batch_register(server.node, [new_instance("large", f"{batch}-{it}") for it in range(1_000)])
        register(server.node, new_instance("large", "newest"), permanent=True)
        for count in range(100, 2_001, 100):
            stack.enter_context(http2.connect(server.client_port)).sendall(calls)
            poll(f"the node has {count} watches", lambda: server.metric("roster_watches") >= count, 8, 0.01)
        steps = server.node.registry.WatchServices(pb.WatchServicesRequest(), timeout=30)
        stack.callback(steps.cancel)
        next(steps)
        cpu_s, started_at = server.cpu_seconds(), time.monotonic()
        server.node.registry.Deregister(pb.DeregisterRequest(key=instance_key("large", "newest")))
        next(step for step in steps if step.services)
        cpu_s, delay_s = server.cpu_seconds() - cpu_s, time.monotonic() - started_at
        require(cpu_s < 1, f"the removal took {cpu_s:.1f} s of CPU time")
    return f"{cpu_s:.2f} s of CPU time; the last stream saw the removal after {delay_s:.2f} s"
