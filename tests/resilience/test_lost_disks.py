"""A node that has lost its disk is repaired automatically, and never founds a second cluster."""

import json

import pytest

from operating import (
    alarms,
    assert_unchanged,
    cli,
    instances,
    members,
    readiness,
    roles,
    wait,
    wait_until_voter,
    wipe,
    write,
)
from prove.checks import http_get
from prove.logs import REMOVAL_LOGS

pytestmark = pytest.mark.expected_logs(REMOVAL_LOGS)

full = pytest.mark.full
# Longer than a repair takes: 5 s of silence, and 10 s of keeping up.
REPAIR_S = 18
THREE_VOTERS = [("n1", "VOTER"), ("n2", "VOTER"), ("n3", "VOTER")]


def grow(cluster, *names):
    for name in names:
        cluster.join(cluster.add(name))
    cluster.cli("cluster", "promote", *names)


def test_wiped_founder_replaces_itself_in_the_cluster_that_outgrew_its_lists(new_cluster):
    cluster = new_cluster(size=1)
    grow(cluster, "n2", "n3")
    founder = cluster["n1"]
    write(founder, "a")
    wipe(founder)
    # The longer timeout also makes the node listen for longer, which a busy machine may need.
    founder.start(election_max="3s")
    cluster.wait_ready()
    assert instances(founder) == ["a"]

    assert (readiness(founder), readiness(founder, "?voter")) == (200, 503)
    summary = cluster.cli("cluster", "status").splitlines()[0]
    assert "2 of 3 voters are available" in summary
    assert summary.endswith("Being replaced: n1.")
    with http_get(f"http://{cluster.leader().client_address}/metrics") as page:
        assert page.read().count(b'roster_member_lag{member="n1"}') == 1

    wait_until_voter(founder)
    assert roles(founder) == THREE_VOTERS
    cluster["n2"].kill()
    write(founder, "b")


def test_wiped_majority_founds_no_cluster_beside_the_remaining_members(new_cluster):
    cluster = new_cluster()
    grow(cluster, "n4", "n5")
    founders = [cluster[name] for name in ("n1", "n2", "n3")]
    wipe(*founders)
    for server in founders:
        server.start(election_max="3s")
    for server in founders:
        wait(f"{server.name} decides", lambda it=server: "waiting to join" in it.output() or readiness(it) == 200)
        assert readiness(server) == 503


def test_second_cluster_is_reported_on_both_sides(new_cluster):
    cluster = new_cluster(size=1)
    grow(cluster, "n2", "n3")
    founder, others = cluster["n1"], cluster.others("n1")
    for server in others:
        server.pause()
    wipe(founder)
    founder.start()
    cluster.wait_ready(["n1"])
    for server in others:
        server.resume()

    wait("the new cluster raises an alarm", lambda: ("OTHER_CLUSTER", "n1") in alarms(founder))
    wait("the old cluster raises an alarm", lambda: any("OTHER_CLUSTER" in dict(alarms(it)) for it in others))
    for endpoints in (list(cluster), others):
        result = cli(endpoints, "cluster status -o json")
        assert result.returncode == 1
        assert json.loads(result.stdout.splitlines()[0])["cluster"]["state"] == "split"


def test_role_decides_who_is_promoted(new_cluster):
    cluster = new_cluster(size=1)
    for name, role in [("replica", "replica"), ("unset", None), ("voter", "voter")]:
        cluster.add(name).flags["role"] = role
        cluster.join(cluster[name])
    wait_until_voter(cluster["voter"])
    result = cli([cluster["n1"]], "cluster promote replica")
    assert result.returncode != 0
    assert "replica is a replica" in result.stderr
    assert roles(cluster["n1"]) == [("n1", "VOTER"), ("replica", "LEARNER"), ("unset", "LEARNER"), ("voter", "VOTER")]
    assert cluster["replica"].node.status().role == "replica"
    assert cluster.cli("cluster", "status").splitlines()[0].endswith("Not promoted yet: unset.")
    assert [readiness(cluster["replica"], f"?voter={value}") for value in ("true", "false", "maybe")] == [503, 200, 400]

    cluster["voter"].kill()
    cluster["voter"].expect_start_failure("this node is a voter", role="replica")
    cluster["voter"].expect_start_failure("expected voter or replica", role="learner")


def test_only_the_same_node_replaces_a_voter(new_cluster):
    cluster = new_cluster()
    lost, before = cluster["n3"], members(cluster["n1"])
    wipe(lost)
    lost.expect_start_failure("n3 is already a voter", initial_cluster=None, role="replica")
    lost.move()
    lost.expect_start_failure("n3 is already a voter", initial_cluster=None)
    assert members(cluster["n1"]) == before


@full
def test_returning_disk_calls_off_the_replacement(new_cluster):
    cluster = new_cluster()
    server, before = cluster["n3"], members(cluster["n1"])
    server.kill()
    server.start(data_dir=cluster.root / "unmounted")
    cluster.wait_ready()
    assert roles(server) == [*THREE_VOTERS, ("n3", "LEARNER")]
    server.kill()
    server.start()
    wait("the replacement is removed", lambda: members(cluster["n1"]) == before)
    wait_until_voter(server)


@full
def test_partition_changes_no_member(new_cluster):
    cluster = new_cluster(proxied=True)
    cluster.proxy.isolate("n3", ["n1", "n2"])
    assert_unchanged(lambda: members(cluster["n1"]), REPAIR_S)
    cluster.heal()
    assert members(cluster["n3"]) == members(cluster["n1"])


@full
def test_wiped_majority_changes_no_member(new_cluster):
    cluster = new_cluster()
    leader = cluster.leader()
    lost = cluster.others(leader.name)
    wipe(*lost)
    for server in lost:
        server.start()
    assert_unchanged(lambda: members(leader), REPAIR_S)
    assert [readiness(server) for server in cluster] == [503] * 3


def test_nodes_share_restore_but_never_ignore_it(new_cluster):
    cluster = new_cluster()
    backup, missing = cluster.root / "backup", cluster.root / "missing"
    write(cluster["n1"], "a")
    cluster.cli("snapshot", "save", backup)
    wipe(*cluster)
    for server in cluster:
        server.start(restore=backup if server.name == "n1" else missing)
    wait("the backup is restored", lambda: all(instances(server) == ["a"] for server in cluster))
    wipe(cluster["n3"])
    cluster["n3"].expect_start_failure("remove --restore", restore=missing)


def test_restore_fails_until_a_surviving_learner_has_stopped(new_cluster):
    cluster = new_cluster()
    voters, backup = list(cluster), cluster.root / "backup"
    learner = cluster.join(cluster.add("n4"))
    write(learner, "a")
    cluster.cli("snapshot", "save", backup)
    wipe(*voters)
    for server in voters[1:]:
        server.start()
    voters[0].expect_start_failure("is still running", restore=backup, election_max="3s")
    learner.kill()

    def has_restored():
        # The other nodes remember the learner's calls for a while. Restart the node, as a supervisor would.
        if not voters[0].alive:
            voters[0].start(restore=backup)
        return all(instances(server) == ["a"] for server in voters)

    wait("the backup is restored", has_restored)
