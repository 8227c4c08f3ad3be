"""Checks how the Consul API maps to the registry."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor, wait

from prove.checks import assert_equal, check, require

from ..agent import shared_agent
from .support import (
    TIMEOUT_S,
    WebServer,
    add_instance,
    api,
    call,
    instances,
    own_agent,
    passing,
    put,
    register,
    statuses,
    wait_for,
    wait_for_statuses,
)


def assert_fields(actual: dict, description: str, **expected) -> None:
    assert_equal({name: actual.get(name) for name in expected}, expected, description)


def outputs(agent, service: str) -> list:
    """Returns the status and the output of each check of a service."""
    return [(entry["Status"], entry["Output"]) for entry in call(agent, "GET", f"health/checks/{service}").ok()]


@check("register")
def registration_becomes_an_instance(harness):
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)
    register(agent, "shop", ID="a", Address="10.0.0.7", Tags=["blue"], Meta={"build": "42"}, Weights={"Passing": 3})
    register(agent, "shop")
    records = instances(cluster, "shop")
    assert_equal(sorted(records), ["a:host1", "shop:host1"], "ids")
    full, minimal = records["a:host1"], records["shop:host1"]
    assert_fields(full, "record", address="10.0.0.7", tags=["blue"], metadata={"build": "42"}, weight=300, status="UP")
    assert_fields(minimal, "record with defaults", address="127.0.0.1", weight=100, status="UP")
    assert_equal([port["number"] for port in full["ports"]], [8080], "ports")
    require(full["leaseId"] != minimal["leaseId"], "two services share a lease")
    leases = {lease["leaseId"]: lease["ttl"] for lease in api(cluster, "GET", "leases")["leases"]}
    assert_equal(leases[full["leaseId"]], "15s", "TTL")

    service = call(agent, "GET", "agent/service/a").ok()
    assert_fields(service, "service", ID="a", Service="shop", Port=8080, Tags=["blue"], Meta={"build": "42"})
    assert_equal(call(agent, "GET", "agent/services").ok()["shop"]["Tags"], [], "tags")

    # In Consul, an id is unique across all services of a host.
    register(agent, "outlet", ID="a")
    assert_equal(list(instances(cluster, "shop")), ["shop:host1"], "ids in the old service")
    assert_equal(list(instances(cluster, "outlet")), ["a:host1"], "ids in the new service")
    put(agent, "agent/service/deregister/a")
    assert_equal(instances(cluster, "outlet"), {}, "records after deregistering")
    assert_equal(call(agent, "GET", "agent/service/a").status, 404, "status for a deregistered service")


@check("loose-input")
def input_is_loosely_typed(harness):
    agent = shared_agent(harness)
    body = b"""{"NAME": "loose", "id": "loose-1", "port": 80, "tags": null, "enable_tag_override": false,
        "checks": [{"Ttl": "1h2m3.5s", "status": "passing", "deregister_critical_service_after": "90m"}]}"""
    put(agent, "agent/service/register", body)
    register(agent, "loose", ID="loose-2", Check={"TTL": "1h"})
    for query, count in {"passing": 1, "passing=1": 1, "passing=True": 1, "passing=false": 2, "dc=dc1": 2}.items():
        assert_equal(len(call(agent, "GET", f"health/service/loose?{query}").ok()), count, f"instances with ?{query}")


@check("discover")
def instances_of_other_protocols_are_listed(harness):
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)
    add_instance(cluster, "stock/a", "10.0.0.1", 81, tags=["blue", "v1"], metadata={"build": "42"}, weight=250)
    add_instance(cluster, "stock/b", "10.0.0.2", 82, weight=10)
    add_instance(cluster, "stock/down", "10.0.0.3", status="DOWN")
    add_instance(cluster, "stock/draining", "10.0.0.4", status="DRAINING")
    wait_for("all instances are listed", lambda: len(call(agent, "GET", "health/service/stock").ok()), 4)

    listed = {e["Service"]["ID"]: e["Service"] for e in call(agent, "GET", "health/service/stock?passing").ok()}
    assert_equal(sorted(listed), ["a", "b"], "passing instances")
    assert_fields(listed["a"], "a", Service="stock", Address="10.0.0.1", Port=81, Meta={"build": "42"})
    assert_equal([listed[id]["Weights"]["Passing"] for id in "ab"], [25, 1], "weights")
    assert_equal(listed["b"]["Tags"], [], "tags")
    critical = {c["ServiceID"] for c in call(agent, "GET", "health/state/critical").ok() if c["ServiceName"] == "stock"}
    assert_equal(critical, {"down", "draining"}, "critical instances")

    assert_equal(sorted(call(agent, "GET", "catalog/services").ok()["stock"]), ["blue", "v1"], "tags in the catalog")
    [tagged] = call(agent, "GET", "catalog/service/stock?tag=blue&tag=v1").ok()
    assert_fields(tagged, "catalog entry", ServiceID="a", ServiceAddress="10.0.0.1", ServicePort=81)
    assert_equal(call(agent, "GET", "health/service/stock?tag=blue&tag=v2").ok(), [], "instances with both tags")
    assert_equal(call(agent, "GET", "catalog/datacenters").ok(), ["dc1"], "datacenters")


@check("two-hosts")
def hosts_may_use_the_same_id(harness):
    cluster, first = harness.healthy_cluster(), shared_agent(harness)
    with own_agent(harness, cluster, name="host2") as second:
        for agent in (first, second):
            register(agent, "twice")
        entries = call(second, "GET", "health/service/twice").ok()
        listed = sorted((entry["Node"]["Node"], entry["Service"]["ID"]) for entry in entries)
        assert_equal(listed, [("host1", "twice"), ("host2", "twice")], "nodes and ids")
        nodes = {node["Node"] for node in call(second, "GET", "catalog/nodes").ok()}
        require(nodes >= {"host1", "host2"}, f"the catalog has the nodes {nodes}")
        assert_equal(list(call(second, "GET", "agent/services").ok()), ["twice"], "services of the second agent")
        put(second, "agent/service/deregister/twice")
        assert_equal(statuses(cluster, "twice"), {"twice:host1": "UP"}, "statuses")


@check("read-own-writes")
def reads_include_own_writes(harness):
    agent = shared_agent(harness)
    for number in range(20):
        register(agent, "own", ID=f"own-{number}")
        assert_equal(passing(agent, "own"), [f"own-{number}"], "instances after registering")
        put(agent, f"agent/service/deregister/own-{number}")
        assert_equal(passing(agent, "own"), [], "instances after deregistering")


@check("blocking-queries")
def blocking_query_waits_for_its_service(harness):
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)

    def query(path: str, parameters: str = "") -> tuple[int, int]:
        response = call(agent, "GET", f"{path}?{parameters}")
        return int(response.headers["X-Consul-Index"]), len(response.ok())

    with ThreadPoolExecutor() as pool:
        health, catalog = "health/service/awaited", "catalog/service/awaited"
        index, _ = query(health)
        require(index > 0, "the index of an unknown service is 0")
        started_at = time.monotonic()
        pending = pool.submit(query, health, f"index={index}&wait=1s")
        while not wait([pending], 0.1).done:
            add_instance(cluster, "unrelated/a", "10.0.0.1", metadata={"time": str(time.time())})
        require(time.monotonic() - started_at >= 1, "a change of another service ended the wait")
        assert_equal(pending.result(), (index, 0), "index and count after a timeout")

        slowest_s = 0.0
        for change, count in (
            (lambda: add_instance(cluster, "awaited/a", "10.0.0.1"), 1),
            (lambda: api(cluster, "DELETE", "services/awaited/a"), 0),
        ):
            queries = [pool.submit(query, path, f"index={index}&wait=5m") for path in (health, catalog)]
            require(not wait(queries, 0.2).done, "a query returned without a change")
            change()
            changed_at = time.monotonic()
            results = [pending.result(TIMEOUT_S) for pending in queries]
            slowest_s = max(slowest_s, time.monotonic() - changed_at)
            new_index = int(api(cluster, "GET", "services/awaited")["header"]["revision"]) + 1
            assert_equal(results, [(new_index, count)] * 2, "index and count after a change")
            assert_equal(query(health, f"index={index}&wait=5m"), (new_index, count), "response to an old index")
            index = new_index
    return f"woken at most {slowest_s * 1000:.0f} ms after the write returned"


@check("ttl-check")
def ttl_check_follows_updates_and_expires(harness):
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)
    register(agent, "job", Check={"TTL": "2s"})
    assert_equal(statuses(cluster, "job"), {"job:host1": "DOWN"}, "statuses before the first update")
    put(agent, "agent/check/pass/service:job")
    assert_equal(passing(agent, "job"), ["job"], "passing instances")

    record, deadline = instances(cluster, "job"), time.monotonic() + 2.5
    while (updated_at := time.monotonic()) < deadline:
        put(agent, "agent/check/pass/service:job")
        assert_equal(instances(cluster, "job"), record, "record while updates arrive")
        time.sleep(0.1)
    wait_for_statuses(cluster, "job", {"job:host1": "DOWN"})
    expired_s = time.monotonic() - updated_at
    require(expired_s > 1.5, f"a TTL of 2 s expired after {expired_s:.1f} s")

    put(agent, "agent/check/warn/service:job")
    assert_equal(statuses(cluster, "job"), {"job:host1": "UP"}, "statuses with a warning")
    put(agent, "agent/check/update/service:job", {"Status": "critical", "Output": "disk full"})
    assert_equal(statuses(cluster, "job"), {"job:host1": "DOWN"}, "statuses after a failure")
    checks = call(agent, "GET", "agent/checks").ok()
    assert_fields(checks["service:job"], "check", Status="critical", Output="disk full")


@check("http-check")
def http_check_reports_its_reason(harness):
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)
    with WebServer() as server:
        register(agent, "probed", Check={"HTTP": server.url, "Interval": "1s"})
        assert_equal(passing(agent, "probed"), ["probed"], "passing instances right after the registration")
        server.status = 503
        wait_for_statuses(cluster, "probed", {"probed:host1": "DOWN"})
        record = instances(cluster, "probed")
        assert_equal(record["probed:host1"]["metadata"], {"check": "http 503"}, "metadata")
        wait_for("the check's output", lambda: outputs(agent, "probed"), [("critical", "http 503")])
        server.wait_for_requests(2)
        assert_equal(instances(cluster, "probed"), record, "record after more failures")
        server.status = 200
        wait_for("the instance passes again", lambda: passing(agent, "probed"), ["probed"])
        put(agent, "agent/service/deregister/probed")


@check("node-check")
def node_check_affects_all_services(harness):
    cluster = harness.healthy_cluster()
    with own_agent(harness, cluster, name="host3") as agent:
        for id in "ab":
            register(agent, "hosted", ID=id)
        put(agent, "agent/check/register", {"Name": "disk", "TTL": "1h"})
        assert_equal(statuses(cluster, "hosted"), {"a:host3": "DOWN", "b:host3": "DOWN"}, "statuses")
        put(agent, "agent/check/deregister/disk")
        assert_equal(statuses(cluster, "hosted"), {"a:host3": "UP", "b:host3": "UP"}, "statuses without the check")


@check("maintenance")
def maintenance_drains_whatever_the_checks_say(harness):
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)
    register(agent, "repair", Check={"TTL": "1h", "Status": "passing"})
    for path, status in (
        ("service/maintenance/repair?enable=true&reason=upgrade", "DRAINING"),
        ("check/pass/service:repair", "DRAINING"),
        ("service/maintenance/repair?enable=False", "UP"),
        ("service/maintenance/repair?enable=True", "DRAINING"),
        ("check/fail/service:repair", None),
        ("service/maintenance/repair?enable=false", "DOWN"),
    ):
        put(agent, f"agent/{path}")
        assert_equal(passing(agent, "repair"), ["repair"] if status == "UP" else [], f"passing instances after {path}")
        if status:
            assert_equal(statuses(cluster, "repair"), {"repair:host1": status}, f"statuses after {path}")


@check("operator")
def operator_overrides_the_agent(harness):
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)
    register(agent, "managed", Check={"TTL": "1h", "Status": "passing"})
    cluster.cli("update", "managed/managed:host1", "--status", "DRAINING")
    for result in ("fail", "pass"):
        put(agent, f"agent/check/{result}/service:managed")
        assert_equal(statuses(cluster, "managed"), {"managed:host1": "DRAINING"}, f"statuses after {result}")
    cluster.cli("deregister", "managed/managed:host1")
    wait_for("the agent forgets the service", lambda: call(agent, "GET", "agent/service/managed").status, 404)
    assert_equal(statuses(cluster, "managed"), {}, "statuses")


@check("config-file")
def configured_services_are_registered_and_checked(harness):
    cluster = harness.healthy_cluster()
    with WebServer() as server:
        config = f"""
            [[services]]
            name = "configured"
            id = "checked"
            address = "127.0.0.1"
            port = {server.server_port}
            tags = ["blue"]
            metadata = {{ build = "42" }}
            check = "http://:{server.server_port}/health"
            check-interval = "200ms"

            [[services]]
            name = "configured"
            address = "10.0.0.2"
            port = 5432
        """
        with own_agent(harness, cluster, name="host4", config=config) as agent:
            wait_for("both services pass", lambda: passing(agent, "configured"), ["checked", "configured"])
            records = instances(cluster, "configured")
            assert_fields(records["checked:host4"], "record", address="127.0.0.1", tags=["blue"])
            assert_equal(records["checked:host4"]["metadata"].get("build"), "42", "metadata")
            assert_equal(len({record["leaseId"] for record in records.values()}), 2, "number of leases")
            server.status = 503
            wait_for_statuses(cluster, "configured", {"checked:host4": "DOWN", "configured:host4": "UP"})
