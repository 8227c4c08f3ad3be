"""Commands decide on confirmed state, and report what is true."""

import pytest

from operating import alarms, cli, members, wait, wipe
from prove.logs import REMOVAL_LOGS

EXIT_NOT_APPLIED = 3


@pytest.mark.expected_logs(REMOVAL_LOGS)
def test_remove_ignores_the_member_list_of_a_node_that_is_cut_off(new_cluster):
    cluster = new_cluster(proxied=True)
    cluster.cli("cluster", "transfer", "n1")
    leader, stale, learner = cluster["n1"], cluster["n3"], cluster.add("n4")
    cluster.proxy.add("n4", learner.advertised_port, learner.peer_port)
    cluster.join(learner)
    cluster.wait_ready()
    cluster.proxy.isolate("n3", ["n1", "n2", "n4"])
    assert cli([leader], "cluster remove n4").returncode == 0
    wipe(learner)
    cluster.join(learner)
    assert members(stale) != members(leader)

    result = cli([stale, leader], "cluster remove n4")
    assert result.returncode == 0, result.stderr
    assert [name for name, *_ in members(leader)] == ["n1", "n2", "n3"]


def test_promote_counts_no_dead_voter_in_the_failure_tolerance(new_cluster):
    cluster = new_cluster()
    leader, dead = cluster.leader(), cluster.follower()
    cluster.join(cluster.add("n4"))
    dead.kill()
    wait("the voter is missed", lambda: ("MEMBER_UNREACHABLE", dead.name) in alarms(leader))
    output = cluster.cli("cluster", "promote", "n4")
    assert output == f"promoted n4: 4 voters, failure tolerance 0 (not responding: {dead.name})"


def test_writes_to_a_lone_leader_are_reported_as_not_applied(new_cluster):
    cluster = new_cluster()
    leader = cluster.leader()
    for server in cluster.others(leader.name):
        server.kill()
    wait("the quorum is missed", lambda: ("NO_QUORUM", leader.name) in alarms(leader))
    for command in ("register web --id a --address 127.0.0.1 --permanent", "lease grant --ttl 60s"):
        result = cli([leader], f"{command} --timeout 2s")
        assert result.returncode == EXIT_NOT_APPLIED, result.stderr
