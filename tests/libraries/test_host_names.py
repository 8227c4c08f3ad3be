"""Clients survive DNS that is outdated, slow or down."""

import json

import pytest

from clients.mounted import OUTAGE_LOGS
from datacenters.agents import RunningAgent
from prove.cluster import run_cli
from prove.logs import REPLACED_CLUSTER_LOGS

from .drivers import with_sync
from .names import FAULTS, RECOVERY_S, holds_for
from .support import Service, eventually

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]


@pytest.fixture
def start_cluster(harness, network, resolver):
    """A function that starts a cluster on the numbered hosts, and returns its service web with one instance."""

    def start(name, *hosts, tls=False):
        cluster = harness.new_cluster(name, size=len(hosts))
        if tls:
            network.secure(cluster, harness.new_dir("ca"))
        resolver.publish(network.place(cluster, *hosts))
        web = Service(cluster.start(), "web")
        web.add(name, 1)
        return web

    return start


def credentials(cluster):
    return {"ROSTER_CA": cluster.client_ca, "ROSTER_TOKEN": cluster.token} if cluster.token else {}


def take_over_address(home, start_cluster, network):
    """Moves the only node of `home`, and starts another cluster in its place. Returns that, and the new records."""
    home.server.kill()
    other = start_cluster("other", 1)
    records = network.place(home.cluster, 2)
    home.cluster.start()
    return other, records


@pytest.mark.parametrize(("fault", "tls"), [("failing", False), ("hung", True)])
def test_library_fails_over_without_dns(resolver, network, start_cluster, start_driver, fault, tls):
    web = start_cluster("home", 1, 2, 3, tls=tls)
    driver = start_driver(network.endpoints(web.cluster), **credentials(web.cluster))
    driver.discover("d", service="web")
    driver.register("r", service="api", port=1, ttl_ms=6000)
    api = Service(web.cluster, "api")
    [record] = api.records().values()
    watched = web.watched_server()
    resolver.publish(**FAULTS[fault])
    watched.kill()
    for service in (web, api):
        service.avoid(watched)
    web.cluster.wait_ready([web.server.name])
    web.add("new", 2)
    eventually(lambda: driver.ids("d"), ["home", "new"], RECOVERY_S)
    api.wait_for_renewals(record.key.id, 2)
    assert api.records()[record.key.id].lease_id == record.lease_id
    driver.register("later", service="api", port=2)


@with_sync
def test_library_starts_while_lookups_are_slow(resolver, network, start_cluster, start_driver):
    web = start_cluster("home", 1, tls=True)
    resolver.publish(**FAULTS["slow"])
    driver = start_driver(network.endpoints(web.cluster), **credentials(web.cluster))
    driver.discover("d", service="web")
    assert driver.ids("d") == ["home"]


def test_command_waits_for_a_slow_lookup(harness, resolver, network, start_cluster):
    cluster = start_cluster("home", 1, 2, 3, tls=True).cluster
    resolver.publish(**FAULTS["slow"])
    flags = ["--ca", cluster.client_ca]
    result = run_cli(harness.binary, network.endpoints(cluster), "resolve", "web", *flags, token=cluster.token)
    assert result.stdout == "127.0.0.1:1\n", result


def test_command_fails_over_after_a_slow_lookup(harness, resolver, network, start_cluster):
    cluster = start_cluster("home", 1, 2, 3).cluster
    dead = cluster.follower()
    alive = list(cluster.others(dead.name))
    dead.kill()
    resolver.publish(**FAULTS["slow"])
    # In one of these orders, it is the dead node's turn when the lookups end.
    for position in range(3):
        endpoints = network.endpoints([*alive[:position], dead, *alive[position:]])
        result = run_cli(harness.binary, endpoints, "resolve", "web")
        assert result.stdout == "127.0.0.1:1\n", result


def test_command_retries_an_unconfirmed_renewal_after_a_slow_lookup(harness, resolver, network, start_cluster):
    cluster = start_cluster("home", 1, 2, 3).cluster
    alone = cluster.follower()
    for server in cluster.others(alone.name):
        server.kill()
    resolver.publish(**FAULTS["slow"])
    result = run_cli(harness.binary, network.endpoints([alone]), "lease", "renew", "1", "-o", "json")
    response = json.loads(result.stdout)
    assert response["results"][0]["outcome"] == "UNCONFIRMED"
    assert int(response.get("seq", 0)) > 0, "the renewal was sent only once"


def test_library_returns_from_another_cluster(resolver, network, start_cluster, start_driver):
    home = start_cluster("home", 1)
    driver = start_driver(network.endpoints(home.cluster))
    driver.discover("d", service="web")
    driver.register("r", service="api", port=1, ttl_ms=3000)
    other, records = take_over_address(home, start_cluster, network)
    at_home, elsewhere = Service(home.cluster, "api"), Service(other.cluster, "api")
    eventually(lambda: (driver.ids("d"), len(elsewhere.records()), len(at_home.records())), (["other"], 1, 0))
    holds_for(4, lambda: driver.ids("d"), ["other"])
    resolver.publish(records)
    eventually(lambda: (driver.ids("d"), len(at_home.records())), (["home"], 1), RECOVERY_S)


def test_remembered_address_leads_into_no_other_cluster(harness, resolver, network, start_cluster, start_driver):
    home = start_cluster("home", 1)
    driver = start_driver(network.endpoints(home.cluster))
    driver.discover("d", service="web")
    driver.register("r", service="api", port=1, ttl_ms=3000)
    home.server.kill()
    resolver.publish(fails=True)
    other = harness.new_cluster("other", size=1)
    network.place(other, 1)
    Service(other.start(), "web").add("other", 1)
    holds_for(5, lambda: (driver.ids("d"), Service(other, "api").records()), (["home"], {}))
    resolver.publish(network.place(home.cluster, 2))
    home.cluster.start()
    home.add("new", 2)
    eventually(lambda: driver.ids("d"), ["home", "new"], RECOVERY_S)


@pytest.mark.expected_logs(REPLACED_CLUSTER_LOGS)
def test_agent_returns_from_another_cluster(harness, resolver, network, start_cluster):
    home = start_cluster("home", 1)
    agent = RunningAgent(harness, network.endpoints(home.cluster))
    _, records = take_over_address(home, start_cluster, network)
    eventually(lambda: agent.read("web"), ["dc1/other"])
    holds_for(4, lambda: agent.read("web"), ["dc1/other"])
    resolver.publish(records)
    eventually(lambda: agent.read("web?consistent"), ["dc1/home"], RECOVERY_S)


def test_library_leaves_a_node_that_is_never_ready(harness, resolver, network, start_cluster, start_driver):
    home = start_cluster("home", 1)
    driver = start_driver(network.endpoints(home.cluster))
    driver.discover("d", service="web")
    home.server.kill()
    stranger = harness.new_cluster("other", size=2)["n1"]
    resolver.publish(network.place([stranger], 1))
    stranger.start()
    records = network.place(home.cluster, 2)
    home.cluster.start()
    home.add("new", 2)
    holds_for(5, lambda: driver.ids("d"), ["home"])
    resolver.publish(records)
    eventually(lambda: driver.ids("d"), ["home", "new"], RECOVERY_S)


@pytest.mark.parametrize("fault", ["hung", "failing"])
def test_agent_reconnects_and_stops_without_dns(harness, resolver, network, start_cluster, fault):
    home = start_cluster("home", 1)
    agent = RunningAgent(harness, network.endpoints(home.cluster))
    resolver.publish(**FAULTS[fault])
    home.server.kill()
    home.cluster.start()
    home.add("new", 2)
    eventually(lambda: agent.read("web"), ["dc1/home", "dc1/new"], RECOVERY_S)
    agent.agent.process.popen.terminate()
    assert agent.agent.process.wait(RECOVERY_S) == 0
