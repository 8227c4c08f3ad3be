"""Attacks that prepare thousands of tasks, and then wake them at once. Admission control doesn't see such a burst."""

from __future__ import annotations

import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import grpc

from . import http2
from .checks import assert_equal, check, poll, require
from .client import CHANNEL_OPTIONS, batch_register, new_instance, select_services
from .logs import EVICTION_LOGS, EVICTION_MESSAGE
from .stubs import pb
from .unread import INITIAL_WINDOW_SIZE, connect_without_window, wait_for_charge, wait_for_watches

ACK, WINDOW_UPDATE = 1, 8


def field(number: int, contents: bytes) -> bytes:
    """Encodes a length-delimited field of Protobuf, for etcd's messages. The length is a varint of three bytes."""
    length = len(contents)
    return bytes([number << 3 | 2, length & 127 | 128, length >> 7 & 127 | 128, length >> 14]) + contents


def framed(message: bytes) -> bytes:
    return struct.pack(">BI", 0, len(message)) + message


def put(server, key: bytes, value: bytes) -> None:
    server.node.channel.unary_unary("/etcdserverpb.KV/Put")(field(1, key) + field(2, value), timeout=30)


def calls(path: str, body: bytes, count: int, **options) -> bytes:
    return b"".join(http2.grpc_call(2 * number + 1, path, body, **options) for number in range(count))


def wait_for_eviction(server) -> str:
    poll("the node closes connections", lambda: EVICTION_MESSAGE in server.output(), 30)
    peak = server.resident_mib(peak=True)
    require(peak < 900, f"the node's memory grew to {peak:.0f} MiB")
    return f"at most {peak:.0f} MiB of memory"


@check("security-burst-of-messages")
def messages(harness):
    """A token completes 100 messages at once that are slow to decode. Another caller is served in between."""
    body = framed(pb.RenewRequest(seq=1).SerializeToString() * 500_000)
    with closing(harness.new_cluster("messages", size=1).start()) as cluster, ExitStack() as stack:
        server, served = cluster["n1"], 0
        token = http2.header("authorization", f"Bearer {cluster.create_token('team', '--write', 'web')}")
        call = http2.grpc_call(1, "/roster.v1.Leases/Renew", body[:-1], ends=False, headers=token)
        connections = [stack.enter_context(http2.connect(server.client_port)) for _ in range(100)]
        for connection in connections:
            connection.settimeout(60)
            # The node's larger window only applies once its settings are acknowledged.
            connection.sendall(http2.frame(http2.SETTINGS, ACK, 0, b"") + call)
        wait_for_charge(server, len(connections) * len(body) >> 20)
        server.pause()
        for connection in connections:
            connection.sendall(http2.frame(http2.DATA, http2.END_STREAM, 1, body[-1:]))
        server.resume()
        burst = stack.enter_context(ThreadPoolExecutor()).submit(list, map(http2.wait_for_response, connections))
        while not burst.done():
            server.node.leases.Renew(pb.RenewRequest(lease_ids=[0]), timeout=20)
            served += 1
        burst.result()
        require(served >= 8, f"only {served} renewals were served during the burst")
    return f"{served} renewals were served during the burst"


@check("security-burst-of-key-events", expected_logs=EVICTION_LOGS)
def key_events(harness):
    """One put of 500 KB wakes 4,000 of etcd's watches, each of which would copy the value."""
    watches = calls("/etcdserverpb.Watch/Watch", framed(field(1, field(1, b"k"))), 200, ends=False)
    with closing(harness.new_cluster("key-events", size=1).start()) as cluster, ExitStack() as stack:
        server = cluster["n1"]
        for count in range(200, 4_001, 200):
            connect_without_window(stack, server).sendall(watches)
            wait_for_watches(server, count)
        put(server, b"k", b"x" * 500_000)
        return wait_for_eviction(server)


@check("security-burst-of-changes", expected_logs=EVICTION_LOGS)
def changes(harness):
    """One batch of 480 KB wakes 4,000 watches, each of which would copy it into a frame."""
    request = http2.grpc_message(pb.WatchRequest(selector=select_services("web"), now=True))
    metadata = {f"k{number}": "x" * 4_000 for number in range(15)}
    with closing(harness.new_cluster("changes", size=1).start()) as cluster, ExitStack() as stack:
        server = cluster["n1"]
        for count in range(200, 4_001, 200):
            connection = stack.enter_context(http2.connect(server.client_port))
            connection.sendall(calls("/roster.v1.Registry/Watch", request, 200))
            wait_for_watches(server, count)
        batch_register(server.node, [new_instance("web", f"{it}", metadata=metadata) for it in range(8)], timeout=30)
        return wait_for_eviction(server)


def discard(connection: socket.socket, count: int) -> None:
    buffer = bytearray(1 << 20)
    while count > 0:
        received = connection.recv_into(buffer)
        require(received, "the node has closed a connection that was reading")
        count -= received


@check("burst-reaches-reading-watchers")
def reading_watchers(harness):
    """One batch of 200 KB wakes 4,000 watches with different selectors. Their messages take three times the limit on
    memory, but their clients read them."""
    streams, instances = 200, [new_instance("web", f"{it}", metadata={"k": "x" * 4_000}) for it in range(50)]
    open_windows = http2.frame(http2.SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, 1 << 20))
    open_windows += http2.frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))
    with closing(harness.new_cluster("readers", size=1).start()) as cluster, ExitStack() as stack:
        server, pool, readers = cluster["n1"], stack.enter_context(ThreadPoolExecutor(20)), []
        for count in range(streams, 4_001, streams):
            connection = stack.enter_context(http2.connect(server.client_port))
            selectors = {2 * it + 1: select_services("web", f"other{count + it}") for it in range(streams)}
            requests = {id: http2.grpc_message(pb.WatchRequest(selector=it, now=True)) for id, it in selectors.items()}
            watches = [http2.grpc_call(id, "/roster.v1.Registry/Watch", it) for id, it in requests.items()]
            connection.sendall(open_windows + b"".join(watches))
            wait_for_watches(server, count)
            readers.append(pool.submit(discard, connection, streams * len(instances) * 4_000))
        started_at = time.monotonic()
        batch_register(server.node, instances, timeout=30)
        for reader in readers:
            reader.result()
        elapsed_s = time.monotonic() - started_at
    require(elapsed_s < 12, f"the delivery took {elapsed_s:.1f} s")
    return f"800 MB were delivered in {elapsed_s:.1f} s"


@check("security-burst-of-transactions", expected_logs=EVICTION_LOGS)
def transactions(harness):
    """200 transactions take turns to read 15 ranges of 1 MiB each. Their incomplete responses are charged."""
    read = field(2, field(1, field(1, b"0") + field(2, b"a")))
    with closing(harness.new_cluster("transactions", size=1).start()) as cluster, ExitStack() as stack:
        server = cluster["n1"]
        for number in range(260):
            put(server, f"{number}".ljust(4_000, "x").encode(), b"")
        connect_without_window(stack, server).sendall(calls("/etcdserverpb.KV/Txn", framed(15 * read), 200))
        return wait_for_eviction(server)


@check("security-large-login")
def large_login(harness):
    """etcd's Authenticate needs no token, so it must not accept messages that are slow to decode."""
    login = harness.healthy_cluster().leader().node.channel.unary_unary("/etcdserverpb.Auth/Authenticate")
    codes = [login.future(field(1, b"") * count, timeout=10).code() for count in (10, 10_000)]
    assert_equal(codes, [grpc.StatusCode.OK, grpc.StatusCode.OUT_OF_RANGE], "results of a small and a large login")


@check("security-queued-scans")
def queued_scans(harness):
    """A token queues 1,000 scans. Another caller's scan doesn't wait for them, and they give up their states."""
    count_only = bytes([9 << 3, 1])
    request = field(1, b"/roster/default/large/") + field(2, b"/roster/default/large0") + count_only
    with closing(harness.new_cluster("scans", size=1).start()) as cluster, ExitStack() as stack:
        server, path = cluster["n1"], "/etcdserverpb.KV/Range"
        for batch in range(40):
            batch_register(server.node, [new_instance("large", f"{batch}-{it}") for it in range(1_000)])
        token = [("authorization", f"Bearer {cluster.create_token('team', '--read', 'large')}")]
        scan = stack.enter_context(grpc.insecure_channel(server.client_address, CHANNEL_OPTIONS)).unary_unary(path)
        started_at = time.monotonic()
        queued = [scan.future(request, timeout=25, metadata=token) for _ in range(1_000)]
        queued[5].code()
        server.node.channel.unary_unary(path)(request, timeout=20)
        done = sum(call.done() and call.code() == grpc.StatusCode.OK for call in queued)
        require(done < 200, f"the other caller waited for {done} scans")
        require(grpc.StatusCode.DEADLINE_EXCEEDED not in {call.code() for call in queued}, "scans waited for 25 s")
    return f"the other caller waited for {done} scans; all ended after {time.monotonic() - started_at:.0f} s"
