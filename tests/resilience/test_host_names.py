"""A cluster survives DNS that is outdated, slow or down."""

import socket

import grpc
import pytest

from libraries.names import FAULTS, RECOVERY_S, holds_for, lookups_in_flight
from libraries.support import eventually
from operating import instances, wait_until_voter, wipe, write
from prove.logs import NO_QUORUM_LOGS
from prove.stubs import pb

pytestmark = pytest.mark.expected_logs(
    NO_QUORUM_LOGS
    | dict.fromkeys(
        [
            "a host name leads to the wrong node",
            "cannot connect to a peer",
            "rejected a connection to the peer port",
            "waiting for a node to store",
        ],
        "DNS is wrong",
    )
)


@pytest.fixture
def start_cluster(harness, network, resolver):
    def start(tls=False):
        cluster = harness.new_cluster("home")
        if tls:
            network.secure(cluster, harness.new_dir("ca"))
        resolver.publish(network.place(cluster, 1, 2, 3))
        return cluster.start()

    return start


def has_quorum(server):
    try:
        server.node.registry.ListNamespaces(pb.ListNamespacesRequest(), timeout=0.5)
    except grpc.RpcError:
        return False
    return True


def is_listening(server):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", server.client_port)) == 0


def rotate_addresses(cluster, resolver, network):
    """Restarts the nodes at each other's addresses. Returns the time that they need once DNS has caught up."""
    for server in cluster:
        server.kill()
    records = network.place(cluster, 2, 3, 1)
    for server in cluster:
        server.start()
    # Without a leader, a node may not know the token yet, and so may not report its status.
    eventually(lambda: all(map(is_listening, cluster)))
    holds_for(2, lambda: any(map(has_quorum, cluster)), False)
    resolver.publish(records)
    elapsed_s = eventually(lambda: all(map(has_quorum, cluster)), timeout_s=30)
    for server in cluster:
        write(server, server.name)
    return elapsed_s


def test_nodes_find_each_other_after_swapping_addresses(start_cluster, resolver, network):
    rotate_addresses(start_cluster(), resolver, network)


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
@pytest.mark.timed
def test_swapped_nodes_recover_soon_after_dns(start_cluster, resolver, network, tls):
    assert rotate_addresses(start_cluster(tls), resolver, network) < RECOVERY_S


@pytest.mark.timed
def test_leader_leaves_another_cluster(harness, start_cluster, resolver, network):
    cluster = start_cluster()
    moved = cluster.follower()
    other = harness.new_cluster("other", size=1)
    resolver.publish(network.place(other, 5))
    other.start()["n1"].kill()
    moved.kill()
    resolver.publish(network.place(other, int(moved.name[1:])))
    other.start()
    eventually(lambda: "wrong cluster" in other["n1"].output())
    write(cluster.leader(), "missed")
    records = network.place([moved], 4)
    moved.start()
    holds_for(3, lambda: has_quorum(moved), False)
    resolver.publish(records)
    assert eventually(lambda: has_quorum(moved), timeout_s=30) < RECOVERY_S
    assert instances(moved) == ["missed"]


@pytest.mark.parametrize(
    "fault", [pytest.param("slow", marks=pytest.mark.timed), pytest.param("failing", marks=pytest.mark.full), "hung"]
)
def test_election_needs_no_dns(start_cluster, resolver, fault):
    cluster = start_cluster()
    resolver.publish(**FAULTS[fault])
    leader = cluster.leader()
    leader.kill()
    survivors = cluster.others(leader.name)
    elapsed_s = eventually(lambda: all(map(has_quorum, survivors)), timeout_s=30)
    assert fault != "slow" or elapsed_s < 3
    for server in survivors:
        write(server, server.name)
        assert lookups_in_flight(server) <= 3
    assert [server.terminate()[0] for server in survivors] == [0, 0]


@pytest.mark.full
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_nodes_restart_and_move_while_lookups_are_slow(start_cluster, resolver, network, tls):
    cluster = start_cluster(tls)
    moved = cluster.follower()
    moved.kill()
    resolver.publish(network.place([moved], 4), **FAULTS["slow"])
    write(moved.start(), "moved")
    for server in cluster:
        server.kill()
    cluster.start()
    assert instances(moved) == ["moved"]


@pytest.mark.full
@pytest.mark.parametrize("delay_ms", [0, 5000])
def test_node_without_data_waits_for_correct_names(start_cluster, resolver, network, delay_ms):
    cluster = start_cluster()
    lost = cluster["n3"]
    wipe(lost)
    write(cluster["n1"], "missed")
    correct = network.place(cluster, 1, 2, 4)
    resolver.publish({network.name(lost): "127.0.0.11"}, delay_ms)
    lost.start()
    holds_for(8, lambda: lost.alive)
    resolver.publish(correct, delay_ms)
    wait_until_voter(lost)
    assert instances(lost) == ["missed"]


@pytest.mark.full
def test_new_cluster_waits_for_correct_names(harness, resolver, network):
    cluster = harness.new_cluster("home")
    resolver.publish(network.place(cluster, 2, 3, 1))
    records = network.place(cluster, 1, 2, 3)
    for server in cluster:
        server.start()
    eventually(lambda: all("leads to the wrong node" in server.output() for server in cluster), timeout_s=20)
    resolver.publish(records)
    cluster.wait_ready()


@pytest.mark.full
def test_wrong_answers_do_not_break_working_connections(start_cluster, resolver, network):
    cluster = start_cluster()
    term = cluster.leader().node.status().header.term
    # Nodes refuse each other's calls while they start.
    holds_for(4, lambda: cluster.leader().node.status().header.term, term)
    resolver.publish(network.place(cluster, 2, 3, 1))
    holds_for(5, lambda: [instances(server) for server in cluster], [[]] * 3)
    assert cluster.leader().node.status().header.term == term
