"""Nodes that are killed, paused and isolated, while one watcher per node checks everything that it receives.

All checks here use the same cluster. Each one heals it first.
"""

from __future__ import annotations

import time

import grpc

from .checks import check, equal, poll, require
from .client import (
    Refusal,
    WatchStream,
    batch,
    duration,
    key,
    list_all,
    record,
    refusal_of,
    refusal_of_status,
    register,
    select,
    stale,
)
from .cluster import call_all, is_unavailable
from .load import LeaseRenewer, Registrar, register_many
from .stubs import pb
from .view import Watcher

# The longest acceptable write outage after a leader failure. About 650 ms is typical on an idle machine.
MAX_GAP_MS = 3000
NO_QUORUM_TIMEOUT_S = 5.0
# Slack added to time limits to allow for a busy machine.
SLACK_S = 0.5


class WatchedCluster:
    """The cluster used for fault injection, with a watcher on each node."""

    def __init__(self, world):
        self.cluster = world.cluster("trouble", proxied=True).start()
        self.watchers = [Watcher(node) for node in self.cluster.nodes]
        for watcher in self.watchers:
            watcher.start()
        self.compared = 0

    def verify_watchers(self) -> int:
        """Verifies that every watcher's view equals a list from another node at the same revision."""
        nodes = self.cluster.nodes
        for index, watcher in enumerate(self.watchers):
            revision = watcher.assert_matches_list(nodes[(index + 1) % len(nodes)])
            self.compared += 1
        return revision

    def close(self) -> None:
        """Stops the watchers and the cluster."""
        for watcher in self.watchers:
            watcher.stop()
        self.cluster.close()


def fault_cluster(world) -> WatchedCluster:
    """Heals and returns the cluster shared by the fault injection checks."""
    shared = world.shared("trouble", lambda: WatchedCluster(world))
    shared.cluster.heal()
    return shared


@check("writes-survive-kill-of-leader")
def writes_survive_kill_of_leader(world):
    """The leader is killed while four clients register instances. No acknowledged write is missing."""
    shared = fault_cluster(world)
    cluster = shared.cluster
    leader = cluster.leader()
    writers = [Registrar(cluster.nodes[i % 3 :] + cluster.nodes[: i % 3], "k1", f"w{i}") for i in range(4)]
    for writer in writers:
        writer.start()
    poll("writes continue", lambda: min(len(w.acknowledged) for w in writers) >= 50, 20)
    killed_at = time.monotonic()
    leader.kill()
    survivors = [server.name for server in cluster.others(leader.name)]
    for writer in writers:
        poll("a write after the kill", lambda w=writer: w.acknowledged_at[-1] > killed_at + 1.0, 20)
    recovered_at = min(timestamp for w in writers for timestamp in w.acknowledged_at if timestamp > killed_at + 0.02)
    for writer in writers:
        writer.stop()
    gap = write_gap_ms(writers)
    records = list_all(cluster[survivors[0]].node)[1]
    for writer in writers:
        writer.assert_none_missing(records)
    leader.start()
    cluster.wait_ready()
    equal(list_all(leader.node)[1], records, "the list of the restarted node")
    cluster.assert_same_state()
    shared.verify_watchers()
    total = sum(len(w.acknowledged) for w in writers)
    require(gap < MAX_GAP_MS, f"no write for {gap:.0f} ms")
    return f"gap {gap:.0f} ms (first after {(recovered_at - killed_at) * 1000:.0f} ms), {total} acknowledged, 0 missing"


def write_gap_ms(writers) -> float:
    """Returns the longest period in which no writer received an acknowledgement, in milliseconds."""
    timestamps = sorted(timestamp for writer in writers for timestamp in writer.acknowledged_at)
    return max((b - a) * 1000 for a, b in zip(timestamps, timestamps[1:]))


@check("leases-survive-kill-of-leader")
def leases_survive_kill_of_leader(world):
    """The leader is killed while leases with a TTL of 4 s are renewed through all nodes. No lease is lost."""
    shared = fault_cluster(world)
    cluster = shared.cluster
    leader = cluster.leader()
    responses = register_many(cluster.nodes[0], [record("k2", f"{i}") for i in range(300)], ttl=4.0)
    leases = [response.instance.lease_id for response in responses]
    order = [leader.node] + [server.node for server in cluster.others(leader.name)]
    renewers = [
        LeaseRenewer(order[i:] + order[:i], leases[i * 100 : (i + 1) * 100], 4.0, every_s=0.1) for i in range(3)
    ]
    for renewer in renewers:
        renewer.start()
    poll("renewals continue", lambda: min(len(k.acknowledged_at) for k in renewers) >= 5, 10)
    leader.kill()
    killed_at = time.monotonic()
    for renewer in renewers:
        poll("a renewal after the kill", lambda k=renewer: k.acknowledged_at[-1] > killed_at + 5.0, 20)
    for renewer in renewers:
        renewer.stop()
        renewer.assert_none_lost()
    survivor = cluster.others(leader.name)[0].node
    equal(len(list_all(survivor, select("k2"))[1]), 300, "instances listed")
    gap = max(renewer.gap_ms() for renewer in renewers)
    for lease in leases:
        survivor.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease))
    leader.start()
    cluster.wait_ready()
    shared.verify_watchers()
    require(gap < MAX_GAP_MS, f"no renewal for {gap:.0f} ms")
    gaps = "/".join(f"{renewer.gap_ms():.0f}" for renewer in renewers)
    return f"gaps {gaps} ms (the first is the leader's client), 300 leases, 0 lost"


@check("minority-returns-errors-and-ends-no-lease", limit_s=150)
def minority_returns_errors_and_ends_no_lease(world):
    """Two of three nodes are killed. The remaining one returns errors within 5 s, serves stale reads with their age,
    and expires no leases. When the others are restarted, the cluster recovers."""
    shared = fault_cluster(world)
    cluster = shared.cluster
    leader = cluster.leader()
    survivor = leader  # the harder case, because it still believes it is the leader
    registration = register(survivor.node, record("k3", "leased"), ttl=3.0)
    registered_at = time.monotonic()
    stopped = cluster.others(leader.name)
    for server in stopped:
        server.kill()
    calls = {
        # This write may still take effect if it was proposed before the loss was detected, so it has its own service.
        "register": lambda: register(survivor.node, record("k3-late", "x"), timeout=10),
        "list": lambda: survivor.node.registry.List(pb.ListRequest(selector=select("k3")), timeout=10),
        "get": lambda: survivor.node.registry.Get(pb.GetRequest(key=key("k3", "leased")), timeout=10),
        "grant": lambda: survivor.node.leases.GrantLease(pb.GrantLeaseRequest(ttl=duration(5)), timeout=10),
    }

    def timed_error(call_name: str) -> tuple:
        started_at = time.monotonic()
        try:
            response = calls[call_name]()
        except grpc.RpcError as error:
            response = refusal_of(error)
        return response, time.monotonic() - started_at

    slowest = 0.0
    for call_name, (response, elapsed) in zip(calls, call_all(calls, timed_error)):
        slowest = max(slowest, elapsed)
        require(
            is_unavailable(response, "NO_QUORUM", "NO_LEADER"), f"{call_name} without a quorum: {str(response)[:200]}"
        )
        require(elapsed < NO_QUORUM_TIMEOUT_S + SLACK_S, f"{call_name} took {elapsed:.1f} s to fail")

    def still_leased():
        response = survivor.node.registry.List(pb.ListRequest(selector=select("k3"), read=stale()))
        require(response.header.stale, "a stale response isn't marked as stale")
        present = [i.key.id for i in response.instances]
        require("leased" in present, "a lease ended without a quorum")
        return response if time.monotonic() > registered_at + 9.0 else None  # three TTLs

    response = poll("three TTLs pass", still_leased, 20)
    age = response.header.age.ToMilliseconds() / 1000
    require(response.header.HasField("age") and age > 5.0, f"age {age:.1f} s after about 9 s without a quorum")
    status = survivor.node.status()
    require(not status.lease_clock_running, "the status shows a running lease clock")
    cli = world.process("stale-list")
    cli.spawn([world.binary, "--endpoints", survivor.client_address, "list", "k3", "--stale"])
    equal(cli.wait(15), 0, f"exit code of `roster list --stale`: {cli.output()[-200:]!r}")
    require("leased" in cli.output(), "`roster list --stale` doesn't show the instance")
    for server in stopped:
        server.start()
    started_at = time.monotonic()
    recovery_s = cluster.wait_ready()
    still_listed = "leased" in [name[2] for name in list_all(survivor.node, select("k3"))[1]]
    expired = poll("the lease ends once there is a quorum", lambda: not list_all(survivor.node, select("k3"))[1], 10)
    require(expired, "the lease did not end")
    ended_after_s = time.monotonic() - started_at
    require(
        ended_after_s <= 3.0 + 1.0 + recovery_s + 2.0,
        f"the lease ended {ended_after_s:.1f} s after the nodes were restarted",
    )
    renewal = survivor.node.leases.Renew(pb.RenewRequest(lease_ids=[registration.instance.lease_id]))
    equal(renewal.results[0].outcome, pb.RenewResult.NOT_FOUND, "renewal of the ended lease")
    register(survivor.node, record("k3", "after"), permanent=True)
    shared.verify_watchers()
    lease_state = "still there" if still_listed else "ended during the recovery"
    return (
        f"errors after at most {slowest:.2f} s, stale age {age:.1f} s, "
        f"recovered after {recovery_s:.2f} s, lease {lease_state}"
    )


def isolate(world, pick_node):
    """Isolates a node from its peers, and checks the results of its watches, renewals, reads and writes."""
    shared = fault_cluster(world)
    cluster = shared.cluster
    isolated = pick_node(cluster)
    others = [server.node for server in cluster.others(isolated.name)]
    responses = register_many(isolated.node, [record("k4", f"{i}") for i in range(20)], ttl=5.0)
    renewer = LeaseRenewer([isolated.node, *others], [a.instance.lease_id for a in responses], 5.0, every_s=0.5)
    renewer.start()
    poll("renewals through the node", lambda: len(renewer.acknowledged_at) >= 3, 10)
    with WatchStream(isolated.node, select("k4"), snapshot=True) as stream:
        stream.next()
        isolated_at = time.monotonic()
        cluster.links.isolate(isolated.name, [server.name for server in cluster.others(isolated.name)])
        refusal = end_of_watch(stream)
        ended_after_s = time.monotonic() - isolated_at
    require(is_unavailable(refusal, "NO_QUORUM", "NO_LEADER"), f"the watch ended with {refusal}")
    require(ended_after_s <= 12.0, f"the watch ended after {ended_after_s:.1f} s")
    require(len(renewer.failovers) + len(renewer.unconfirmed) > 0, "the keep-alive client received no error")
    require(renewer.unconfirmed, f"no UNCONFIRMED; instead {renewer.failovers[:2]}")
    sent, responded_at, node = renewer.unconfirmed[0]
    equal(node, isolated.name, "the node that returned UNCONFIRMED")
    unconfirmed = responded_at - sent
    renewal = isolated.node.leases.Renew(pb.RenewRequest(lease_ids=[responses[0].instance.lease_id]))
    equal(renewal.results[0].outcome, pb.RenewResult.UNCONFIRMED, "a renewal at the isolated node")
    require(renewal.header.stale, "an unconfirmed renewal isn't marked as stale")
    require(unconfirmed <= 1.25 + SLACK_S, f"UNCONFIRMED took {unconfirmed:.2f} s, with a TTL of 5 s")
    started_at = time.monotonic()
    for call in (
        lambda s: s.node.registry.List(pb.ListRequest(selector=select("k4")), timeout=10),
        lambda s: register(s.node, record("k4", "x"), timeout=10),
    ):
        response = call_all([isolated], call)[0]
        require(is_unavailable(response, "NO_QUORUM", "NO_LEADER"), f"an isolated node returned {str(response)[:200]}")
    require(
        time.monotonic() - started_at < 2 * (NO_QUORUM_TIMEOUT_S + SLACK_S),
        "the isolated node was too slow to fail calls",
    )
    equal(len(list_all(others[0], select("k4"))[1]), 20, "instances listed by the others")
    cluster.links.heal()
    recovery_s = cluster.wait_ready()
    renewer.stop().assert_none_lost()
    equal(len(list_all(isolated.node, select("k4"))[1]), 20, "instances listed by the isolated node after healing")
    for response in responses:
        others[0].leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=response.instance.lease_id))
    shared.verify_watchers()
    return (
        f"watch ended after {ended_after_s:.1f} s, UNCONFIRMED after {unconfirmed * 1000:.0f} ms, "
        f"20 leases renewed at other nodes, ready {recovery_s:.1f} s after healing"
    )


def end_of_watch(stream) -> Refusal:
    """Returns the error that ends a watch, from a CANCELED message or the call status."""
    deadline = time.monotonic() + 14
    try:
        while True:
            message = stream.next(max(0.01, deadline - time.monotonic()))
            if message.kind == pb.WatchResponse.CANCELED:
                return refusal_of_status(message.status)
    except grpc.RpcError as error:
        return refusal_of(error)


@check("isolated-follower-reports-lost-quorum")
def isolated_follower_reports_lost_quorum(world):
    """A follower is isolated from its peers."""
    return isolate(world, lambda cluster: cluster.follower())


@check("isolated-leader-reports-lost-quorum")
def isolated_leader_reports_lost_quorum(world):
    """The leader is isolated from its followers, which elect a new leader."""
    return isolate(world, lambda cluster: cluster.leader())


@check("writes-survive-kill-of-all-nodes")
def writes_survive_kill_of_all_nodes(world):
    """All nodes are killed under load and restarted. No acknowledged write is missing."""
    shared = fault_cluster(world)
    cluster = shared.cluster
    writers = [Registrar(cluster.nodes[i % 3 :], "k5", f"p{i}", pause_s=0) for i in range(2)]
    writers.append(Registrar(cluster.nodes, "k5", "leased", ttl=60.0))
    for writer in writers:
        writer.start()
    poll("load", lambda: sum(len(w.acknowledged) for w in writers) >= 600, 30)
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
    shared.verify_watchers()
    total = sum(len(writer.acknowledged) for writer in writers)
    return f"{total} acknowledged, 0 missing, revision {max_revision} -> {revision}, ready after {recovery_s:.1f} s"


@check("restarted-nodes-elect-leader-early")
def restarted_nodes_elect_leader_early(world):
    """All nodes are killed and restarted with election timeouts of at least 50 s. Their startup Hello triggers an
    election, so they have a leader long before the timeout."""
    cluster = world.cluster("long-timeouts")
    timeouts = {"election_min": "50s", "election_max": "60s"}
    for server in cluster:
        server.start(**timeouts)
    cluster.wait_ready()
    register(cluster.nodes[0], record("k11", "kept"), permanent=True)
    for server in cluster:
        server.kill()
    for server in cluster:
        server.start(**timeouts)
    recovery_s = cluster.wait_ready(within_s=30)
    for node in cluster.nodes:
        equal(list(list_all(node, select("k11"))[1]), [("default", "k11", "kept")], f"instances on {node.name}")
    cluster.close()
    return f"a leader after {recovery_s:.2f} s"


@check("leases-survive-pause-of-leader")
def leases_survive_pause_of_leader(world):
    """The leader is paused for three TTLs. Leases renewed through other nodes survive, even after it resumes."""
    shared = fault_cluster(world)
    cluster = shared.cluster
    leader = cluster.leader()
    others = [server.node for server in cluster.others(leader.name)]
    responses = register_many(others[0], [record("k6", f"{i}") for i in range(200)], ttl=3.0)
    renewer = LeaseRenewer(others, [response.instance.lease_id for response in responses], 3.0, every_s=0.3)
    renewer.start()
    poll("renewals", lambda: len(renewer.acknowledged_at) >= 3, 10)
    started_at = time.monotonic()
    leader.pause()
    poll("three TTLs pass", lambda: renewer.lost or time.monotonic() > started_at + 9.0, 15)
    renewal_gap_ms = renewer.gap_ms()
    leader.resume()
    resumed_at = time.monotonic()
    poll("two more TTLs pass", lambda: renewer.lost or time.monotonic() > resumed_at + 6.0, 15)
    renewer.stop().assert_none_lost()
    cluster.wait_ready()
    for server in cluster:
        equal(len(list_all(server.node, select("k6"))[1]), 200, f"instances listed by {server.name}")
    for response in responses:
        others[0].leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=response.instance.lease_id))
    cluster.assert_same_state()
    shared.verify_watchers()
    return f"200 leases (TTL 3 s) survived a 9 s pause, longest renewal gap {renewal_gap_ms:.0f} ms"


@check("slow-watchers-are-reset", limit_s=240)
def slow_watchers_are_reset(world):
    """Overflows the watch history. A watcher that resumes from an old position and a watcher that stopped reading must
    both be reset and end up with complete views."""
    shared = fault_cluster(world)
    cluster = shared.cluster
    node = cluster.nodes[1]
    # Use large records, so that the stalled watcher's backlog can't fit in the connection's buffers.
    records = [record("k7", f"{i:04}", metadata={"pad": "x" * 1000}) for i in range(1000)]
    batch(cluster.nodes[0], records)
    selector = select("k7")
    original = Watcher(node, selector, "the watcher that resumes")
    original.start()
    original.assert_matches_list(node)
    original.stop()
    stalled = WatchStream(node, selector, snapshot=True)
    stalled_view = Watcher(node, selector, "the watcher that stopped reading").view
    while stalled_view.revision is None:
        stalled_view.apply(stalled.next())
    started_at = time.monotonic()
    for iteration in range(90):
        for instance in records:
            instance.version = f"turn-{iteration}"
        batch(cluster.nodes[iteration % 3], records)
    flood_s = time.monotonic() - started_at
    revision, expected = list_all(node, selector)

    resumed = Watcher(node, selector, "the watcher that resumes")
    resumed.view = original.view
    resumed.start()
    resumed.wait_revision(revision)
    equal(resumed.view.resets, ["COMPACTED"], "resets of the watcher that resumed")
    resumed.assert_matches_list(cluster.nodes[0])
    resumed.stop()

    messages = 0
    deadline = time.monotonic() + 60
    while stalled_view.revision < revision:
        stalled_view.apply(stalled.next(max(0.01, deadline - time.monotonic())))
        messages += 1
    stalled.call.cancel()
    require(stalled_view.records == expected, "the view of the watcher that stopped reading differs from the list")
    kinds = set(stalled_view.resets)
    require(kinds and kinds <= {"LAGGED", "COMPACTED"}, f"resets of the watcher that stopped reading: {kinds}")
    shared.verify_watchers()
    for start in range(0, 1000, 200):
        calls = [
            node.registry.Deregister.future(pb.DeregisterRequest(key=instance.key), timeout=20)
            for instance in records[start : start + 200]
        ]
        for call in calls:
            call.result()
    return (
        f"91,000 changes of 1 kB in {flood_s:.1f} s; resumed: COMPACTED, then complete; "
        f"stopped: {'+'.join(sorted(kinds))} after {messages} messages, then complete"
    )
