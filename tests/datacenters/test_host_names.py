"""Mirrors and agents survive DNS that leads to another datacenter, or is down."""

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.names import FAULTS, RECOVERY_S, holds_for
from libraries.support import eventually
from prove.logs import REPLACED_CLUSTER_LOGS, STALE_REMOTE_LOGS

from .agents import RunningAgent

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)]


@pytest.fixture
def named_sites(new_sites, network, resolver):
    """Three datacenters that haven't been started, of which east mirrors west through a host name."""
    sites = new_sites(north=1)
    for host, site in enumerate(sites, start=1):
        resolver.publish(network.place(site.cluster, host))
        site.remotes.clear()
    sites.east.remotes["west"] = {"endpoints": [network.endpoints(sites.west.cluster)]}
    return sites


@pytest.mark.parametrize(
    ("address", "error"), [("127.0.0.13", 'the datacenter "north"'), ("127.0.0.11", "this cluster itself")]
)
def test_mirror_leaves_the_wrong_datacenter(named_sites, network, resolver, address, error):
    east, west = named_sites.east, named_sites.west
    west.start()
    west.add("web/w1")
    named_sites["north"].start()
    resolver.publish({network.name(west.server): address})
    east.start()
    eventually(lambda: error in east.mirror("west").error)
    resolver.publish(network.place(west.cluster, 2))
    eventually(lambda: east.read("web", "west"), ("west", ["w1"]), RECOVERY_S)


def test_mirror_returns_from_a_cluster_without_a_name(named_sites, network, resolver):
    east, west, north = named_sites
    named_sites.start()
    west.add("web/w1")
    west.kill()
    north.kill()
    north.config.write_text("")
    network.place(north.cluster, 2)
    north.cluster.start()
    north.add("web/n1")
    records = network.place(west.cluster, 3)
    west.start()
    eventually(lambda: east.read("web", "west"), ("west", ["n1"]))
    resolver.publish(records)
    eventually(lambda: east.read("web", "west"), ("west", ["w1"]), RECOVERY_S)


@pytest.mark.parametrize("fault", ["hung", "failing"])
def test_mirror_reconnects_without_dns(named_sites, resolver, fault):
    east, west, _ = named_sites.start()
    resolver.publish(**FAULTS[fault])
    west.kill()
    west.start()
    west.add("web/w1")
    eventually(lambda: east.read("web", "west"), ("west", ["w1"]), RECOVERY_S)


@pytest.mark.expected_logs(REPLACED_CLUSTER_LOGS | {"the nodes are in another datacenter": "the test arranges that"})
def test_agent_leaves_the_wrong_datacenter(harness, named_sites, network, resolver):
    east = named_sites.start().east
    east.add("web/e1")
    resolver.publish({network.name(east.server): "127.0.0.13"})
    agent = RunningAgent(harness, network.endpoints(east.cluster), "--datacenter", "east")
    eventually(lambda: "the nodes are in north" in agent.agent.process.output())
    # This is enough time to learn the members of the wrong cluster.
    holds_for(3, lambda: agent.readiness().status, 500)
    resolver.publish(network.place(east.cluster, 1))
    eventually(lambda: (agent.read("web"), agent.readiness().status), (["east/e1"], 200), RECOVERY_S)
