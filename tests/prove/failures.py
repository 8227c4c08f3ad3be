"""Kills, pauses and isolates nodes, while a watcher on each node validates its watch stream.

The checks share one cluster, which is healed before each check.
"""

from __future__ import annotations

import time

import grpc

from .checks import CheckFailed, assert_equal, check, poll, require
from .client import (
    ApiError,
    WatchStream,
    batch_register,
    instance_key,
    list_all,
    new_instance,
    parse_error,
    parse_status,
    register,
    renew_and_wait,
    select_services,
    stale_read,
    to_duration,
)
from .cluster import call_in_parallel, is_unavailable
from .load import BackgroundWriter, LeaseRenewer, register_many
from .logs import NO_QUORUM_LOGS
from .stubs import pb
from .view import Watcher

# The longest acceptable write outage after a leader failure. About 650 ms is typical on an idle machine.
MAX_OUTAGE_MS = 3000
NO_QUORUM_TIMEOUT_S = 5.0
# Slack added to time limits to allow for a busy machine.
TIMING_SLACK_S = 0.5


class WatchedCluster:
    """The cluster used for fault injection, with a watcher on each node."""

    def __init__(self, harness):
        self.cluster = harness.new_cluster("faults", proxied=True).start()
        self.watchers = [Watcher(node) for node in self.cluster.nodes]
        for watcher in self.watchers:
            watcher.start()
        self.comparison_count = 0

    def verify_watchers(self) -> int:
        """Verifies that every watcher's view equals a list from another node at the same revision."""
        nodes = self.cluster.nodes
        for index, watcher in enumerate(self.watchers):
            revision = watcher.assert_matches_list(nodes[(index + 1) % len(nodes)])
            self.comparison_count += 1
        return revision

    def close(self) -> None:
        """Stops the watchers and the cluster."""
        for watcher in self.watchers:
            watcher.stop()
        self.cluster.close()


def fault_cluster(harness) -> WatchedCluster:
    """Heals and returns the cluster shared by the fault injection checks."""
    fixture = harness.fixture("faults", lambda: WatchedCluster(harness))
    fixture.cluster.heal()
    return fixture


@check("writes-survive-kill-of-leader")
def writes_survive_kill_of_leader(harness):
    """The leader is killed while four clients register instances. No acknowledged write is missing."""
    fixture = fault_cluster(harness)
    cluster = fixture.cluster
    leader = cluster.leader()
    writers = [
        BackgroundWriter(cluster.nodes[i % 3 :] + cluster.nodes[: i % 3], "kill-leader", f"w{i}") for i in range(4)
    ]
    for writer in writers:
        writer.start()
    poll("writes continue", lambda: min(len(w.acknowledged) for w in writers) >= 50, 20)
    killed_at = time.monotonic()
    leader.kill()
    survivors = [server.name for server in cluster.others(leader.name)]
    for writer in writers:
        poll("a write succeeds after the kill", lambda w=writer: w.acknowledged_at[-1] > killed_at + 1.0, 20)
    recovered_at = min(timestamp for w in writers for timestamp in w.acknowledged_at if timestamp > killed_at + 0.02)
    for writer in writers:
        writer.stop()
    gap = max_write_gap_ms(writers)
    records = list_all(cluster[survivors[0]].node)[1]
    for writer in writers:
        writer.assert_none_missing(records)
    leader.start()
    cluster.wait_ready()
    assert_equal(list_all(leader.node)[1], records, "the list of the restarted node")
    cluster.assert_same_state()
    fixture.verify_watchers()
    total = sum(len(w.acknowledged) for w in writers)
    require(gap < MAX_OUTAGE_MS, f"no write for {gap:.0f} ms")
    return f"gap {gap:.0f} ms (resumed in {(recovered_at - killed_at) * 1000:.0f} ms), {total} acknowledged, 0 missing"


def max_write_gap_ms(writers) -> float:
    """Returns the longest period in which no writer received an acknowledgement, in milliseconds."""
    timestamps = sorted(timestamp for writer in writers for timestamp in writer.acknowledged_at)
    return max((b - a) * 1000 for a, b in zip(timestamps, timestamps[1:]))


@check("leases-survive-kill-of-leader")
def leases_survive_kill_of_leader(harness):
    """The leader is killed while leases with a TTL of 4 s are renewed through all nodes. No lease is lost."""
    fixture = fault_cluster(harness)
    cluster = fixture.cluster
    leader = cluster.leader()
    responses = register_many(cluster.nodes[0], [new_instance("leader-leases", f"{i}") for i in range(300)], ttl=4.0)
    leases = [response.instance.lease_id for response in responses]
    order = [leader.node] + [server.node for server in cluster.others(leader.name)]
    renewers = [
        LeaseRenewer(order[i:] + order[:i], leases[i * 100 : (i + 1) * 100], 4.0, interval_s=0.1) for i in range(3)
    ]
    for renewer in renewers:
        renewer.start()
    poll("renewals continue", lambda: min(len(r.acknowledged_at) for r in renewers) >= 5, 10)
    leader.kill()
    killed_at = time.monotonic()
    for renewer in renewers:
        poll("a renewal succeeds after the kill", lambda r=renewer: r.acknowledged_at[-1] > killed_at + 5.0, 20)
    for renewer in renewers:
        renewer.stop()
        renewer.assert_none_lost()
    survivor = cluster.others(leader.name)[0].node
    assert_equal(len(list_all(survivor, select_services("leader-leases"))[1]), 300, "instances listed")
    gap = max(renewer.max_gap_ms() for renewer in renewers)
    for lease in leases:
        survivor.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease))
    leader.start()
    cluster.wait_ready()
    fixture.verify_watchers()
    require(gap < MAX_OUTAGE_MS, f"no renewal for {gap:.0f} ms")
    gaps = "/".join(f"{renewer.max_gap_ms():.0f}" for renewer in renewers)
    return f"renewal gaps {gaps} ms (the first client was connected to the leader), 300 leases, 0 lost"


@check("minority-returns-errors-and-ends-no-lease", timeout_s=150, expected_logs=NO_QUORUM_LOGS)
def minority_returns_errors_and_ends_no_lease(harness):
    """Two of three nodes are killed. The remaining one returns errors within 5 s, serves stale reads with their age,
    and expires no leases. When the others are restarted, the cluster recovers."""
    fixture = fault_cluster(harness)
    cluster = fixture.cluster
    leader = cluster.leader()
    survivor = leader  # a surviving leader is the harder case, because it doesn't know yet that it has no quorum
    registration = register(survivor.node, new_instance("minority", "leased"), ttl=3.0)
    registered_at = time.monotonic()
    stopped = cluster.others(leader.name)
    for server in stopped:
        server.kill()
    calls = {
        # Use a separate service: this write may commit later if it is proposed before the quorum loss is detected.
        "register": lambda: register(survivor.node, new_instance("minority-pending", "x"), timeout=10),
        "list": lambda: survivor.node.registry.List(pb.ListRequest(selector=select_services("minority")), timeout=10),
        "get": lambda: survivor.node.registry.Get(pb.GetRequest(key=instance_key("minority", "leased")), timeout=10),
        "grant": lambda: survivor.node.leases.GrantLease(pb.GrantLeaseRequest(ttl=to_duration(5)), timeout=10),
    }

    def timed_call(call_name: str) -> tuple:
        started_at = time.monotonic()
        try:
            response = calls[call_name]()
        except grpc.RpcError as error:
            response = parse_error(error)
        return response, time.monotonic() - started_at

    slowest = 0.0
    for call_name, (response, elapsed) in zip(calls, call_in_parallel(calls, timed_call)):
        slowest = max(slowest, elapsed)
        require(
            is_unavailable(response, "NO_QUORUM", "NO_LEADER"),
            f"{call_name}: expected UNAVAILABLE without a quorum, got {str(response)[:200]}",
        )
        require(elapsed < NO_QUORUM_TIMEOUT_S + TIMING_SLACK_S, f"{call_name} took {elapsed:.1f} s to fail")

    def assert_still_leased():
        response = survivor.node.registry.List(pb.ListRequest(selector=select_services("minority"), read=stale_read()))
        require(response.header.stale, "a stale response isn't marked as stale")
        present = [i.key.id for i in response.instances]
        require("leased" in present, "a lease expired without a quorum")
        return response if time.monotonic() > registered_at + 9.0 else None  # three TTLs

    response = poll("three TTLs pass", assert_still_leased, 20)
    age = response.header.age.ToMilliseconds() / 1000
    require(
        response.header.HasField("age") and age > 5.0,
        f"reported age is only {age:.1f} s after about 9 s without a quorum",
    )
    status = survivor.node.status()
    require(not status.lease_clock_running, "the lease clock is running without a quorum")
    cli = harness.new_process("stale-list")
    cli.spawn([harness.binary, "--endpoints", survivor.client_address, "list", "minority", "--stale"])
    assert_equal(cli.wait(15), 0, f"exit code of `roster list --stale`: {cli.output()[-200:]!r}")
    require("leased" in cli.output(), "`roster list --stale` doesn't show the instance")
    for server in stopped:
        server.start()
    started_at = time.monotonic()
    recovery_s = cluster.wait_ready()
    still_listed = "leased" in [name[2] for name in list_all(survivor.node, select_services("minority"))[1]]
    expired = poll(
        "the lease expires after the quorum is restored",
        lambda: not list_all(survivor.node, select_services("minority"))[1],
        10,
    )
    require(expired, "the lease did not expire")
    ended_after_s = time.monotonic() - started_at
    require(
        ended_after_s <= 3.0 + 1.0 + recovery_s + 2.0,
        f"the lease expired {ended_after_s:.1f} s after the nodes were restarted",
    )
    renewal = renew_and_wait(survivor.node, [registration.instance.lease_id])
    assert_equal(renewal.results[0].outcome, pb.RenewResult.NOT_FOUND, "renewal of the expired lease")
    register(survivor.node, new_instance("minority", "after"), permanent=True)
    fixture.verify_watchers()
    lease_state = "survived the recovery" if still_listed else "expired during the recovery"
    return (
        f"errors after at most {slowest:.2f} s, stale age {age:.1f} s, "
        f"recovered after {recovery_s:.2f} s, lease {lease_state}"
    )


def check_isolated_node(harness, pick_node):
    """Isolates a node from its peers, and checks the results of its watches, renewals, reads and writes."""
    fixture = fault_cluster(harness)
    cluster = fixture.cluster
    isolated = pick_node(cluster)
    others = [server.node for server in cluster.others(isolated.name)]
    responses = register_many(isolated.node, [new_instance("isolated", f"{i}") for i in range(20)], ttl=5.0)
    renewer = LeaseRenewer([isolated.node, *others], [a.instance.lease_id for a in responses], 5.0, interval_s=0.5)
    renewer.start()
    poll("renewals succeed before the partition", lambda: len(renewer.acknowledged_at) >= 3, 10)
    with WatchStream(isolated.node, select_services("isolated"), snapshot=True) as stream:
        stream.next()
        isolated_at = time.monotonic()
        cluster.proxy.isolate(isolated.name, [server.name for server in cluster.others(isolated.name)])
        api_error = wait_for_watch_error(stream)
        ended_after_s = time.monotonic() - isolated_at
    require(is_unavailable(api_error, "NO_QUORUM", "NO_LEADER"), f"the watch ended with {api_error}")
    require(ended_after_s <= 12.0, f"the watch ended after {ended_after_s:.1f} s")
    require(len(renewer.failovers) + len(renewer.unconfirmed) > 0, "the keep-alive client received no error")
    require(renewer.unconfirmed, f"no renewal returned UNCONFIRMED; errors: {renewer.failovers[:2]}")
    sent, responded_at, node = renewer.unconfirmed[0]
    assert_equal(node, isolated.name, "the node that returned UNCONFIRMED")
    unconfirmed = responded_at - sent
    renewal = isolated.node.leases.Renew(pb.RenewRequest(lease_ids=[responses[0].instance.lease_id]))
    assert_equal(renewal.results[0].outcome, pb.RenewResult.UNCONFIRMED, "a renewal at the isolated node")
    require(renewal.header.stale, "an unconfirmed renewal isn't marked as stale")
    require(unconfirmed <= 1.25 + TIMING_SLACK_S, f"UNCONFIRMED took {unconfirmed:.2f} s, with a TTL of 5 s")
    started_at = time.monotonic()
    for call in (
        lambda s: s.node.registry.List(pb.ListRequest(selector=select_services("isolated")), timeout=10),
        lambda s: register(s.node, new_instance("isolated", "x"), timeout=10),
    ):
        response = call_in_parallel([isolated], call)[0]
        require(is_unavailable(response, "NO_QUORUM", "NO_LEADER"), f"an isolated node returned {str(response)[:200]}")
    require(
        time.monotonic() - started_at < 2 * (NO_QUORUM_TIMEOUT_S + TIMING_SLACK_S),
        "the isolated node was too slow to fail calls",
    )
    assert_equal(len(list_all(others[0], select_services("isolated"))[1]), 20, "instances listed by the others")
    cluster.proxy.heal()
    recovery_s = cluster.wait_ready()
    renewer.stop().assert_none_lost()
    assert_equal(
        len(list_all(isolated.node, select_services("isolated"))[1]),
        20,
        "instances listed by the isolated node after healing",
    )
    for response in responses:
        others[0].leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=response.instance.lease_id))
    fixture.verify_watchers()
    return (
        f"watch ended after {ended_after_s:.1f} s, UNCONFIRMED after {unconfirmed * 1000:.0f} ms, "
        f"20 leases renewed through other nodes, ready {recovery_s:.1f} s after healing"
    )


def wait_for_watch_error(stream) -> ApiError:
    """Returns the error that ends a watch, from a CANCELED message or the call status."""
    deadline = time.monotonic() + 14
    try:
        while True:
            message = stream.next(max(0.01, deadline - time.monotonic()))
            if message.kind == pb.WatchResponse.CANCELED:
                return parse_status(message.status)
    except grpc.RpcError as error:
        return parse_error(error)


@check("isolated-follower-reports-lost-quorum", expected_logs=NO_QUORUM_LOGS)
def isolated_follower_reports_lost_quorum(harness):
    """A follower that is isolated from its peers reports that it has lost the quorum."""
    return check_isolated_node(harness, lambda cluster: cluster.follower())


@check("isolated-leader-reports-lost-quorum", expected_logs=NO_QUORUM_LOGS)
def isolated_leader_reports_lost_quorum(harness):
    """The leader is isolated from its followers, which elect a new leader."""
    return check_isolated_node(harness, lambda cluster: cluster.leader())


@check("writes-survive-kill-of-all-nodes")
def writes_survive_kill_of_all_nodes(harness):
    """All nodes are killed under load and restarted. No acknowledged write is missing."""
    fixture = fault_cluster(harness)
    cluster = fixture.cluster
    writers = [BackgroundWriter(cluster.nodes[i % 3 :], "kill-all", f"p{i}", pause_s=0) for i in range(2)]
    writers.append(BackgroundWriter(cluster.nodes, "kill-all", "leased", ttl=60.0))
    for writer in writers:
        writer.start()
    poll("the initial writes are acknowledged", lambda: sum(len(w.acknowledged) for w in writers) >= 600, 30)
    for server in cluster:
        server.signal(9)
    for server in cluster:
        server.kill()
    for writer in writers:
        writer.stop()
    max_revision = max(writer.highest_revision for writer in writers)
    started_at = time.monotonic()
    for server in cluster:
        server.start()
    cluster.wait_ready()
    recovery_s = time.monotonic() - started_at
    revision, records = list_all(cluster.nodes[0])
    require(revision >= max_revision, f"revision went back from {max_revision} to {revision}")
    for writer in writers:
        writer.assert_none_missing(records)
    cluster.assert_same_lists()
    cluster.assert_same_state()
    fixture.verify_watchers()
    total = sum(len(writer.acknowledged) for writer in writers)
    return f"{total} acknowledged, 0 missing, revision {max_revision} -> {revision}, ready after {recovery_s:.1f} s"


@check("restarted-nodes-elect-leader-early")
def restarted_nodes_elect_leader_early(harness):
    """All nodes are killed and restarted with election timeouts of at least 50 s. The Hello RPC that a node
    sends on startup triggers an election, so a leader is elected long before the timeout."""
    cluster = harness.new_cluster("long-timeouts")
    timeouts = {"election_min": "50s", "election_max": "60s"}
    # A new cluster waits for `election_max` before it forms, so the first start has the default timeouts.
    for server in cluster:
        server.start()
    cluster.wait_ready()
    register(cluster.nodes[0], new_instance("restart", "kept"), permanent=True)
    for server in cluster:
        server.kill()
    for server in cluster:
        server.start(**timeouts)
    recovery_s = cluster.wait_ready(timeout_s=30)
    for node in cluster.nodes:
        assert_equal(
            list(list_all(node, select_services("restart"))[1]),
            [("default", "restart", "kept")],
            f"instances on {node.name}",
        )
    cluster.close()
    return f"leader elected after {recovery_s:.2f} s"


@check("leases-survive-pause-of-leader")
def leases_survive_pause_of_leader(harness):
    """The leader is paused for three TTLs. Leases renewed through other nodes survive, even after it resumes."""
    fixture = fault_cluster(harness)
    cluster = fixture.cluster
    leader = cluster.leader()
    others = [server.node for server in cluster.others(leader.name)]
    responses = register_many(others[0], [new_instance("paused-leader", f"{i}") for i in range(200)], ttl=3.0)
    renewer = LeaseRenewer(others, [response.instance.lease_id for response in responses], 3.0, interval_s=0.3)
    renewer.start()
    poll("the initial renewals are acknowledged", lambda: len(renewer.acknowledged_at) >= 3, 10)
    started_at = time.monotonic()
    leader.pause()
    poll("three TTLs pass", lambda: renewer.lost_leases or time.monotonic() > started_at + 9.0, 15)
    renewal_gap_ms = renewer.max_gap_ms()
    leader.resume()
    resumed_at = time.monotonic()
    poll("two more TTLs pass", lambda: renewer.lost_leases or time.monotonic() > resumed_at + 6.0, 15)
    renewer.stop().assert_none_lost()
    cluster.wait_ready()
    for server in cluster:
        assert_equal(
            len(list_all(server.node, select_services("paused-leader"))[1]), 200, f"instances listed by {server.name}"
        )
    for response in responses:
        others[0].leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=response.instance.lease_id))
    cluster.assert_same_state()
    fixture.verify_watchers()
    return f"200 leases (TTL 3 s) survived a 9 s pause, longest renewal gap {renewal_gap_ms:.0f} ms"


@check("slow-watchers-are-reset", timeout_s=240)
def slow_watchers_are_reset(harness):
    """Overflows the watch history. A watcher that resumes from an old position and a watcher that stopped reading must
    both be reset and end up with complete views."""
    fixture = fault_cluster(harness)
    cluster = fixture.cluster
    node = cluster.nodes[1]
    # Use large records, so that the stalled watcher's backlog can't fit in the connection's buffers.
    records = [new_instance("slow-watchers", f"{i:04}", metadata={"pad": "x" * 1000}) for i in range(1000)]
    batch_register(cluster.nodes[0], records)
    selector = select_services("slow-watchers")
    original = Watcher(node, selector, "resuming watcher")
    original.start()
    original.assert_matches_list(node)
    original.stop()
    stalled = WatchStream(node, selector, snapshot=True)
    stalled_view = Watcher(node, selector, "stalled watcher").view
    while stalled_view.revision is None:
        stalled_view.apply(stalled.next())
    started_at = time.monotonic()
    for iteration in range(90):
        for instance in records:
            instance.version = f"round-{iteration}"
        batch_register(cluster.nodes[iteration % 3], records)
    flood_s = time.monotonic() - started_at
    revision, expected = list_all(node, selector)

    resumed = Watcher(node, selector, "resuming watcher")
    resumed.view = original.view
    resumed.start()
    resumed.wait_for_revision(revision)
    assert_equal(resumed.view.resets, ["COMPACTED"], "resets of the resuming watcher")
    resumed.assert_matches_list(cluster.nodes[0])
    resumed.stop()

    messages = 0
    deadline = time.monotonic() + 60
    while stalled_view.revision < revision:
        stalled_view.apply(stalled.next(max(0.01, deadline - time.monotonic())))
        messages += 1
    stalled.call.cancel()
    require(stalled_view.records == expected, "the stalled watcher's view differs from the list")
    kinds = set(stalled_view.resets)
    require(kinds and kinds <= {"LAGGED", "COMPACTED"}, f"unexpected reset reasons for the stalled watcher: {kinds}")
    fixture.verify_watchers()
    for start in range(0, 1000, 200):
        calls = [
            node.registry.Deregister.future(pb.DeregisterRequest(key=instance.key), timeout=20)
            for instance in records[start : start + 200]
        ]
        for call in calls:
            call.result()
    return (
        f"91,000 changes of 1 kB in {flood_s:.1f} s; resuming watcher reset with COMPACTED; "
        f"stalled watcher reset with {'+'.join(sorted(kinds))} and caught up after {messages} messages"
    )


@check("watchers-survive-all-failures")
def watchers_survive_earlier_checks(harness):
    """The shared cluster's watchers saw no gaps or duplicates so far, and their views match a fresh list."""
    fixture = fault_cluster(harness)
    revision = fixture.verify_watchers()
    fixture.cluster.assert_same_lists()
    parts = []
    for watcher in fixture.watchers:
        watcher.raise_if_failed()
        view = watcher.view
        parts.append(
            f"{watcher.node.name} {view.step_count} steps, {watcher.stream_count} streams, resets {len(view.resets)}"
        )
        for _, api_error in watcher.stream_errors:
            known = api_error.code == "UNAVAILABLE" or api_error.code in ("CANCELLED", "INTERNAL", "UNKNOWN")
            require(known, f"a watch of {watcher.node.name} ended with {api_error}")
    for server in fixture.cluster:
        if "panicked at" in server.output():
            raise CheckFailed(f"{server.name} panicked")
    return f"at revision {revision}, {fixture.comparison_count} comparisons: " + "; ".join(parts)
