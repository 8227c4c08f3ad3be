"""Attacks that prepare thousands of tasks, and then wake them at once. Admission control doesn't see such a burst."""

from __future__ import annotations

import json
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from itertools import pairwise

import grpc
from google.protobuf.json_format import MessageToDict

from . import http2
from .checks import assert_equal, check, poll, require
from .client import CHANNEL_OPTIONS, batch_register, new_instance, select_services
from .logs import EVICTION_LOGS, EVICTION_MESSAGE
from .stubs import pb
from .unread import INITIAL_WINDOW_SIZE, connect_without_window, wait_for_charge, wait_for_watches

ACK, WINDOW_UPDATE = 1, 8
OPEN_WINDOWS = http2.frame(http2.SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, 1 << 20))
OPEN_WINDOWS += http2.frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))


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
    with closing(harness.new_cluster("readers", size=1).start()) as cluster, ExitStack() as stack:
        server, pool, readers = cluster["n1"], stack.enter_context(ThreadPoolExecutor(20)), []
        for count in range(streams, 4_001, streams):
            connection = stack.enter_context(http2.connect(server.client_port))
            selectors = {2 * it + 1: select_services("web", f"other{count + it}") for it in range(streams)}
            requests = {id: http2.grpc_message(pb.WatchRequest(selector=it, now=True)) for id, it in selectors.items()}
            watches = [http2.grpc_call(id, "/roster.v1.Registry/Watch", it) for id, it in requests.items()]
            connection.sendall(OPEN_WINDOWS + b"".join(watches))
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
    expected = [grpc.StatusCode.OK, grpc.StatusCode.RESOURCE_EXHAUSTED]
    assert_equal(codes, expected, "results of a small and a large login")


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


@check("security-unread-large-revision")
def unread_large_revision(harness):
    """A watcher stops reading within a revision of 55 MB. The node only buffers a part of it, and ends the stream if
    the history drops the rest."""
    keys, value, with_previous = field(1, b"k") + field(2, b"l"), b"x" * 500_000, bytes([6 << 3, 1])
    with closing(harness.new_cluster("large-revision", size=1).start()) as cluster, ExitStack() as stack:
        server, path = cluster["n1"], "/etcdserverpb.Watch/Watch"
        for number in range(110):
            put(server, f"k{number}".encode(), value)
        options = [*CHANNEL_OPTIONS, ("grpc.max_receive_message_length", -1), ("grpc.http2.bdp_probe", 0)]
        channel = stack.enter_context(grpc.insecure_channel(server.client_address, list(dict(options).items())))
        watch = channel.unary_stream(path)(field(1, keys + with_previous), timeout=120)
        next(watch)
        server.node.channel.unary_unary("/etcdserverpb.KV/DeleteRange")(keys, timeout=30)
        wait_for_charge(server, 2)

        def is_compacted() -> bool:
            put(server, b"other", value)
            before_delete = field(1, b"k0") + bytes([4 << 3, 111])
            read = server.node.channel.unary_unary("/etcdserverpb.KV/Range").future(before_delete, timeout=30)
            return read.code() == grpc.StatusCode.OUT_OF_RANGE

        poll("the history has dropped the revision", is_compacted, 60, 0.01)
        mib = server.metric("roster_unread_bytes") / (1 << 20)
        require(mib < 8, f"the node buffers {mib:.0f} MiB")
        with suppress(grpc.RpcError):
            require(not next(watch, None), "the watcher has received a response")
        require(watch.code() == grpc.StatusCode.UNAVAILABLE, f"the stream ended with {watch.code()}: {watch.details()}")
    return f"{mib:.0f} MiB were buffered"


@check("security-replayed-large-revision")
def replayed_large_revision(harness):
    """A token replays a large revision of instances behind 20 of its own replays. Other callers' lists don't wait."""
    keys, path = field(1, b"/roster/default/large/") + field(2, b"/roster/default/large0"), "/etcdserverpb.Watch/Watch"
    with closing(harness.new_cluster("replays", size=1).start()) as cluster, ExitStack() as stack:
        server = cluster["n1"]
        batch_register(server.node, [new_instance("web", f"{it}") for it in range(400)])
        large = [new_instance("large", f"{it}", metadata={"k": "x" * 4_000}) for it in range(450)]
        revision = batch_register(server.node, large, timeout=30).header.revision
        for batch in range(30):
            batch_register(server.node, [new_instance("large", f"{batch}-{it}") for it in range(1_000)])
        token = ("authorization", f"Bearer {cluster.create_token('team', '--read', 'large')}")
        from_large, from_next = (field(1, keys + bytes([3 << 3, start])) for start in (revision, revision + 1))
        pool = stack.enter_context(ThreadPoolExecutor(21))
        channel = stack.enter_context(grpc.insecure_channel(server.client_address, CHANNEL_OPTIONS))
        for _ in range(20):
            pool.submit(all, channel.unary_stream(path)(from_next, metadata=[token]))
        wait_for_watches(server, 20)
        watch = channel.unary_stream(path)(from_large, timeout=120, metadata=[token])
        next(watch)
        response, times = pool.submit(next, watch), [time.monotonic()]
        while not response.done():
            server.node.registry.List(pb.ListRequest(selector=select_services("web")), timeout=60)
            times.append(time.monotonic())
        require(len(response.result()) > 1 << 20, "the revision isn't large")
        longest_s, total_s = max(after - before for before, after in pairwise(times)), times[-1] - times[0]
        summary = f"the slowest list took {longest_s:.2f} s of the replay's {total_s:.1f} s"
        require(longest_s < max(total_s / 4, 1), summary)
    return summary


@check("security-queued-json-requests")
def queued_json_requests(harness):
    """A token queues 160 MiB of JSON that is slow to parse. Other tokens' large requests and responses neither fail nor
    wait for it, even on new connections from the same address."""
    slow = json.dumps({"leaseIds": ["0"] * 200_000}).encode().ljust((1 << 20) - 1_000)
    instance = {"address": "10.0.0.1", "metadata": {f"k{number}": "x" * 4_000 for number in range(10)}}
    batch = {"instances": [{"key": {"service": "web", "id": f"{it}"}, **instance} for it in range(30)], "permanent": True}
    with closing(harness.new_cluster("json", size=1).start()) as cluster, ExitStack() as stack:
        server = cluster["n1"]
        # One pair of tokens in 251 shares a place in the queue, so only the faster of two victims counts.
        attacker, *victims = (cluster.create_token(name, "--write", "web") for name in "abc")

        def start(token: str, rpc: str, body: bytes) -> HTTPConnection:
            """Sends a request, except for a trailing space."""
            connection = stack.enter_context(closing(HTTPConnection(server.client_address, timeout=60)))
            headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
            connection.request("POST", f"/roster.v1.{rpc}", body, {**headers, "Content-Length": len(body) + 1})
            return connection

        def write_and_list(token: str) -> float:
            """Returns the MiB that are still queued afterwards."""
            for rpc, request in [("BatchRegister", batch), ("List", {"selector": MessageToDict(select_services("web"))})]:
                connection = start(token, f"Registry/{rpc}", json.dumps(request).encode())
                connection.send(b" ")
                response = connection.getresponse()
                body = response.read()
                require(response.status == 200, f"{rpc} failed with {response.status}: {body[:200]}")
            require(len(body) > 500_000, f"the list has only {len(body)} bytes")
            return server.metric("roster_unread_bytes") / (1 << 20)

        connections = [start(attacker, "Leases/Renew", slow) for _ in range(160)]
        wait_for_charge(server, 155)
        for connection in connections:
            connection.send(b" ")
        mib = max(stack.enter_context(ThreadPoolExecutor()).map(write_and_list, victims))
        require(mib > 16, "the other tokens waited until the queue was empty")
    return f"they were served while {mib:.0f} MiB were queued"
