"""Checks for lease expiry and graceful shutdown."""

from __future__ import annotations

import signal
import threading
import time

import grpc

from .checks import CheckFailed, assert_equal, check, poll, require
from .client import NodeClient, list_all, new_instance, parse_error, parse_status, register, select_services
from .failures import TIMING_SLACK_S, fault_cluster, watchers_survive_earlier_checks
from .load import BackgroundWriter, LeaseRenewer, register_many
from .stubs import pb
from .view import Watcher

MASS_EXPIRY_LEASES = 10_000
WATCH_COUNT = 100


@check("unrenewed-lease-ends-in-time")
def unrenewed_lease_ends_in_time(harness):
    """Unrenewed leases with a 5 s TTL expire after 5 to 6 s, as seen by both lists and watches."""
    cluster = harness.healthy_cluster()
    watchers = [Watcher(node, select_services("expiring")) for node in cluster.nodes]
    for watcher in watchers:
        watcher.start()
        poll("the watch has a snapshot", lambda w=watcher: w.view.revision is not None or w.failure, 10)
    earliest, latest = 99.0, 0.0
    sent_at, acknowledged_at = {}, {}
    for number in range(5):
        key = ("default", "expiring", f"e{number}")
        sent_at[key] = time.monotonic()
        register(cluster.nodes[number % 3], new_instance("expiring", f"e{number}"), ttl=5.0)
        acknowledged_at[key] = time.monotonic()
    delisted_at: dict = {}
    while len(delisted_at) < 5:
        requested_at = time.monotonic()
        present = list_all(cluster.nodes[0], select_services("expiring"))[1]
        responded_at = time.monotonic()
        for key in sent_at:
            if key not in present and key not in delisted_at:
                delisted_at[key] = responded_at
                shortest, longest = responded_at - sent_at[key], requested_at - acknowledged_at[key]
                require(shortest >= 5.0, f"{key[2]} was removed from the list after {shortest:.3f} s")
                require(longest <= 6.0, f"{key[2]} was removed from the list after {longest:.3f} s")
            elif key in present:
                age = requested_at - acknowledged_at[key]
                require(age <= 6.0, f"{key[2]} is still listed after {age:.3f} s")
        time.sleep(0.01)
    for watcher in watchers:
        poll("the watch shows all removals", lambda w=watcher: len(w.removed_at) == 5, 3)
        watcher.raise_if_failed()
        for key, timestamp in watcher.removed_at.items():
            earliest = min(earliest, timestamp - sent_at[key])
            latest = max(latest, timestamp - acknowledged_at[key])
        watcher.stop()
    require(earliest >= 5.0, f"a watch reported the expiry after {earliest:.3f} s")
    require(latest <= 6.0, f"a watch reported the expiry after {latest:.3f} s")
    list_delays = [delisted_at[key] - acknowledged_at[key] for key in sent_at]
    return f"list {min(list_delays):.2f}-{max(list_delays):.2f} s, watches on 3 nodes {earliest:.2f}-{latest:.2f} s"


@check("many-leases-end-together", timeout_s=180)
def many_leases_end_together(harness):
    """10,000 leases with the same deadline expire at once, while others are renewed and survive."""
    # Avoid the fault injection cluster: its proxy runs in this process, so busy watchers would slow down replication.
    cluster = harness.healthy_cluster()
    ttl = 20.0
    started_at = time.monotonic()
    responses = []
    for part in range(10):
        node = cluster.nodes[part % 3]
        responses += register_many(
            node, [new_instance("mass-expiry", f"{part}-{i}") for i in range(MASS_EXPIRY_LEASES // 10)], ttl=ttl
        )
    setup_s = time.monotonic() - started_at
    leases = [response.instance.lease_id for response in responses]
    require(setup_s < ttl - 2, f"{MASS_EXPIRY_LEASES} registrations took {setup_s:.1f} s: machine too slow")
    survivors = register_many(cluster.nodes[0], [new_instance("renewed", f"{i}") for i in range(200)], ttl=3.0)
    survivor_leases = [response.instance.lease_id for response in survivors]
    renewers = [
        LeaseRenewer(cluster.nodes[i:] + cluster.nodes[:i], survivor_leases[i::2], 3.0, interval_s=0.25)
        for i in range(2)
    ]
    for renewer in renewers:
        renewer.start()
    sent = time.monotonic()
    renewal = cluster.nodes[1].leases.Renew(pb.RenewRequest(lease_ids=leases), timeout=10)
    acknowledged = time.monotonic()
    outcomes = {result.outcome for result in renewal.results}
    assert_equal(outcomes, {pb.RenewResult.RENEWED}, f"outcomes of {MASS_EXPIRY_LEASES} renewals in one message")
    watchers = [Watcher(node, select_services("mass-expiry")) for node in cluster.nodes]
    for watcher in watchers:
        watcher.start()

    def all_removals_seen():
        for watcher in watchers:
            watcher.raise_if_failed()
        return all(len(watcher.removed_at) == MASS_EXPIRY_LEASES for watcher in watchers)

    def is_listed(node):
        return node.registry.List(
            pb.ListRequest(selector=select_services("mass-expiry"), page_size=1), timeout=5
        ).instances

    # Measure the last expiry with List calls. The watchers lag by about a second while they validate 30,000 removals.
    poll("no node lists the instances", lambda: not any(map(is_listed, cluster.nodes)), ttl + 20, interval_s=0.1)
    last = time.monotonic() - acknowledged
    poll(f"every watch shows {MASS_EXPIRY_LEASES} removals", all_removals_seen, 5, interval_s=0.1)
    slowest_renewal_ms = max(renewer.max_latency_ms for renewer in renewers)
    timestamps = sorted(timestamp for watcher in watchers for timestamp in watcher.removed_at.values())
    first, last_watched = timestamps[0] - sent, timestamps[-1] - acknowledged
    for watcher in watchers:
        watcher.stop()
    for renewer in renewers:
        renewer.stop().assert_none_lost()
    assert_equal(list_all(cluster.nodes[2], select_services("mass-expiry"))[1], {}, "remaining instances")
    assert_equal(len(list_all(cluster.nodes[2], select_services("renewed"))[1]), 200, "instances with renewed leases")
    require(first >= ttl, f"the first lease expired after {first:.2f} s (TTL {ttl:g} s)")
    # Roster guarantees expiry within TTL + 1 s, plus one second for every 20,000 leases that are due at once.
    limit = ttl + 1.0 + MASS_EXPIRY_LEASES / 20_000 + TIMING_SLACK_S
    require(last <= limit, f"the last lease expired after {last:.2f} s (TTL {ttl:g} s)")
    for response in survivors:
        cluster.nodes[0].leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=response.instance.lease_id))
    return (
        f"removed {first - ttl:.2f}-{last - ttl:.2f} s after their TTL (watches: {last_watched - ttl:.2f} s), "
        f"200 others kept, slowest renewal {slowest_renewal_ms:.0f} ms"
    )


@check("sigterm-ends-watches-and-transfers-leadership")
def sigterm_ends_watches_and_transfers_leadership(harness):
    """After SIGTERM, a leader with 100 open watches and several writers transfers its leadership, ends the watches with
    SHUTTING_DOWN, and exits with 0 within 10 s."""
    fixture = fault_cluster(harness)
    cluster = fixture.cluster
    leader = cluster.leader()
    watch_errors: list = []
    started: list = []

    # Spread the watches over four connections, because the server may limit streams per connection.
    clients = [NodeClient(leader.name, leader.client_address) for _ in range(4)]

    def watch(client):
        # Don't watch the writers' service. Otherwise, 100 busy threads would keep the writers waiting for the GIL.
        call = client.registry.Watch(pb.WatchRequest(selector=select_services("idle")))
        first = True
        try:
            for message in call:
                if first:
                    started.append(True)
                    first = False
                if message.kind == pb.WatchResponse.CANCELED:
                    watch_errors.append(parse_status(message.status))
                    return
            watch_errors.append(None)
        except grpc.RpcError as error:
            watch_errors.append(parse_error(error))

    threads = [threading.Thread(target=watch, args=(clients[i % 4],), daemon=True) for i in range(WATCH_COUNT)]
    for thread in threads:
        thread.start()
    poll(f"{WATCH_COUNT} watches start", lambda: len(started) == WATCH_COUNT, 30)
    writers = [BackgroundWriter([s.node for s in cluster.others(leader.name)], "sigterm", f"t{i}") for i in range(2)]
    writers.append(
        BackgroundWriter([leader.node, *(s.node for s in cluster.others(leader.name))], "sigterm", "at-leader")
    )
    for writer in writers:
        writer.start()
    poll("the initial writes are acknowledged", lambda: min(len(w.acknowledged) for w in writers) >= 20, 20)
    requested_at = time.monotonic()
    code, elapsed = leader.terminate()
    assert_equal(code, 0, "exit code")
    require(elapsed <= 10.0, f"the shutdown took {elapsed:.1f} s")
    successor = cluster.leader(among=[server.name for server in cluster.others(leader.name)])
    for writer in writers:
        poll("a write succeeds after the shutdown", lambda w=writer: w.acknowledged_at[-1] > requested_at + elapsed, 10)
        writer.stop()
    gap = max(
        (b - a) * 1000
        for writer in writers[:2]
        for a, b in zip(writer.acknowledged_at, writer.acknowledged_at[1:])
        if b > requested_at
    )
    for thread in threads:
        thread.join(5)
    for client in clients:
        client.close()
    assert_equal(len(watch_errors), WATCH_COUNT, "ended watches")
    unexpected = [
        end for end in watch_errors if end is None or (end.code, end.reason) != ("UNAVAILABLE", "SHUTTING_DOWN")
    ]
    require(
        not unexpected,
        f"{len(unexpected)} watches ended without SHUTTING_DOWN, first: {unexpected[0] if unexpected else ''}",
    )
    # Without a leadership transfer, writes would stall for an election timeout.
    require(gap < 1000, f"no write succeeded on the other nodes for {gap:.0f} ms")
    cluster.heal()
    records = list_all(cluster.nodes[0])[1]
    for writer in writers:
        writer.assert_none_missing(records)
    fixture.verify_watchers()
    return f"exit 0 after {elapsed:.2f} s, new leader {successor.name}, gap {gap:.0f} ms, {WATCH_COUNT} watches ended"


@check("rolling-restart-loses-nothing")
def rolling_restart_loses_nothing(harness):
    """All nodes are restarted in turn under load. They exit with 0, and no acknowledged write is missing."""
    fixture = fault_cluster(harness)
    cluster = fixture.cluster
    writers = [BackgroundWriter(cluster.nodes[i:] + cluster.nodes[:i], "rolling-restart", f"r{i}") for i in range(2)]
    for writer in writers:
        writer.start()
    slowest = 0.0
    for server in cluster:
        code, elapsed = server.terminate()
        assert_equal(code, 0, f"exit code of {server.name}")
        slowest = max(slowest, elapsed)
        server.start()
        cluster.wait_ready()
    for writer in writers:
        writer.stop()
    records = list_all(cluster.nodes[0])[1]
    for writer in writers:
        writer.assert_none_missing(records)
    cluster.assert_same_state()
    fixture.verify_watchers()
    gap = max(writer.max_gap_ms() for writer in writers)
    total = sum(len(writer.acknowledged) for writer in writers)
    return f"3 restarts, slowest stop {slowest:.2f} s, gap {gap:.0f} ms, {total} acknowledged, 0 missing"


@check("watchers-survive-all-faults")
def watchers_survive_all_faults(harness):
    """The shared cluster's watchers saw no gaps or duplicates during the earlier checks, and their views match a fresh
    list."""
    return watchers_survive_earlier_checks(harness)


@check("sigterm-stops-starting-node")
def sigterm_stops_starting_node(harness):
    """A node that is still waiting for its peers exits with 0 after SIGTERM."""
    cluster = harness.new_cluster("starting")
    server = cluster["n1"].start()

    def is_listening():
        if not server.alive:
            raise CheckFailed(f"the node exited: {server.output()[-300:]!r}")
        try:
            server.node.status(timeout=1)
        except grpc.RpcError as error:
            return bool(parse_error(error).reason)
        return True

    poll("the client port responds", is_listening, 15)
    server.signal(signal.SIGTERM)
    started_at = time.monotonic()
    code = server.wait(10)
    assert_equal(code, 0, "exit code")
    elapsed = time.monotonic() - started_at
    cluster.close()
    return f"exit 0 after {elapsed:.2f} s"
