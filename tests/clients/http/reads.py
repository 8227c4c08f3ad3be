"""Checks the REST endpoints that read."""

from __future__ import annotations

from prove.checks import assert_equal, check, poll, require

from ..support import request

NAMESPACE = "namespace=shop"
INSTANCES = {
    "pay/a": {"zone": "a", "region": "eu", "tags": ["blue"], "metadata": {"build": "42"}},
    "pay/b": {"zone": "b", "tags": ["blue", "canary"], "metadata": {"build": "43"}, "status": "DRAINING"},
    "pay/c": {"zone": "b", "weight": 0},
    "payroll/d": {"ports": [{"name": "http", "number": 80}, {"name": "metrics", "number": 9100}]},
    "search/e": {"address": "2001:db8::1"},
}
EXPECTED_IDS = {
    "/v1/services/pay?": "abc",
    "/v1/services/pay?serving": "a",
    "/v1/services/pay?serving=false": "abc",
    "/v1/services/pay?status=draining": "b",
    "/v1/services/pay?status=up&status=DRAINING": "abc",
    "/v1/services/pay?zone=b": "bc",
    "/v1/services/pay?region=eu": "a",
    "/v1/services/pay?tag=blue": "ab",
    "/v1/services/pay?tag=blue&tag=canary": "b",
    "/v1/services/pay?meta=build": "ab",
    "/v1/services/pay?meta=build%3D43": "b",
    "/v1/services/pay?serving&zone=a&tag=blue&meta=build:42&status=up": "a",
    "/v1/services/pay?stale&max-age=1m": "abc",
    "/v1/services/unknown?": "",
    "/v1/instances?": "abcde",
    "/v1/instances?service=payroll&service=search": "de",
    "/v1/instances?prefix=pay": "abcd",
}


def shop(harness):
    """Registers `INSTANCES` in their own namespace, and returns a follower that has applied them."""
    server = harness.healthy_cluster().follower()
    for path, fields in INSTANCES.items():
        instance = {"address": "10.0.0.1", "ports": [{"name": "http", "number": 80}], **fields}
        request(server, "PUT", f"/v1/services/{path}?{NAMESPACE}&permanent", instance).ok()
    request(server, "GET", "/v1/namespaces").ok()
    return server


def ids(response: dict) -> str:
    """Concatenates the ids of the listed instances."""
    return "".join(instance["key"]["id"] for instance in response["instances"])


@check("reads-filters")
def filters_select_instances(harness):
    server = shop(harness)
    for path, expected in EXPECTED_IDS.items():
        assert_equal(ids(request(server, "GET", f"{path}&{NAMESPACE}".replace("?&", "?")).ok()), expected, path)
    assert_equal(ids(request(server, "GET", "/v1/services/pay").ok()), "", "instances in the default namespace")
    assert_equal(ids(request(server, "GET", "/v1/services/pay?all-namespaces").ok()), "abc", "all namespaces")
    for query, name in [("zoen=a", "zoen"), ("stale&stale", "stale"), ("max-age=1s", "max"), ("status=fine", "fine")]:
        error = request(server, "GET", f"/v1/services/pay?{query}").error(400)
        require(name in str(error), f"the error for ?{query} doesn't mention {name}: {error}")
    return f"{len(EXPECTED_IDS) + 2} queries; misspelled, repeated and invalid parameters are rejected"


@check("reads-pages")
def pages_and_read_options_work(harness):
    server = shop(harness)
    pages, token = [], ""
    while token or not pages:
        query = f"{NAMESPACE}&page-size=2" + (f"&page-token={token}" if token else "")
        page = request(server, "GET", f"/v1/instances?{query}").ok()
        pages.append(ids(page))
        token = page["nextPageToken"]
    assert_equal(pages, ["ab", "cd", "e"], "pages")
    assert_equal(page["header"]["stale"], False, "stale by default")
    revision = page["header"]["revision"]
    found = request(server, "GET", f"/v1/services/pay/a?{NAMESPACE}&stale&min-revision={revision}").ok()
    assert_equal((found["header"]["stale"], found["instance"]["zone"]), (True, "a"), "stale read")
    request(server, "GET", f"/v1/services/pay/missing?{NAMESPACE}").error(404, "INSTANCE_NOT_FOUND")
    return "three pages, a stale read and a 404"


@check("reads-summaries")
def summaries_count_instances(harness):
    server = shop(harness)
    services = request(server, "GET", f"/v1/services?{NAMESPACE}").ok()["services"]
    counts = [(service["service"], service["up"], service["draining"]) for service in services]
    assert_equal(counts, [("pay", 2, 1), ("payroll", 1, 0), ("search", 1, 0)], "services")
    namespaces = request(server, "GET", "/v1/namespaces").ok()["namespaces"]
    require({"namespace": "shop", "services": 3, "instances": 5} in namespaces, f"namespaces: {namespaces}")

    def targets(query):
        groups = request(server, "GET", f"/v1/prometheus?{NAMESPACE}&{query}").ok()
        return {group["labels"]["__meta_roster_id"]: group["targets"] for group in groups}

    expected = {"d": ["10.0.0.1:9100"], "e": ["[2001:db8::1]:80"]}
    assert_equal(targets("service=payroll&service=search"), expected, "Prometheus targets")
    assert_equal(targets("service=payroll&port=http"), {"d": ["10.0.0.1:80"]}, "Prometheus targets with a port")
    return "services, namespaces and Prometheus targets"


@check("reads-changes")
def changes_explain_an_instance(harness):
    server = harness.healthy_cluster().leader()
    for id in "ab":
        request(server, "PUT", f"/v1/services/changing/{id}?permanent", {"address": "10.0.0.1"}).ok()
    request(server, "PATCH", "/v1/services/changing/a", {"status": "DRAINING"}).ok()
    request(server, "DELETE", "/v1/services/changing/a").ok()
    events = request(server, "GET", "/v1/changes?service=changing&id=a").ok()["events"]
    statuses = [tuple(event[side] and event[side]["status"] for side in ("before", "after")) for event in events]
    assert_equal(statuses, [("DRAINING", None), ("UP", "DRAINING"), (None, "UP")], "changes, newest first")
    assert_equal(events[0]["reason"], "DEREGISTERED", "reason for the removal")
    for limit, expected in [(3, (3, True)), (10, (4, False))]:
        page = request(server, "GET", f"/v1/changes?service=changing&limit={limit}").ok()
        assert_equal((len(page["events"]), page["more"]), expected, f"changes of the service with limit {limit}")
    return "history of an instance and of a service"


@check("reads-cluster")
def cluster_reports_all_nodes(harness):
    cluster = harness.healthy_cluster()
    server = cluster.follower()

    def roles():
        members = request(server, "GET", "/v1/cluster").ok()["members"]
        return sorted(member["status"]["role"] if member["status"] else member["error"] for member in members)

    poll("all nodes report their roles", lambda: roles() == ["follower", "follower", "leader"], 10)
    assert_equal(request(server, "GET", "/v1/node").ok()["header"]["node"], server.name, "name of the node")
    assert_equal(request(server, "GET", "/v1/settings").ok()["settings"]["maxLeases"], "1000000", "maxLeases")
    return "cluster, node and settings"
