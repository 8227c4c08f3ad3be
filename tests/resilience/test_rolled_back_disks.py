"""A disk that returns from a snapshot loses no acknowledged write while the others can tell, and never makes nodes
serve different histories."""

import grpc
import pytest

from operating import (
    alarms,
    assert_unchanged,
    cli,
    instances,
    members,
    readiness,
    roles,
    slow_down_syncs,
    wait,
    wait_for_alarm,
    wait_until_voter,
    write,
)
from prove.alarms import QUARANTINE_LOGS
from prove.client import parse_error, select_services, stale_read
from prove.images import roll_back, take_image
from prove.logs import NO_QUORUM_LOGS, REMOVAL_LOGS
from prove.stubs import pb

pytestmark = pytest.mark.expected_logs(
    NO_QUORUM_LOGS
    | QUARANTINE_LOGS
    | REMOVAL_LOGS
    | dict.fromkeys(
        ["MEMBER_QUARANTINED", "LOG_DIVERGED", "quarantined data set aside", "automatic membership change failed"],
        "disks are rolled back",
    )
)

full = pytest.mark.full
NO_JOIN = {"join": None}
# Longer than the check of a node that has just started, and an election.
ELECTION_S = 3


def stale_list(server):
    """Returns the ids that a node serves without a quorum, or the message of its error."""
    try:
        page = server.node.registry.List(pb.ListRequest(selector=select_services("web"), read=stale_read()))
    except grpc.RpcError as error:
        return f"{parse_error(error).reason}: {error.details()}"
    return [instance.key.id for instance in page.instances]


def assert_no_leader(*servers):
    for server in servers:
        wait(f"{server.name} responds", lambda it=server: it.node.status())
    assert_unchanged(lambda: [server.node.status().leader for server in servers], ELECTION_S)
    assert not any(server.node.status().leader for server in servers)


def lose_write(cluster, count=1, spare=None):
    """Stores writes on the leader and one follower alone, and rolls that follower back. Returns the leader, the
    follower that was away, and the one that was rolled back. Both followers are stopped."""
    leader = cluster.leader()
    away, reverted = (server for server in cluster.others(leader.name) if server is not spare)
    write(leader, "before")
    for server in cluster:
        wait(f"{server.name} has the write", lambda it=server: instances(it) == ["before"])
    take_image(reverted)
    away.kill()
    for _ in range(count):
        write(leader, "acknowledged")
    roll_back(reverted)
    return leader, away, reverted


def test_rolled_back_node_elects_nobody_even_after_a_restart(new_cluster):
    cluster = new_cluster(NO_JOIN)
    leader, away, reverted = lose_write(cluster)
    reverted.start()
    for server in (reverted, leader):
        wait_for_alarm(server, "MEMBER_QUARANTINED", reverted)
    assert stale_list(reverted).startswith("NOT_READY: this node is quarantined")
    assert readiness(reverted) == 503

    wait("the quarantine is stored", (reverted.data_dir / "quarantine").exists)
    leader.kill()
    reverted.kill()
    assert_no_leader(reverted.start(), away.start())
    assert alarms(reverted) == {("MEMBER_QUARANTINED", reverted.name)}

    leader.start()
    write(away, "after")
    assert instances(away) == instances(leader) == ["acknowledged", "after", "before"]
    assert "2 of 3 voters are available" in cluster.cli("cluster", "status")
    wait("the leader's list is shown", lambda: "quarantined" in cli([reverted, away], "cluster members").stdout)


@full
def test_node_with_join_repairs_itself_once_there_is_a_quorum(new_cluster):
    cluster = new_cluster()
    leader, away, reverted = lose_write(cluster)
    old_members = members(leader)
    reverted.start()
    wait_for_alarm(reverted, "MEMBER_QUARANTINED", reverted)
    assert_unchanged(lambda: (reverted.data_dir / "quarantine").exists(), ELECTION_S)

    away.start()
    wait_until_voter(reverted)
    assert roles(reverted) == [("n1", "VOTER"), ("n2", "VOTER"), ("n3", "VOTER")]
    assert members(reverted) != old_members
    leader.kill()
    write(reverted, "after")
    assert instances(reverted) == ["acknowledged", "after", "before"]
    kept = cli([away], f"snapshot inspect --list {reverted.data_dir / 'old-data-1'}")
    assert "before" in kept.stdout, kept.stderr


@full
def test_follower_that_has_the_write_prevents_an_election_without_it(new_cluster):
    cluster = new_cluster(NO_JOIN, size=5)
    leader = cluster.leader()
    witness, reverted, *away = cluster.others(leader.name)
    take_image(reverted)
    for server in away:
        server.kill()
    write(leader, "acknowledged")
    wait("the follower has the write", lambda: stale_list(witness) == ["acknowledged"])
    leader.kill()
    roll_back(reverted)
    # The other three are a quorum, and the follower can't store a vote for itself before they have elected one of them.
    slow_down_syncs([witness], 1500)
    for server in (reverted, *away):
        server.start()
    write(reverted, "after")
    for server in (witness, reverted, *away):
        assert wait(f"{server.name} lists", lambda it=server: instances(it)) == ["acknowledged", "after"]


@pytest.mark.parametrize(("lost", "added"), [(20, 1), pytest.param(1, 40, marks=full)])
def test_contradicted_node_serves_nothing_and_keeps_its_writes(new_cluster, tmp_path, lost, added):
    cluster = new_cluster(proxied=True)
    leader, away, reverted = lose_write(cluster, lost)
    cluster.proxy.isolate(leader.name, [away.name, reverted.name])
    for server in (away, reverted):
        server.start()
    for _ in range(added):
        write(away, "after")
    request = pb.WatchRequest(selector=select_services("web"), max_age={"seconds": 0})
    watch = leader.node.registry.Watch(request, timeout=60)
    next(watch)

    cluster.proxy.heal()
    for server in (leader, cluster.leader(among=[away.name, reverted.name])):
        wait_for_alarm(server, "LOG_DIVERGED", leader)
    with pytest.raises(grpc.RpcError) as end:
        assert not any(message.changes for message in watch)
    assert end.value.code() == grpc.StatusCode.UNAVAILABLE
    assert stale_list(leader).startswith("NOT_READY: this node is quarantined")
    assert instances(away) == instances(reverted) == ["after", "before"]
    status = cluster.cli("cluster", "status")
    assert "healthy" not in status
    assert "only copy" in status

    wait("the quarantine is stored", (leader.data_dir / "quarantine").exists)
    leader.kill()
    leader.start()
    wait_for_alarm(leader, "LOG_DIVERGED", leader)
    # Although it has --join.
    assert_unchanged(lambda: (leader.data_dir / "quarantine").exists(), 2)
    assert leader.terminate()[0] == 0
    assert "is quarantined, because it has committed" in cli([away], f"snapshot inspect {leader.data_dir}").stderr
    cluster.cli("snapshot", "save", tmp_path / "rescued", "--data-dir", leader.data_dir)
    assert "acknowledged" in cluster.cli("snapshot", "inspect", "--list", tmp_path / "rescued")


def assert_keeps_its_data(server):
    wait_for_alarm(server, "LOG_DIVERGED", server)
    stored = server.data_dir / "quarantine"
    wait("the cause is stored", lambda: stored.exists() and "cause diverged" in stored.read_text())
    assert_unchanged(lambda: sorted(server.data_dir.glob("old-data*")), ELECTION_S)
    assert not any(server.data_dir.glob("old-data*"))


@full
def test_node_with_the_only_copy_of_a_write_does_not_repair_itself(new_cluster):
    cluster = new_cluster()
    leader = cluster.leader()
    away, keeper = cluster.others(leader.name)
    take_image(leader)
    away.kill()
    write(leader, "only")
    wait("the follower has the write", lambda: stale_list(keeper) == ["only"])
    # The commit index is only stored with the next entry.
    write(leader, "next")
    take_image(keeper)
    write(leader, "last")
    roll_back(keeper)
    wait("the quarantine is stored", (keeper.start().data_dir / "quarantine").exists)
    roll_back(leader)

    # While it runs, the others don't elect a leader without its write.
    assert_no_leader(leader.start(), away.start())
    assert "not voting for a candidate that lacks an entry" in leader.output()
    assert "2 of 3 voters are available" in cli([leader, away], "cluster status").stdout

    for server in cluster:
        server.kill()
    away.start()
    leader.start()
    for number in range(20):
        write(leader, f"after-{number}")
    assert_keeps_its_data(keeper.start())


def leave_one_node_in_an_old_term(cluster):
    """Stops the leader, and takes images of the others before they elect another. Returns the stopped node."""
    away = cluster.leader()
    write(away, "before")
    for server in cluster.others(away.name):
        take_image(server)
    away.kill()
    return away


@full
def test_rolled_back_node_keeps_the_writes_that_it_has_accepted_since(new_cluster):
    cluster = new_cluster(proxied=True)
    away = leave_one_node_in_an_old_term(cluster)
    names = [server.name for server in cluster.others(away.name)]
    for _ in range(3):
        cluster.leader(among=names).kill()
        for server in cluster.others(away.name):
            if not server.alive:
                write(server.start(), "earlier")
    leader = cluster.leader(among=names)
    (reverted,) = (server for server in cluster.others(away.name) if server is not leader)
    cluster.proxy.isolate(leader.name, [away.name, reverted.name])
    roll_back(reverted)
    away.start()
    write(reverted.start(), "after")
    wait("the node has the write", lambda: stale_list(reverted) == ["after", "before"])
    # Without a leader to contradict it, the node only hears that it has lost entries.
    away.kill()
    cluster.proxy.heal()
    assert_keeps_its_data(reverted)


def win_a_term_without_one_node(cluster):
    """Returns the stopped node, the new leader and its follower."""
    away = leave_one_node_in_an_old_term(cluster)
    leader = cluster.leader(among=[server.name for server in cluster.others(away.name)])
    (follower,) = (server for server in cluster.others(away.name) if server is not leader)
    return away, leader, follower


def win_the_term_again(away, leader):
    """Rolls the leader back, and lets the node that was away win the term that the leader had won."""
    roll_back(leader)
    leader.flags.update({"election_min": "5s", "election_max": "6s"})
    leader.start()
    write(away.start(), "after")


@full
def test_second_winner_of_a_term_does_not_replace_the_only_copy_of_a_write(new_cluster):
    away, leader, keeper = win_a_term_without_one_node(new_cluster())
    write(leader, "only")
    wait("the follower has the write", lambda: "only" in stale_list(keeper))
    write(leader, "next")
    take_image(keeper)
    write(leader, "last")
    roll_back(keeper)
    wait("the quarantine is stored", (keeper.start().data_dir / "quarantine").exists)
    keeper.kill()
    win_the_term_again(away, leader)
    for number in range(20):
        write(away, f"after-{number}")
    assert_keeps_its_data(keeper.start())


@full
@pytest.mark.expected_logs({"STATE_MISMATCH": "the test expects this alarm"})
def test_term_with_two_winners_raises_an_alarm_even_after_the_next_election(new_cluster):
    away, leader, keeper = win_a_term_without_one_node(new_cluster({**NO_JOIN, "state_check_interval": "1s"}))
    write(leader, "only")
    wait("the follower has the write", lambda: "only" in stale_list(keeper))
    write(leader, "next")
    keeper.kill()
    win_the_term_again(away, leader)
    for number in range(20):
        write(away, f"after-{number}")
    assert cli([away], f"cluster transfer {leader.name}").returncode == 0
    write(leader, "last")
    keeper.start()
    # The logs only show the difference if an election took several terms.
    wait("an alarm is raised", lambda: {"STATE_MISMATCH", "LOG_DIVERGED"} & {kind for kind, _ in alarms(leader)})


@full
def test_commit_of_a_diverged_node_blocks_no_election(new_cluster):
    away, reverted, diverged = win_a_term_without_one_node(new_cluster(NO_JOIN))
    for number in range(200):
        write(diverged, f"lost-{number}")
    diverged.kill()
    win_the_term_again(away, reverted)
    wait_for_alarm(diverged.start(), "LOG_DIVERGED", diverged)
    assert_unchanged(lambda: instances(reverted), 1)

    diverged.kill()
    away.kill()
    write(away.start(), "last")
    assert instances(reverted) == ["after", "before", "last"]


@full
@pytest.mark.parametrize("leader_position", [0, 1, 2])
def test_disks_from_different_times_never_diverge(new_cluster, leader_position):
    cluster = new_cluster(NO_JOIN)
    leader = cluster.leader()
    order = cluster.others(leader.name)
    order.insert(leader_position, leader)
    for number, server in enumerate(order):
        write(leader, str(number))
        # The leader stores what the others have acknowledged once per second.
        assert_unchanged(lambda: instances(leader), 2.5)
        take_image(server)
    roll_back(*cluster)
    for server in cluster:
        server.start()

    # Those with older images than the leader have lost what they had acknowledged to it.
    for server in order[:leader_position]:
        wait_for_alarm(server, "MEMBER_QUARANTINED", server)
    intact = order[leader_position:]
    if len(intact) == 1:
        assert_no_leader(*cluster)
        assert stale_list(leader) == ["0", "1", "2"]
    else:
        write(leader, "after")
        assert [instances(server) for server in intact] == [["0", "1", "2", "after"]] * len(intact)
