"""Consul's behaviour: the records of nodes, dead hosts, DNS and checks."""

import dns.flags
import dns.message
import dns.query
import pytest

from clients.agent import Agent
from clients.consul.support import TIMEOUT_S
from clients.mounted import records

from .consul_support import PASSING, SYSTEMS, Api, Backend, eventually, start_agent, start_system
from .importing import repeating

pytestmark = pytest.mark.full


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("defaults", size=1).start()


@pytest.fixture
def agent(harness, cluster):
    return Agent(harness, cluster.endpoints, "--address", "127.0.0.7").start()


@pytest.fixture
def reader(harness, cluster):
    return start_agent(harness, cluster, name="reader")


def members(api):
    return {member["Name"]: member["Status"] for member in api.get("agent/members")}


def index(api, path):
    return api.call("GET", path).headers["x-consul-index"]


def test_node_without_services_is_visible(cluster, agent, reader):
    api = Api.of(agent)
    api.put("agent/check/register", {"Name": "disk", **PASSING})
    eventually(lambda: reader.statuses("node/host1"), {"serfHealth": "passing", "disk": "passing"})
    node = reader.get("catalog/node/host1")
    assert (node["Services"], node["Node"]["TaggedAddresses"]["lan"]) == ({}, "127.0.0.7")
    assert node["Node"]["ID"] == api.get("agent/self")["Config"]["NodeID"] != ""
    assert (reader.resolve("host1.node.consul"), members(reader)) == (["127.0.0.7"], {"host1": 1, "reader": 1})
    assert (list(reader.get("catalog/services")), list(records(cluster, "consul.nodes"))) == (
        ["consul"],
        ["agent:host1", "agent:reader"],
    )
    seen = index(reader, "health/state/critical")
    api.put("agent/check/fail/disk")
    assert reader.statuses(f"state/critical?index={seen}") == {"disk": "critical"}


def test_dead_host_stays_listed_as_critical(harness, cluster, agent, reader):
    def assert_listed():
        assert reader.ids("web") == ["web"] * 3

    gone, reset = (Agent(harness, cluster.endpoints, name=it).start() for it in ("gone", "reset"))
    for host in agent, gone, reset:
        Api.of(host).register("web")
    eventually(lambda: (len(members(reader)), len(reader.ids("web"))), (4, 3))
    assert reader.call("PUT", "agent/force-leave/gone").status == 400
    with repeating(assert_listed, 0.02):
        for host in agent, gone, reset:
            host.close()
        eventually(lambda: (sorted(members(reader).values()), reader.ids("web?passing")), ([1, 4, 4, 4], []), 60)
    assert (reader.statuses("state/critical"), reader.resolve("web.service.consul")) == ({"serfHealth": "critical"}, [])

    reader.put("agent/force-leave/gone")
    (reset.data_dir / "services.json").unlink()
    reset.start()
    agent.start()
    eventually(lambda: members(reader), {"reader": 1, "host1": 1, "reset": 1})
    eventually(lambda: (reader.ids("web"), reader.ids("web?passing")), (["web"], ["web"]))


def test_dns_answers_with_a_subset(agent, reader):
    def is_truncated(api):
        host, port = api.dns_address.split(":")
        response = dns.query.udp(dns.message.make_query("web.service.consul", "A"), host, TIMEOUT_S, int(port))
        assert response.answer
        return bool(response.flags & dns.flags.TC)

    api = Api.of(agent)
    for number in range(35):
        api.register("web", ID=f"web-{number}", Address=f"127.0.1.{number}")
    eventually(lambda: len(reader.ids("web")), 35)
    assert (is_truncated(api), is_truncated(reader)) == (False, False)


def test_checks_are_not_damped(agent):
    api = Api.of(agent)
    with Backend() as backend:
        api.register("web", Check=backend.check("/"))
        for code, status in [(200, "passing"), (503, "critical")] * 4 + [(200, "passing")]:
            backend.statuses["/"] = code
            eventually(lambda: api.status("service:web"), status, 30)


@pytest.mark.parametrize("system", SYSTEMS)
def test_health_leaves_the_index_of_the_catalog_alone(harness, system):
    api, reader = start_system(harness, system)
    api.register("web", Check=PASSING)
    eventually(lambda: reader.ids("web?passing"), ["web"])
    before = index(reader, "catalog/services")
    api.put("agent/check/fail/service:web")
    eventually(lambda: reader.ids("web?passing"), [])
    assert index(reader, "catalog/services") == before
    api.register("web", Tags=["new"])
    assert reader.get(f"catalog/services?index={before}")["web"] == ["new"]


def test_named_ports_reach_the_record(cluster, reader):
    ports = [{"Name": "admin", "Port": 81, "Default": False}, {"Name": "http", "Port": 80, "Default": True}]
    reader.register("web", Port=0, Ports=ports)
    service = reader.get("health/service/web")[0]["Service"]
    assert (service["Port"], service["Ports"]) == (80, ports)
    assert [port["name"] for port in records(cluster, "web")["web:reader"]["ports"]] == ["http", "admin"]
    assert reader.call("PUT", "agent/service/register", {"Name": "web", "Ports": ports[:1]}).status == 400
