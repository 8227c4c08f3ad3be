"""Disks from before the cluster grew can be a quorum of the former voters. They never stop the intact majority."""

import pytest

from operating import (
    TIMEOUT_S,
    assert_unchanged,
    cli,
    instances,
    readiness,
    wait,
    wait_for_alarm,
    write,
)
from prove.alarms import QUARANTINE_LOGS
from prove.images import roll_back, take_image
from prove.logs import NO_QUORUM_LOGS, REMOVAL_LOGS
from prove.ports import free_port

pytestmark = pytest.mark.expected_logs(
    NO_QUORUM_LOGS | QUARANTINE_LOGS | dict.fromkeys(["MEMBER_QUARANTINED", "LOG_DIVERGED"], "disks are rolled back")
)

full = pytest.mark.full
# Longer than two check-ins, after which a member that is reported as removed would have exited.
CHECK_INS_S = 3
KEPT_ENTRIES = 100


def grow(cluster, size, rolled_back):
    """Grows the cluster, and kills it. Returns the nodes with a disk from before the growth, and the others."""
    old = list(cluster)[:rolled_back]
    write(old[0], "before")
    for server in old:
        wait(f"{server.name} has the write", lambda it=server: instances(it) == ["before"])
        take_image(server)
    added = [cluster.join(cluster.add(f"n{number}")) for number in range(len(cluster.servers) + 1, size + 1)]
    cluster.cli("cluster", "promote", *(server.name for server in added))
    intact = list(cluster)[rolled_back:]
    write(intact[0], "acknowledged")
    expect_instances(intact, "acknowledged", "before")
    for server in intact:
        server.kill()
    roll_back(*old)
    return old, intact


def expect_instances(servers, *ids):
    for server in servers:
        assert wait(f"{server.name} lists", lambda it=server: instances(it)) == list(ids)


def expect_service(servers):
    write(servers[0], "after")
    expect_instances(servers, "acknowledged", "after", "before")


def run_alone(servers, writes):
    """Lets the terms and indexes of the nodes pass those of the others."""
    for start in range(3):
        for server in servers:
            server.kill()
            server.start()
        for number in range(writes):
            write(servers[0], f"alone-{start}-{number}")


def move_client_port(servers):
    """Starts the nodes, the first with a new address, and waits until their configuration has it."""
    moved = servers[0]
    moved.client_port = free_port()
    for server in servers:
        server.start()
    write(moved, "moved")
    wait("the address is stored", lambda: moved.client_address in cli([moved], "cluster members").stdout)


def expect_rescue(cluster, server, backup):
    wait_for_alarm(server, "LOG_DIVERGED", server)
    wait("the quarantine is stored", (server.data_dir / "quarantine").exists)
    assert server.terminate()[0] == 0
    cluster.cli("snapshot", "save", backup, "--data-dir", server.data_dir)
    assert "alone-0-0" in cluster.cli("snapshot", "inspect", "--list", backup)


def test_former_sole_voter_stops_when_all_start_together(new_cluster):
    cluster = new_cluster(size=1)
    (first,), intact = grow(cluster, 3, rolled_back=1)
    for server in cluster:
        server.start()
    expect_service(intact)
    wait_for_alarm(first, "LOG_DIVERGED", first)
    assert readiness(first) == 503
    status = cluster.cli("cluster", "status")
    assert "of 3 voters" in status
    assert "only copy" in status


@full
@pytest.mark.parametrize("writes", [1, 30])
def test_former_sole_voter_keeps_what_it_has_accepted_alone(new_cluster, tmp_path, writes):
    cluster = new_cluster(size=1)
    (first,), intact = grow(cluster, 3, rolled_back=1)
    run_alone([first], writes)
    # One intact node is enough to stop it.
    intact[0].start()
    wait_for_alarm(first, "LOG_DIVERGED", first)
    assert "healthy" not in cli([first], "cluster status").stdout
    intact[1].start()
    expect_service(intact)
    expect_rescue(cluster, first, tmp_path / "rescued")


@full
def test_snapshot_does_not_replace_the_writes_of_a_former_sole_voter(new_cluster, tmp_path):
    cluster = new_cluster(size=1)
    (first,), intact = grow(cluster, 3, rolled_back=1)
    run_alone([first], 1)
    first.kill()
    for server in intact:
        server.flags.update(log_kept_entries=KEPT_ENTRIES, snapshot_after_bytes=4096)
        server.start()
    # Their term passes the first node's, so that its log ids look like earlier ones of the same log.
    for _ in range(4):
        expect_service(intact)
        cluster.cli("cluster", "transfer")
    for _ in range(3 * KEPT_ENTRIES):
        write(intact[0], "after")
    first.start()
    expect_rescue(cluster, first, tmp_path / "rescued")
    expect_service(intact)


@full
def test_former_quorum_neither_blocks_nor_quarantines_the_majority(new_cluster, tmp_path):
    cluster = new_cluster()
    old, intact = grow(cluster, 5, rolled_back=2)
    run_alone(old, 10)
    # The former voters count this node as one of them, and their leader has the later term.
    intact[0].start()
    wait("the node refuses their leader", lambda: "lacks a committed change of the voters" in intact[0].output())
    for server in intact[1:]:
        server.start()
    expect_service(intact)
    for server in old:
        expect_rescue(cluster, server, tmp_path / server.name)
    expect_service(intact)


@full
@pytest.mark.parametrize("change", ["address", "join"])
def test_former_sole_voter_with_a_later_configuration_removes_no_node(new_cluster, change):
    cluster = new_cluster(size=1)
    (first,), intact = grow(cluster, 3, rolled_back=1)
    run_alone([first], 10)
    # Its configuration becomes later than the one that the others have joined, and doesn't list them.
    if change == "join":
        cluster.join(cluster.add("n4")).kill()
    else:
        first.kill()
        move_client_port([first])
    intact[0].start()
    wait_for_alarm(first, "LOG_DIVERGED", first)
    assert_unchanged(lambda: intact[0].alive, CHECK_INS_S)
    intact[1].start()
    expect_service(intact)


@full
@pytest.mark.expected_logs(REMOVAL_LOGS)
def test_quorum_of_removed_nodes_exits(new_cluster):
    cluster = new_cluster()
    first, *removed = cluster
    write(first, "before")
    for server in removed:
        take_image(server)
    added = [cluster.join(cluster.add(name)) for name in ("n4", "n5")]
    cluster.cli("cluster", "promote", *(server.name for server in added))
    for server in removed:
        cluster.cli("cluster", "remove", server.name)
        server.wait(TIMEOUT_S)
    roll_back(*removed)
    for server in removed:
        server.start()
    for server in removed:
        server.wait(TIMEOUT_S)
        assert (server.data_dir / "removed").exists()
    write(first, "after")
    expect_instances([first, *added], "after", "before")


@full
@pytest.mark.expected_logs(REMOVAL_LOGS)
def test_removed_nodes_with_a_later_configuration_quarantine_no_sole_voter(new_cluster):
    cluster = new_cluster()
    first, *removed = cluster
    write(first, "before")
    for server in removed:
        take_image(server)
    write(first, "acknowledged")
    for server in removed:
        cluster.cli("cluster", "remove", server.name)
        server.wait(TIMEOUT_S)
    first.kill()
    roll_back(*removed)
    move_client_port(removed)
    first.start()
    expect_service([first])
    assert_unchanged(lambda: instances(first), CHECK_INS_S)
