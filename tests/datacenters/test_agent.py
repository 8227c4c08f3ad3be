"""Datacenters in DNS and in Consul's API."""

import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.support import eventually
from prove.logs import REPLACED_CLUSTER_LOGS, STALE_REMOTE_LOGS
from prove.stubs import pb

from .agents import RunningAgent

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)]

EAST, WEST = "127.0.0.2", "127.0.0.3"


def start_agent(harness, sites, *flags):
    """Registers web/w1 in west, and returns an agent in east that has seen it."""
    sites.west.add("web/w1", address=WEST, tags=["blue"])
    api = RunningAgent(harness, sites.east.cluster.endpoints, *flags)
    eventually(lambda: api.read("web?dc=west"), ["west/w1"])
    return api


def read_after(api, query, change):
    """Returns the result of a blocking query that `change` must end."""
    with ThreadPoolExecutor() as pool:
        blocking = f"{query}&index={api.header(query, 'Index')}"
        result = pool.submit(api.read, blocking)
        api.read(f"{blocking}&wait=300ms")
        assert not result.done()
        change()
        return result.result()


def test_names_select_the_datacenter(harness, sites):
    sites.east.add("web/e1", address=EAST)
    sites.west.add("prod/db/d1:host1", address=WEST)
    sites.west.add("cache/c1:host1", address=WEST)
    api = start_agent(harness, sites)
    assert api.get("catalog/datacenters") == ["east", "west"]
    assert api.get("agent/self")["Config"]["Datacenter"] == "east"
    assert api.read("web") == api.read("web?dc=East") == ["east/e1"]
    assert api.get("catalog/services?dc=west") == {"cache": [], "web": ["blue"]}
    assert {node["Address"] for node in api.get("catalog/nodes?dc=west")} == {WEST}
    for name in ("web.service.consul", "web.service.east.consul", "web.default.svc.east.roster"):
        assert api.dig(name) == [EAST], name
    target = api.dig("_web._tcp.west.consul", "SRV")[0].split()[-1]
    for name in ("web.service.WEST.consul", "db.prod.svc.west.roster", "db.prod.svc.any.roster", target):
        assert api.dig(name) == [WEST], name
    assert api.dig("host1.node.west.consul") == [WEST]
    assert api.dig("svc.west.roster") == api.dig("any.consul") == []
    assert api.dig("web.service.north.consul") == api.dig("none.service.any.consul") == "NXDOMAIN"


def test_only_stale_reads_cross_datacenters(harness, sites):
    api = start_agent(harness, sites, "--keys")
    before = sites.east.position(), sites.west.position()
    for name in ("west", "any", "north"):
        for call in [
            ("GET", f"health/service/web?dc={name}&consistent"),
            ("GET", f"health/service/web?dc=east&dc={name}"),
            ("GET", f"status/leader?dc={name}"),
            ("GET", f"kv/a?dc={name}"),
            ("PUT", f"kv/a?dc={name}", b"1"),
            ("PUT", f"agent/service/register?dc={name}", {"Name": "web"}),
            ("PUT", "catalog/register", {"Datacenter": name, "Node": "a", "Address": EAST}),
            ("PUT", "catalog/deregister", {"Datacenter": name, "Node": "a"}),
        ]:
            assert api.call(*call).status == 400, call
    assert api.call("GET", "catalog/services?dc=any").status == 400
    assert (sites.east.position(), sites.west.position()) == before


def test_any_fails_over_and_back(harness, sites):
    sites.east.add("web/e1", address=EAST)
    api = start_agent(harness, sites)
    assert api.dig("blue.web.service.any.consul") == [WEST]
    for condition in ("tag=blue", "filter=" + quote('"blue" in Service.Tags')):
        assert api.read(f"web?dc=any&{condition}") == ["west/w1"]
    assert read_after(api, "web?dc=any", lambda: sites.east.remove("web/e1")) == ["west/w1"]
    assert api.dig("web.service.any.consul") == [WEST]
    api.register("web", Check={"TTL": "1h"}, Address=EAST)
    assert api.read("web?dc=any") == ["west/w1"]
    assert read_after(api, "web?dc=any", lambda: api.put("agent/check/pass/service:web")) == ["east/web"]
    assert api.dig("web.default.svc.any.roster") == [EAST]
    assert read_after(api, "web?dc=west", lambda: sites.west.remove("web/w1")) == []


def test_cut_link_ages_the_copy_until_reads_fail(harness, new_sites):
    sites = new_sites(max_age="5s").start()
    sites.east.add("db/e1", address=EAST)
    api = start_agent(harness, sites)
    sites.link.cut()
    sites.west.remove("web/w1")
    outdated_at = time.monotonic()

    def status():
        true_age_ms = int((time.monotonic() - outdated_at) * 1000)
        response = api.call("GET", "health/service/web?dc=west")
        assert response.status != 200 or int(response.headers["X-Consul-LastContact"]) >= true_age_ms
        assert api.read("db?consistent") == ["east/e1"]
        return response.status

    eventually(status, 500)
    assert api.dig("web.service.west.consul") == "SERVFAIL"
    assert api.read("web?dc=any") == []
    assert api.readiness().status == 200
    sites.link.heal()
    eventually(lambda: api.read("web?dc=west"), [])


def test_unread_remote_gives_errors(harness, new_sites):
    sites = new_sites()
    sites.east.start()
    sites.east.add("db/e1")
    api = RunningAgent(harness, sites.east.cluster.endpoints)
    for name in ("west", "any"):
        assert api.read(f"web?dc={name}") == 500
        assert api.dig(f"web.service.{name}.consul") == "SERVFAIL"
    assert api.read("db?dc=any") == ["east/e1"]


@pytest.mark.expected_logs(REPLACED_CLUSTER_LOGS)
def test_restored_remote_ends_blocking_queries(harness, sites, tmp_path):
    sites.west.cluster.cli("snapshot", "save", tmp_path / "backup")
    api = start_agent(harness, sites)
    index = api.header("web?dc=west", "Index")
    sites.west.restore(tmp_path / "backup")
    eventually(lambda: api.read("web?dc=west"), [])
    assert api.read(f"web?dc=west&index={index}") == []
    sites.west.add("web/new")
    for query in ("web?dc=west", "web?dc=any"):
        eventually(lambda query=query: api.read(query), ["west/new"])
        index, started_at = api.header(query, "Index"), time.monotonic()
        assert api.header(f"{query}&index={index}&wait=1s", "Index") == index
        assert time.monotonic() - started_at >= 1, "the query must block again"


def test_agent_leaves_a_node_with_a_stale_mirror(harness, new_sites):
    sites = new_sites(east=2).start()
    sites.west.add("web/w1")
    api = RunningAgent(harness, sites.east.server.client_address)
    eventually(lambda: api.read("web?dc=west"), ["west/w1"])
    sites.link.cut("east/n1", "west")
    sites.west.remove("web/w1")
    eventually(lambda: api.read("web?dc=west"), [])
    assert sites.east.mirror("west").state == pb.RemoteDatacenter.STALE


@pytest.mark.expected_logs({"not imported": "the test asks for such services"})
def test_imports_and_no_remotes_limit_remote_reads(harness, new_sites):
    sites = new_sites(secure=True, imports="web*").start()
    token = harness.new_dir("token") / "agent"
    credentials = ["--ca", sites.east.cluster.client_ca, "--token-file", token, "--anonymous", "write"]
    token.write_text(sites.east.cluster.create_token("agent", "--read", "w*"))
    api = start_agent(harness, sites, "--import", "w*", *credentials)
    assert api.read("wiki?dc=west") == api.read("db?dc=any") == 403
    assert api.dig("wiki.service.west.consul") == "SERVFAIL"
    assert api.read("wiki?dc=any") == []
    start_agent(harness, sites, "--import", "web", *credentials)

    api = RunningAgent(harness, sites.east.cluster.endpoints, "--import", "w*", "--no-remotes", *credentials)
    assert api.get("catalog/datacenters") == ["east"]
    for name in ("west", "any"):
        assert b"--no-remotes" in api.call("GET", f"health/service/web?dc={name}").body
        assert api.dig(f"web.service.{name}.consul") == "SERVFAIL"


@pytest.mark.parametrize("name", ["north", "west"])
@pytest.mark.expected_logs({"the nodes are in another datacenter": "the test arranges that"})
def test_contradicting_datacenter_is_reported(harness, sites, name):
    sites.east.add("web/e1")
    api = start_agent(harness, sites, "--datacenter", name)
    assert api.readiness().status == 500
    eventually(lambda: f"--datacenter is {name}, but the nodes are in east" in api.agent.process.output())
    assert api.read(f"web?dc={name}") == (["west/w1"] if name == "west" else ["east/e1"])


def test_agent_follows_changed_remotes(harness, new_sites):
    sites = new_sites()
    east = sites.east
    sites.west.start()
    sites.west.add("web/w1")
    east.config.write_text("")
    east.cluster.start()
    api = RunningAgent(harness, east.cluster.endpoints)
    assert api.get("catalog/datacenters") == ["dc1"]
    assert api.read("web?dc=any") == api.read("web?consistent") == []

    east.kill()
    east.start()
    eventually(lambda: api.read("web?dc=any"), ["west/w1"])

    east.kill()
    east.remotes.clear()
    east.start()
    eventually(lambda: api.get("catalog/datacenters"), ["east"])
    assert api.read("web?dc=west") == 400
