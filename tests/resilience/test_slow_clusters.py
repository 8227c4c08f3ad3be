"""With the default timings, a cluster works on slow disks and links, and says that they are slow."""

import socket
import time

import pytest

from operating import alarms, assert_unchanged, cli, instances, roles, slow_down_syncs, wait, write
from prove.client import batch_register, grant_lease, new_instance
from prove.logs import NO_QUORUM_LOGS

pytestmark = pytest.mark.expected_logs(
    NO_QUORUM_LOGS
    | {"waiting for a node to store": "its disk is slow", "cannot send snapshot": "the node behind a proxy is down"}
)

full = pytest.mark.full


def assert_keeps_leader(server):
    assert_unchanged(lambda: server.node.status().header.term, 8)


def test_slow_follower_is_reported_and_completes_the_quorum(new_cluster):
    cluster = new_cluster()
    leader = cluster.leader()
    fast, slow = cluster.others(leader.name)
    write(leader, "a", ttl=600)
    slow_down_syncs([slow], 700)
    wait("the disk is reported", lambda: ("DISK_SLOW", slow.name) in alarms(slow))
    leader.kill()
    write(fast, "b")
    assert instances(fast) == ["a", "b"]


def test_slow_follower_builds_up_no_backlog(new_cluster):
    cluster = new_cluster()
    leader = cluster.leader()
    fast, slow = cluster.others(leader.name)
    slow_down_syncs([slow], 1_500)
    for number in range(500):
        write(leader, str(number))
    syncs = slow.metric("roster_log_syncs_total")
    fast.kill()
    write(leader, "last")
    assert slow.metric("roster_log_syncs_total") - syncs < 15


def test_node_refuses_connections_while_it_opens_its_disk(new_cluster):
    server = new_cluster(size=1, flags={"join": None})["n1"]
    server.kill()
    slow_down_syncs([server], 600_000)
    logged = len(server.output())
    server.start()
    wait("the ports are bound", lambda: "starting" in server.output()[logged:])
    for address in (server.client_address, server.peer_address):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address.rsplit(":", 1)).close()


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize(("sync_ms", "limit_s"), [(700, 6), (1_500, 15)])
@pytest.mark.timed
def test_slow_disks_elect_and_keep_a_leader(new_cluster, size, sync_ms, limit_s):
    cluster = new_cluster(size=size)
    leader = cluster.leader()
    survivors = cluster.others(leader.name)
    slow_down_syncs(cluster, sync_ms)
    write(leader, "a", ttl=600)
    term = leader.node.status().header.term
    leader.kill()
    killed_at = time.monotonic()
    write(survivors[0], "b")
    elapsed = time.monotonic() - killed_at
    # The timeouts are random, so a vote may split. Each further election repeats two of the four syncs.
    split_votes = survivors[0].node.status().header.term - term - 1
    assert split_votes <= 2
    assert elapsed < limit_s * (1 + split_votes / 2)
    result = cli(survivors, "register web --id c --address 127.0.0.1 --permanent")
    assert result.returncode == 0, result.stderr
    assert_keeps_leader(survivors[0])


@pytest.mark.parametrize("size", [3, pytest.param(5, marks=full)])
def test_slow_links_are_reported_and_elect_a_leader(new_cluster, size):
    cluster = new_cluster(size=size, proxied=True)
    cluster.proxy.round_trip_s = 0.6
    leader = wait("a link is reported", lambda: [it for it in cluster if "LINK_SLOW" in dict(alarms(it))])[0]
    leader.kill()
    survivors = cluster.others(leader.name)
    write(survivors[0], "a")
    for server in survivors:
        assert wait(f"{server.name} serves a read", lambda it=server: instances(it)) == ["a"]


@full
@pytest.mark.parametrize("round_trip_s", [0.12, 0.32, 0.6])
def test_idle_cluster_keeps_its_leader_on_slow_links(new_cluster, round_trip_s):
    cluster = new_cluster(proxied=True)
    cluster.proxy.round_trip_s = round_trip_s
    assert_keeps_leader(cluster["n1"])
    write(cluster["n1"], "a")


@pytest.mark.parametrize("timings", [{}, {"heartbeat": "1s", "election_min": "3s", "election_max": "4500ms"}])
@pytest.mark.timed
def test_lease_ends_on_time_on_slow_disks(new_cluster, timings):
    cluster = new_cluster(timings)
    leader, ttl_s, sync_s = cluster.leader(), 10, 0.7
    sent_at = time.monotonic()
    write(leader, "a", ttl=ttl_s)
    slow_down_syncs(cluster, round(sync_s * 1_000))
    wait("the lease ends", lambda: instances(leader) == [])
    assert ttl_s <= time.monotonic() - sent_at <= ttl_s + 1 + 3 * sync_s


@full
@pytest.mark.parametrize("needs_snapshot", [False, True])
def test_connections_last_while_a_node_catches_up_at_2_mbit(new_cluster, needs_snapshot):
    flags = {"log_kept_entries": 100, "snapshot_after_bytes": 100} if needs_snapshot else {}
    cluster = new_cluster(flags, proxied=True)
    leader, behind = cluster.leader(), cluster.follower()
    behind.kill()
    lease = grant_lease(leader.node, 600).lease.lease_id
    for batch in range(800):
        records = [new_instance("web", f"{batch}-{n}", metadata={"padding": "x" * 3_000}) for n in range(2)]
        batch_register(leader.node, records, lease=lease)
    revision = leader.node.status().header.revision
    cluster.proxy.bytes_per_s[behind.name] = 250_000
    cluster.proxy.closed_connections.clear()
    behind.start()
    wait("the node has caught up", lambda: behind.node.status().header.revision >= revision)
    assert (leader.name, behind.name) not in cluster.proxy.closed_connections
    assert ("snapshot installed" in behind.output()) == needs_snapshot


@full
def test_lock_outlasts_its_ttl_on_slow_disks(new_cluster):
    cluster = new_cluster()
    write(cluster["n1"], "a", ttl=600)
    slow_down_syncs(cluster, 1_500)
    wait("the disks are reported", lambda: ("DISK_SLOW", "n1") in alarms(cluster["n1"]))
    result = cli(list(cluster), "lock job --ttl 15s -- sleep 25")
    assert result.returncode == 0, result.stderr


@full
def test_transfer_waits_for_the_election_on_slow_disks(new_cluster):
    cluster = new_cluster()
    slow_down_syncs(cluster, 1_400)
    write(cluster.leader(), "a", ttl=600)
    target = cluster.follower()
    assert cluster.cli("cluster", "transfer", target.name) == f"{target.name} is the leader"


@pytest.mark.parametrize(
    ("size", "milliseconds", "join"),
    [(3, 400, False), pytest.param(5, 700, True, marks=full), pytest.param(3, 1_500, False, marks=full)],
)
def test_cluster_forms_on_slow_disks(new_cluster, size, milliseconds, join):
    cluster = new_cluster(size=size, sync_ms=milliseconds, flags={} if join else {"join": None})
    assert roles(cluster["n1"]) == [(server.name, "VOTER") for server in cluster]
