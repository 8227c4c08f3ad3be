"""Followers whose disks are stalled don't count towards the leader's quorum."""

import pytest

from prove.checks import CheckSkipped, poll
from prove.client import new_instance, register
from prove.cluster import run_cli
from prove.disk import SYNC_SYSCALLS, delay_syscalls

# A node exits when a write has hung for 10 s, which would end the quorum for another reason.
STALL_S = 8


@pytest.mark.full
@pytest.mark.timed
def test_leader_reports_no_quorum_while_followers_cannot_sync(harness):
    cluster = harness.new_cluster("stalled").start()
    leader = cluster.leader()
    # While there is a lease, the leader logs the time at intervals.
    register(leader.node, new_instance("web", "a"), ttl=600)
    try:
        for follower in cluster.others(leader.name):
            delay_syscalls(harness, follower, SYNC_SYSCALLS, STALL_S)
    except CheckSkipped as reason:
        pytest.skip(str(reason))

    def reports_no_quorum():
        return "has no quorum" in run_cli(harness.binary, leader.client_address, "cluster", "status").stdout

    poll("the status reports the lost quorum", reports_no_quorum, STALL_S)
    assert all(server.alive for server in cluster)
