"""Checks the REST endpoints that write."""

from __future__ import annotations

import time

from prove.checks import assert_equal, check, poll, require
from prove.client import new_instance, register

from ..support import request

INSTANCE = {"address": "10.0.0.1", "ports": [{"name": "http", "number": 80}]}


@check("writes-instances")
def writes_change_instances(harness):
    server = harness.healthy_cluster().follower()
    path = "/v1/services/written/a"
    created = request(server, "PUT", f"{path}?permanent&expect=0", INSTANCE).ok()["instance"]
    assert_equal((created["leaseId"], created["ttl"]), ("0", None), "lease of a permanent instance")
    conflict = request(server, "PUT", f"{path}?permanent&expect=0", INSTANCE).error(409, "REVISION_MISMATCH")
    assert_equal((conflict["code"], conflict["outcome"]), ("ABORTED", "not_applied"), "code and outcome")

    patch = {"status": "DRAINING", "weight": 5, "addTags": ["x"], "setMetadata": {"k": "v"}, "incarnation": "1"}
    patched = request(server, "PATCH", path, patch).ok()["instance"]
    actual = [patched[field] for field in ("status", "weight", "tags", "metadata", "address")]
    assert_equal(actual, ["DRAINING", 5, ["x"], {"k": "v"}, "10.0.0.1"], "fields after PATCH")
    # What GET returns must be a valid body for PUT.
    assert_equal(request(server, "PUT", f"{path}?permanent", patched).ok()["outcome"], "UNCHANGED", "round trip")
    replaced = request(server, "PUT", f"{path}?permanent", INSTANCE).ok()["instance"]
    assert_equal((replaced["status"], replaced["tags"]), ("UP", []), "fields after another PUT")

    request(server, "PUT", "/v1/services/written/b?permanent", patched).error(400)
    request(server, "PUT", f"{path}?permanent&ttl=1m", INSTANCE).error(400)
    invalid = request(server, "PUT", path, {**INSTANCE, "weight": 70_000}).error(400, "INVALID_FIELD")
    require("weight" in invalid["details"]["fieldViolations"][0]["field"], f"the error names another field: {invalid}")
    request(server, "DELETE", f"{path}?expect={created['modRevision']}").error(409, "REVISION_MISMATCH")
    assert_equal([request(server, "DELETE", path).ok()["existed"] for _ in range(2)], [True, False], "existed")
    request(server, "PATCH", path, patch).error(404, "INSTANCE_NOT_FOUND")
    return "PUT, PATCH and DELETE, with preconditions"


@check("writes-leases")
def leases_renew_without_undoing_a_drain(harness):
    server = harness.healthy_cluster().follower()
    lease = request(server, "POST", "/v1/leases?ttl=1h", {}).ok()["lease"]["leaseId"]
    request(server, "PUT", f"/v1/services/leased/a?lease={lease}", INSTANCE).ok()
    request(server, "PATCH", "/v1/services/leased/a", {"status": "DRAINING"}).ok()
    assert_equal(request(server, "PUT", f"/v1/leases/{lease}").ok()["results"][0]["outcome"], "RENEWED", "renewal")
    assert_equal(request(server, "GET", "/v1/services/leased/a").ok()["instance"]["status"], "DRAINING", "status")
    assert_equal([key["id"] for key in request(server, "GET", f"/v1/leases/{lease}").ok()["instances"]], ["a"], "ids")

    def listed(query=""):
        return [entry["leaseId"] for entry in request(server, "GET", f"/v1/leases{query}").ok()["leases"]]

    neglected = request(server, "POST", f"/v1/leases?ttl=3s&id={2**62 + 21}", {}).ok()["lease"]["leaseId"]
    assert_equal(neglected, str(2**62 + 21), "chosen lease id")
    poll("the neglected lease is late", lambda: listed("?late") == [neglected], 10)
    require(lease in listed(), f"lease {lease} isn't listed")
    request(server, "DELETE", f"/v1/leases/{neglected}").ok()

    assert_equal(request(server, "DELETE", f"/v1/leases/{lease}").ok()["removed"], 1, "instances removed")
    request(server, "GET", f"/v1/leases/{lease}").error(404, "LEASE_NOT_FOUND")

    def confirmed_renewal():
        response = request(server, "PUT", f"/v1/leases/{lease}")
        return response.status != 503 and response

    # The node only waits 250 ms for the commit of a lease that it doesn't have.
    poll("a renewal is confirmed", confirmed_renewal, 10).error(404, "LEASE_NOT_FOUND")
    return "grant, renew, list, list late, revoke; 404 afterwards"


@check("writes-idempotency-key")
def retries_with_a_key_are_applied_once(harness):
    cluster = harness.healthy_cluster()

    def post(server, instance=INSTANCE, **headers):
        return request(server, "POST", "/v1/services/retried?permanent", instance, headers)

    key = {"idempotency-key": "first"}
    with_key = {post(server, **key).ok()["instance"]["key"]["id"] for server in cluster}
    without_key = {post(server).ok()["instance"]["key"]["id"] for server in cluster}
    assert_equal((len(with_key), len(without_key)), (1, 3), "instances created with and without a key")
    post(cluster["n1"], {"address": "10.0.0.2"}, **key).error(400, "INVALID_FIELD")

    # The node adds an incarnation to this PUT. That must not make the retry look like a different request.
    path, key = "/v1/services/retried/a", {"idempotency-key": "second"}
    register(cluster["n1"].node, new_instance("retried", "a", incarnation=7), permanent=True)
    first = request(cluster["n1"], "PUT", f"{path}?permanent", INSTANCE, key).ok()
    request(cluster["n1"], "DELETE", path).ok()
    retry = request(cluster["n2"], "PUT", f"{path}?permanent", INSTANCE, key).ok()
    assert_equal(retry["outcome"], first["outcome"], "outcome of the retry")
    request(cluster["n2"], "GET", path).error(404)
    return "one instance from three attempts on three nodes; a late retry doesn't undo a DELETE"


@check("writes-incarnations")
def put_takes_over_from_a_grpc_client(harness):
    server = harness.healthy_cluster().follower()
    path, incarnation = "/v1/services/taken/a", time.time_ns()
    register(server.node, new_instance("taken", "a", address="10.9.9.9", incarnation=incarnation), permanent=True)
    request(server, "PUT", f"{path}?permanent", {**INSTANCE, "incarnation": "1"}).error(400, "FENCED")
    request(server, "DELETE", f"{path}?incarnation=1").error(400, "FENCED")
    outcomes = [request(server, "PUT", f"{path}?permanent", INSTANCE).ok()["outcome"] for _ in range(2)]
    assert_equal(outcomes, ["CHANGED", "UNCHANGED"], "outcomes of two PUTs over a gRPC client's record")

    request(server, "DELETE", path).ok()
    outcomes = [request(server, "PUT", f"{path}?permanent", INSTANCE).ok()["outcome"] for _ in range(2)]
    assert_equal(outcomes, ["CREATED", "UNCHANGED"], "outcomes of two PUTs over a tombstone")
    register(server.node, new_instance("taken", "a", incarnation=time.time_ns()), permanent=True)
    return "PUT replaces a record and a tombstone, and a restarted gRPC client takes over again"
