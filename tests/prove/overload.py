"""Checks that floods of calls and of frames neither end leases nor delay renewals much.

The limit on the renewals' latency is generous, because the flood and the nodes share a machine with other tests.
`scripts/bench-etcd --flood` measures it.
"""

from __future__ import annotations

import itertools
import json
import socket
import ssl
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import grpc

from . import http2
from .checks import assert_equal, check, poll, require
from .client import batch_register, instance_key, new_instance, parse_error, register, select_services, to_duration
from .logs import EVICTION_LOGS
from .operations import Authority
from .stubs import pb

LEASES = 10_000
TTL_S = 2
# The leases are renewed in this many groups, one after the other, so each lease is renewed twice a second.
GROUPS = 50
CALL_INTERVAL_S = 0.01
IDLE_CALLS, FLOOD_S = 400, 6
FLOODS = {
    "lists": ["list", "--instances", 5_000, "--clients", 200],
    "registrations": ["register", "--clients", 2_000, "--ttl", "10m"],
}
P99_MAX_S = TTL_S / 2


class Renewer(threading.Thread):
    """Renews leases at a fixed rate, without waiting for responses. Each renewal is a new call, because an open stream
    would never meet admission control."""

    def __init__(self, nodes: list):
        super().__init__(daemon=True)
        self.nodes = nodes
        self.groups: list = [[] for _ in range(GROUPS)]
        self.calls: list = []  # (send time, latency)
        self.problems: Counter = Counter()
        self._stopped = threading.Event()

    def grant_leases(self, count: int) -> None:
        request = pb.GrantLeaseRequest(ttl=to_duration(TTL_S))
        for node, group in zip(itertools.cycle(self.nodes), self.groups):
            while missing := count // GROUPS - len(group):
                for grant in [node.leases.GrantLease.future(request) for _ in range(missing)]:
                    # On a busy machine, even these calls may be rejected.
                    if grant.code() != grpc.StatusCode.RESOURCE_EXHAUSTED:
                        group.append(grant.result().lease.lease_id)

    def run(self):
        due = time.monotonic()
        for node, group in zip(itertools.cycle(self.nodes), itertools.cycle(self.groups)):
            due += CALL_INTERVAL_S
            if self._stopped.wait(max(0.0, due - time.monotonic())):
                return
            if group:
                sent_at = time.monotonic()
                call = node.leases.Renew.future(pb.RenewRequest(lease_ids=group))
                call.add_done_callback(lambda call, sent_at=sent_at: self._record(call, sent_at))

    def _record(self, call, sent_at: float) -> None:
        latency = time.monotonic() - sent_at
        try:
            outcomes = [result.outcome for result in call.result().results if result.outcome != pb.RenewResult.RENEWED]
            self.problems.update(map(pb.RenewResult.Outcome.Name, outcomes))
        except grpc.RpcError as error:
            self.problems[str(parse_error(error))] += 1
        self.calls.append((sent_at, latency))

    def wait_for_calls(self, count: int) -> None:
        target = len(self.calls) + count
        poll(f"{count} renewals complete", lambda: len(self.calls) >= target, 60)

    def p99(self, since: float) -> float:
        """Returns the p99 of the calls between `since` and now, once the slow ones among them have completed too."""
        until = time.monotonic()
        self.wait_for_calls(2 * GROUPS)
        latencies = sorted(latency for sent_at, latency in list(self.calls) if since <= sent_at < until)
        require(len(latencies) >= 100, f"only {len(latencies)} renewals were measured")
        return latencies[len(latencies) * 99 // 100]

    def close(self) -> None:
        self._stopped.set()
        self.join()


def flood(harness, cluster, renewer: Renewer, workload: list) -> tuple:
    """Runs a workload of `roster bench` on 200 connections. Returns its report, and the p99 of the renewals."""
    process, started_at = harness.new_process("flood"), time.monotonic()
    flags = ["--connections", 200, "--seconds", FLOOD_S, "--warmup", 0, "--timeout", "30s", "-o", "json"]
    process.spawn([harness.binary, "bench", *workload, *flags, "--endpoints", cluster.endpoints])

    def report():
        is_alive, output = process.alive, process.output()
        reports = [line for line in output.splitlines(keepends=True) if '"workload"' in line and line.endswith("\n")]
        require(reports or is_alive, f"roster bench exited: {output[-300:]}")
        return reports and json.loads(reports[0])

    try:
        result = poll("the flood ends", report, FLOOD_S + 90)
        # The report is printed as soon as the flood ends, and before the cleanup.
        p99 = renewer.p99(since=started_at)
        process.wait(FLOOD_S + 30)
    finally:
        process.kill()
    require(result["operations"] > 0, f"no call of the flood succeeded: {result['errors_by_reason']}")
    return result, p99


@check("overload-spares-renewals", timeout_s=240 + 3 * FLOOD_S)
def overload_spares_renewals(harness):
    """10,000 leases of 2 s live through a flood of lists of 5,000 instances, and through one of registrations. No
    renewal is rejected or left unconfirmed, and no registration fails."""
    with closing(harness.new_cluster("overload").start()) as cluster, closing(Renewer(cluster.nodes)) as renewer:
        renewer.start()
        renewer.grant_leases(LEASES)
        idle_since = time.monotonic()
        renewer.wait_for_calls(IDLE_CALLS)
        idle_p99 = renewer.p99(idle_since)
        results = {name: flood(harness, cluster, renewer, workload) for name, workload in FLOODS.items()}
        problems = dict(renewer.problems)

    summary = f"p99 of renewals: idle {idle_p99 * 1000:.1f} ms"
    for name, (report, p99) in results.items():
        errors = {reason: error["count"] for reason, error in report["errors_by_reason"].items()}
        summary += f"; {p99 * 1000:.1f} ms ({p99 / idle_p99:.1f} times) beside {report['per_second']:.0f} {name}/s"
        summary += f" and the errors {errors}" if errors else ""
    assert_equal(problems, {}, f"{summary}; failed renewals")
    slowest = max(p99 for _, p99 in results.values())
    require(slowest < P99_MAX_S, f"{summary}; want less than {P99_MAX_S * 1000:.0f} ms")
    assert_equal(results["registrations"][0]["errors"], 0, f"{summary}; failed registrations")
    return f"0 of {LEASES} leases expired; {summary}"


ATTACK_CONNECTIONS = 100
ATTACK_S = 3
HEALTH_CHECK, GET_CALLER = "/grpc.health.v1.Health/Check", "/roster.v1.Auth/GetCaller"
EMPTY_MESSAGE = bytes(5)
# Each byte refers to a field in HPACK's static table.
MANY_HEADERS = b"\x90" * 250


def calls(count: int, path: str, body: bytes = EMPTY_MESSAGE, **options) -> bytes:
    """Returns the frames of `count` calls, with the stream ids 3, 5, 7 and so on."""
    return b"".join(http2.grpc_call(2 * number + 3, path, body, **options) for number in range(count))


def flood_without_a_token(server) -> None:
    frames = calls(20_000, HEALTH_CHECK, headers=MANY_HEADERS)
    http2.flood(lambda: http2.connect(server.client_port), ATTACK_CONNECTIONS, frames, ATTACK_S)


def flood_with_access(server, path: str, headers: bytes) -> None:
    frames = http2.grpc_call(1, GET_CALLER, EMPTY_MESSAGE) + calls(20_000, path, headers=headers)
    http2.flood(lambda: http2.connect(server.client_port), ATTACK_CONNECTIONS, frames, ATTACK_S)


def send_unless_evicted(connection: socket.socket, frames: bytes) -> bool:
    """Returns False if the node has closed the connection, which it does once unread responses take too much memory."""
    try:
        connection.sendall(frames)
    except ConnectionError:
        return False
    return True


def hold_back_messages(server, connection_count: int, headers: bytes = b"") -> None:
    """Starts 1,000 lists of 250 instances on each connection, and then completes all their requests at once."""
    batch_register(server.node, [new_instance("held", str(number)) for number in range(250)])
    streams, request = 1_000, http2.grpc_message(pb.ListRequest(selector=select_services("held")))
    starts = calls(streams, "/roster.v1.Registry/List", request, ends=False, headers=headers)
    ends = b"".join(http2.frame(http2.DATA, http2.END_STREAM, 2 * number + 3, b"") for number in range(streams))
    with ExitStack() as stack:
        connections = [stack.enter_context(http2.connect(server.client_port)) for _ in range(connection_count)]
        for connection in connections:
            send_unless_evicted(connection, starts)
        for connection in connections:
            send_unless_evicted(connection, http2.grpc_call(2 * streams + 3, GET_CALLER, EMPTY_MESSAGE))
            http2.wait_for_response(connection)
        completed = [send_unless_evicted(connection, ends) for connection in connections]
        require(any(completed), "the node closed all connections before the attack")
        for connection in connections:
            http2.wait_for_response(connection)


def hold_back_with_token(cluster) -> None:
    token = cluster.create_token("team", "--read", "held")
    hold_back_messages(cluster["n1"], ATTACK_CONNECTIONS, http2.header("authorization", f"Bearer {token}"))


ATTACKS = {
    "headers without a token": lambda cluster: flood_without_a_token(cluster["n1"]),
    "headers": lambda cluster: flood_with_access(cluster["n1"], GET_CALLER, MANY_HEADERS),
    "short timeouts": lambda cluster: flood_with_access(
        cluster["n1"], "/roster.v1.Cluster/GetNodeStatus", http2.header("grpc-timeout", "1u")
    ),
    "held-back messages": hold_back_with_token,
    # A caller that may write all services has no time slice, so the delay grows with its burst (docs/operate/sizing.md).
    "an administrator's held-back messages": lambda cluster: hold_back_messages(cluster["n1"], 30),
}


@check("overload-cannot-bypass-admission", timeout_s=240, expected_logs=EVICTION_LOGS)
def overload_cannot_bypass_admission(harness):
    """Leases of 2 s live through floods that are built to get around admission control."""
    results = {}
    for name, attack in ATTACKS.items():
        cluster = harness.new_cluster(f"attack-{len(results)}", size=1)
        with closing(cluster.start()), closing(Renewer(cluster.nodes)) as renewer:
            renewer.start()
            renewer.grant_leases(GROUPS)
            attack(cluster)
            renewer.wait_for_calls(4 * GROUPS)
            results[name] = max(latency for _, latency in list(renewer.calls))
            # A busy machine may leave a renewal unconfirmed. Only a lost lease or a long delay counts.
            assert_equal(set(renewer.problems) - {"UNCONFIRMED"}, set(), f"failed renewals beside {name}")
    summary = "slowest renewal beside " + ", ".join(f"{name}: {it * 1000:.0f} ms" for name, it in results.items())
    require(max(results.values()) < P99_MAX_S, f"{summary}; want less than {P99_MAX_S * 1000:.0f} ms")
    return summary


@check("overload-spares-bulk-renewals", expected_logs=EVICTION_LOGS)
def overload_spares_bulk_renewals(harness):
    """One connection renews 10,000 leases of 2 s, which takes more input than its turns beside a flood allow."""
    with closing(harness.new_cluster("bulk", size=1).start()) as cluster, closing(Renewer(cluster.nodes)) as renewer:
        renewer.start()
        renewer.grant_leases(LEASES)
        frames = http2.grpc_call(1, GET_CALLER, EMPTY_MESSAGE) + calls(20_000, GET_CALLER, headers=MANY_HEADERS)
        http2.flood(lambda: http2.connect(cluster["n1"].client_port), ATTACK_CONNECTIONS, frames, FLOOD_S)
        renewer.wait_for_calls(4 * GROUPS)
        summary = f"slowest renewal: {max(latency for _, latency in list(renewer.calls)) * 1000:.0f} ms"
        problems = {problem: count for problem, count in dict(renewer.problems).items() if problem != "UNCONFIRMED"}
    assert_equal(problems, {}, f"{summary}; failed renewals")
    return summary


@check("overload-of-forwarded-writes")
def overload_of_forwarded_writes(harness):
    """While the leader stalls, a follower with 8 threads admits more updates than it can queue. They wait for room."""
    cluster = harness.new_cluster("forwarded")
    for server in cluster:
        server.flags.update(threads=8, election_min="5s", election_max="6s")
    # Large requests fill the stream's window, so that the others stay in the queue.
    request = http2.grpc_message(pb.UpdateRequest(key=instance_key("web", "a"), set_metadata={"k": "x" * 4_000}))
    frames = calls(500, "/roster.v1.Registry/Update", request)

    with closing(cluster.start()), ExitStack() as stack:
        leader, follower = cluster.leader(), cluster.follower()
        register(follower.node, new_instance("web", "a"))
        connections = [stack.enter_context(http2.connect(follower.client_port)) for _ in range(12)]
        # The frames only fit into the connection's window once the node has enlarged it.
        for connection in connections:
            connection.sendall(http2.grpc_call(1, GET_CALLER, EMPTY_MESSAGE))
            http2.wait_for_response(connection)
        leader.pause()
        for connection in connections:
            connection.sendall(frames)
        rejected = 'roster_requests_total{method="Registry/Update",code="RESOURCE_EXHAUSTED"}'
        poll("the queue overflows", lambda: follower.metric(rejected), 30)
        quick = 'roster_request_duration_seconds_bucket{le="1.0",method="Registry/Update"}'
        assert_equal(follower.metric(quick), 0, "updates that failed within 1 s")


def client_hello() -> bytes:
    output, context = ssl.MemoryBIO(), ssl.create_default_context()
    context.set_alpn_protocols(["h2"])
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), output, server_hostname="localhost").do_handshake()
    return output.read()


def start_handshakes(port: int, count: int, hello: bytes) -> None:
    """Sends a ClientHello on `count` connections, and waits for the responses. Holds back the last byte of each message
    at first, so that all handshakes start at once."""
    with ExitStack() as stack:
        connections = [stack.enter_context(socket.create_connection(("127.0.0.1", port), 10)) for _ in range(count)]
        for part in (hello[:-1], hello[-1:]):
            for connection in connections:
                with suppress(ConnectionError):
                    connection.sendall(part)
        for connection in connections:
            with suppress(ConnectionError):
                connection.recv(1 << 16)


def cpu_ticks(server, thread_name: str) -> int:
    """Returns the user time of a node's threads with a name."""
    ticks = 0
    for path in Path(f"/proc/{server.pid}/task").glob("*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has ended.
            fields = path.read_text().split()
            ticks += int(fields[13]) if fields[1] == f"({thread_name})" else 0
    return ticks


@check("overload-of-handshakes", expected_logs={"rejected a connection to the peer port": "the check has no certificate"})
def overload_of_handshakes(harness):
    """Leases of 2 s live through floods of TLS handshakes on both ports, which don't run on the threads for Raft or for
    the API."""
    cluster, hello = Authority(harness.new_dir("ca")).secure(harness.new_cluster("hello-flood", size=1)), client_hello()
    with closing(cluster.start()), closing(Renewer(cluster.nodes)) as renewer:
        server = cluster["n1"]
        renewer.start()
        renewer.grant_leases(GROUPS)
        for port, count in ((server.client_port, 500), (server.peer_port, 100)):
            before = cpu_ticks(server, "tls")
            for _ in range(5_000 // count):
                start_handshakes(port, count, hello)
            require(cpu_ticks(server, "tls") > before + 10, f"the handshakes on port {port} ran on other threads")
        renewer.wait_for_calls(4 * GROUPS)
        slowest = max(latency for _, latency in list(renewer.calls))
        assert_equal(set(renewer.problems) - {"UNCONFIRMED"}, set(), "failed renewals")
    require(slowest < P99_MAX_S, f"the slowest renewal took {slowest * 1000:.0f} ms")
    return f"slowest renewal beside 10,000 handshakes: {slowest * 1000:.0f} ms"
