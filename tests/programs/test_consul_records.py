"""Consul's services work together with Roster's own records, operators, tokens and settings."""

import json
from dataclasses import replace
from urllib.parse import quote

import pytest

from clients.agent import Agent
from clients.consul.support import add_instance, instances, statuses
from clients.consul.support import api as native_api
from prove.logs import REJECTED_CALL_LOGS

from .consul_support import PASSING, Api, eventually, pick, start_agent


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("records", size=1).start()


@pytest.fixture(scope="module")
def api(module_harness, cluster):
    return start_agent(module_harness, cluster)


def test_operator_changes_show_and_last(cluster, api):
    fields = {
        "Tags": ["z", "", "old", "b"],
        "Meta": {"k": "v"},
        "Weights": {"Passing": 1_000, "Warning": 3},
    }
    api.register("edited", Check=PASSING, **fields)
    edits = [
        "--weight",
        "200",
        "--tag",
        "+a",
        "--tag",
        "-old",
        "--meta",
        "k=w",
        "--status",
        "DOWN",
    ]
    cluster.cli("update", "edited/edited:host1", *edits)
    api.put("agent/check/warn/service:edited")
    api.register("edited", Check=PASSING, **fields)
    [entry] = api.get("health/service/edited")
    expected = {
        "Tags": ["z", "", "b", "a"],
        "Meta": {"k": "w"},
        "Weights": {"Passing": 2, "Warning": 3},
    }
    assert pick(entry["Service"], fields) == expected
    assert api.statuses("checks/edited") == {
        "service:edited": "warning",
        "_roster_status:edited": "critical",
    }


@pytest.mark.parametrize("result", ["pass", "warn", "fail"])
def test_new_output_causes_no_write(cluster, api, result):
    api.register("chatty", Check=PASSING)
    api.put(f"agent/check/{result}/service:chatty?note=first")
    before = instances(cluster, "chatty")
    api.put(f"agent/check/{result}/service:chatty?note=second")
    assert instances(cluster, "chatty") == before
    assert api.get("health/checks/chatty")[0]["Output"] == "second"


def test_checks_that_exceed_the_record_still_count(cluster, api):
    metadata = {f"k{number}": "v" * 4_000 for number in range(15)}
    api.register("large", Meta=metadata, Checks=[{**PASSING, "Notes": "n" * 1_000}] * 10)
    api.put("agent/check/fail/service:large:3")
    assert statuses(cluster, "large") == {"large:host1": "DOWN"}
    assert api.statuses("checks/large") == {"service:large": "critical"}


def test_annotation_cannot_pose_as_another_service(cluster, api):
    forged = json.dumps({"id": "a", "name": "bank", "node": {"name": "n", "address": "10.6.6.6"}})
    for instance_id, text in {"a:n": forged, "b:n": "{"}.items():
        add_instance(cluster, f"forger/{instance_id}", "10.6.6.6", annotations={"consul": text})
    assert "bank" not in api.get("catalog/services?consistent")
    assert api.ids("forger") == ["a", "b"]


def test_agent_takes_over_a_service_of_the_catalog(cluster, api):
    body = {
        "Node": "host1",
        "Address": "127.0.0.1",
        "Service": {"Service": "moved", "ID": "pg/1"},
    }
    api.put("catalog/register", body)
    [instance_id] = instances(cluster, "moved")
    api.register("moved", ID="pg/1", Check={"TTL": "1h"})
    assert statuses(cluster, "moved") == {instance_id: "DOWN"}
    assert b"not registered through the catalog" in api.call("PUT", "catalog/register", body).body
    api.put("catalog/deregister", {"Node": "host1", "ServiceID": "pg/1"})
    eventually(lambda: api.ids("moved"), ["pg/1"])


def test_overridden_tags_survive_check_updates(api):
    api.register("cache", Tags=["replica"], EnableTagOverride=True, Check=PASSING)
    service = {"Service": "cache", "Port": 8080, "Tags": ["primary", "a"]}
    api.put(
        "catalog/register",
        {"Node": "host1", "Address": "127.0.0.1", "Service": service},
    )
    api.put("agent/check/fail/service:cache")
    [check] = api.get("health/checks/cache")
    assert (check["Status"], check["ServiceTags"]) == ("critical", ["primary", "a"])
    assert api.get("agent/service/cache")["Tags"] == ["primary", "a"]


def test_restarted_agent_keeps_everything_without_a_write(harness, cluster):
    agent = Agent(harness, cluster.endpoints, name="restarted").start()
    api = Api.of(agent)
    api.register(
        "kept",
        ID="_a",
        Tags=["b", ""],
        TaggedAddresses={"lan": {"Address": "h"}},
        Check=PASSING,
    )
    api.put("agent/check/warn/service:_a?note=slow")
    before = api.get("agent/services"), instances(cluster, "kept")
    agent.close()
    agent.start()
    api.put("agent/check/warn/service:_a")
    assert (api.get("agent/services"), instances(cluster, "kept")) == before


def test_datacenter_and_node_meta_can_be_set(harness, cluster, api):
    east = start_agent(harness, cluster, "--datacenter", "East", "--node-meta", "rack=7", name="host2")
    for agent, name in ((api, "a"), (east, "b")):
        agent.register("spread", ID=name)
    assert east.ids("spread?dc=east&near=_agent") == ["b", "a"]
    assert api.ids("spread?consistent&node-meta=rack:7") == ["b"]
    assert east.resolve("spread.service.east.consul") == ["127.0.0.1"]
    assert b"No path to datacenter" in east.call("GET", "catalog/nodes?dc=dc1").body


def test_loop_of_cnames_ends(api):
    api.register("loop", Address="back.service.consul")
    api.register("back", Address="loop.service.consul")
    assert api.resolve("loop.service.consul") == ["back.service.consul.", "loop.service.consul."]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("(" * 2_000, "nested"),
        ("a" * 9_000, "exceeds"),
        ("Node matches `(a{999}){999}`", "regular expression"),
    ],
    ids=["deep", "long", "regex"],
)
def test_filters_are_bounded(api, text, error):
    response = api.call("GET", f"catalog/nodes?filter={quote(text)}")
    assert (response.status, error in response.body.decode()) == (400, True)


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"Address": ""}, "Address"),
        ({"Service": {"Service": "a", "Kind": "connect-proxy"}}, "Kind"),
        ({"Service": {"Service": "a", "Tags": ["a" * 70_000]}}, "65536"),
        (
            {"Check": {"Name": "a", "Definition": {"HTTP": "http://user:password@h/"}}},
            "credentials",
        ),
        (
            {"Check": {"Name": "a", "Definition": {"Header": {"X-Key": ["password"]}}}},
            "Header",
        ),
    ],
)
def test_rejected_catalog_registration_writes_nothing(cluster, api, fields, error):
    before = native_api(cluster, "GET", "services/consul.nodes")["instances"]
    response = api.call("PUT", "catalog/register", {"Node": "rejected", "Address": "h", **fields})
    assert (response.status, error in response.body.decode()) == (400, True)
    assert native_api(cluster, "GET", "services/consul.nodes")["instances"] == before


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_grants_of_a_callers_token_apply(harness):
    cluster = harness.new_cluster("tokens", size=1).start()
    api = start_agent(harness, cluster)
    secret = cluster.create_token("team", "--write", "app-*", "--read", "shared")
    team = replace(api, headers={"X-Consul-Token": secret})
    for name in ("shared", "private"):
        api.register(name, Check=PASSING)
    team.register("app-web", Check=PASSING)
    team.put("agent/check/warn/service:app-web")

    readable = ["app-web", "shared"]
    assert list(team.get("catalog/services")) == list(team.get("agent/services")) == readable
    assert list(api.get(f"catalog/node/host1?token={secret}")["Services"]) == readable
    assert "service:private" not in team.statuses("state/any") | team.get("agent/checks")
    assert replace(api, headers={"Authorization": f"bearer {secret}"}).ids("PRIVATE") == []
    assert replace(api, headers={"X-Consul-Token": "left-over-from-consul"}).ids("private") == ["private"]

    before = api.get("health/state/any")
    for request in [
        ("GET", "agent/service/private"),
        ("GET", "agent/health/service/name/private"),
        ("PUT", "agent/service/register", {"Name": "other"}),
        ("PUT", "agent/service/register", {"Name": "app-web", "ID": "shared"}),
        ("PUT", "agent/service/deregister/shared"),
        ("PUT", "agent/service/maintenance/shared?enable=true"),
        ("PUT", "agent/maintenance?enable=true"),
        ("PUT", "agent/check/register", {"Name": "node", "TTL": "1h"}),
        (
            "PUT",
            "agent/check/register",
            {"Name": "service:shared", "ServiceID": "app-web", "TTL": "1h"},
        ),
        ("PUT", "agent/check/fail/service:shared"),
        ("PUT", "agent/check/deregister/service:shared"),
        (
            "PUT",
            "catalog/register",
            {"Node": "new", "Address": "h", "Service": {"Service": "app-db"}},
        ),
        ("PUT", "catalog/deregister", {"Node": "host1"}),
    ]:
        assert team.call(*request).status == 403, request
    assert api.get("health/state/any") == before

    cluster.cli("auth", "token", "revoke", "team")
    eventually(lambda: team.call("GET", "catalog/services").status, 403)
