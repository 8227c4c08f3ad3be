"""Checks tokens in HTTP requests: REST endpoints, the Connect protocol, event streams and host name validation."""

from __future__ import annotations

import json
import re
import subprocess

from prove.checks import assert_equal, poll, require
from prove.client import grant_lease, new_instance, register

from ..support import CURL, EventStream, request, url
from .support import TIMEOUT_S, records, revoke, token_check

RECORD = '{"address": "10.0.0.1"}'
JSON = {"content-type": "application/json"}
PUBLIC_PATHS = ("/", "/livez", "/readyz", "/metrics", "/ui/", "/v1/openapi.json")


def bearer(token: str) -> dict:
    return {"authorization": f"Bearer {token}"}


def curl(server, path: str, token: str | None, *arguments) -> tuple:
    """Returns the status and the reason of the error, if there is one."""
    command = [*CURL, "-m", "10", "-w", r"\n%{http_code}", url(server, path), *arguments]
    command += ["--oauth2-bearer", token] if token else []
    body, _, status = subprocess.run(command, capture_output=True, text=True, check=True).stdout.rpartition("\n")
    return int(status), None if status == "200" else json.loads(body).get("reason")


@token_check("http-curl")
def curl_needs_a_token_with_the_grant(harness, cluster):
    server, token = cluster.follower(), cluster.create_token("curl", "--write", "curl", "--read", "seen")
    ok, invalid, forbidden = (200, None), (401, "TOKEN_INVALID"), (403, "NOT_ALLOWED")

    def put(service):
        return (f"/v1/services/{service}/a?permanent", "-X", "PUT", "-d", RECORD)

    def connect(method, body):
        return (f"/roster.v1.{method}", "--json", json.dumps(body))

    def connect_register(service):
        instance = {"key": {"service": service, "id": "b"}, "address": "10.0.0.1"}
        return connect("Registry/Register", {"instance": instance, "permanent": True})

    for version in ("--http1.1", "--http2-prior-knowledge"):
        for (path, *arguments), expected in [
            (put("curl"), ok),
            (put("seen"), forbidden),
            (("/v1/services/seen",), ok),
            (("/v1/services/other",), forbidden),
            (("/v1/services/other/missing",), forbidden),
            (("/v1/instances?service=seen&service=other",), forbidden),
            (("/v1/prometheus?service=seen",), ok),
            (("/v1/prometheus",), forbidden),
        ]:
            assert_equal(curl(server, path, token, version, *arguments), expected, f"{path} with the token")
            for wrong in (None, token[:-1]):
                assert_equal(curl(server, path, wrong, version, *arguments), invalid, f"{path} with {wrong}")
    # Connect's errors have another form, so only the status is compared.
    for (path, *arguments), status in [
        (connect_register("curl"), 200),
        (connect_register("seen"), 403),
        (connect("Registry/List", {"selector": {"allServices": True}}), 403),
        (connect("Auth/CreateToken", {"name": "mine", "grants": [{"role": "ADMIN"}]}), 403),
    ]:
        statuses = [curl(server, path, each, *arguments)[0] for each in (token, None)]
        assert_equal(statuses, [status, 401], f"statuses of {path} with and without the token")
    assert_equal((list(records(cluster, "curl")), records(cluster, "seen")), (["a", "b"], {}), "instances")
    assert_equal(request(server, "GET", "/v1/node").headers["www-authenticate"], "Bearer", "WWW-Authenticate")


@token_check("http-every-url")
def every_url_needs_a_token(harness, cluster):
    """Takes the URLs from the OpenAPI document, so that a new one is covered too."""
    server, lease_id = cluster.follower(), grant_lease(cluster.nodes[0], 60).lease.lease_id
    register(server.node, new_instance("hidden", "hidden"), lease=lease_id)
    cluster.cli("kv", "put", "hidden", "classified")
    token = cluster.create_token("elsewhere", "--write", "other/*", "--write-keys", "other/*")
    parameters, allowed = {"service": "hidden", "key": "hidden", "ttl": "60s", "revision": "1"}, []
    for template, operations in request(server, "GET", "/v1/openapi.json").ok()["paths"].items():
        path = re.sub(r"{\w+}", str(lease_id) if "leases" in template else "hidden", template)
        for method, operation in operations.items():
            names = [it["name"] for it in operation.get("parameters", []) if it["in"] == "query"]
            query = "&".join(f"{name}={text}" for name, text in parameters.items() if name in names)
            body = None
            if "requestBody" in operation and "leases" not in path:
                body = {"weight": 1} if method == "patch" else json.loads(RECORD)
            if path == "/v1/watches":
                watch = {"selector": {"services": {"names": ["hidden"]}}}
                body = {"requests": [{"create": {"watchId": 1, "watch": watch}}]}
            arguments = (server, method.upper(), f"{path}?{query}" if query else path, body)
            request(*arguments, JSON).error(401, "TOKEN_INVALID")
            response = request(*arguments, JSON | bearer(token))
            if path == "/v1/watches":
                # Each watch of the stream has its own result.
                require(re.fullmatch(rb"event: canceled\n.*NOT_ALLOWED.*\n\n", response.body), f"{response}")
            elif response.status == 200:
                allowed.append(f"{method.upper()} {template}")
            else:
                response.error(403, "NOT_ALLOWED")
    expected = ["GET /v1/caller", "GET /v1/cluster", "GET /v1/datacenters", "GET /v1/node"]
    expected += ["GET /v1/service-metrics", "GET /v1/timeline", "POST /v1/leases"]
    assert_equal(sorted(allowed), expected, "URLs that any token may use")
    for path in PUBLIC_PATHS:
        response = request(server, "GET", path)
        require(response.status == 200 and b"elsewhere" not in response.body, f"{response}, want 200 and no names")
    require(b'"hidden"' not in request(server, "GET", "/metrics").body, "the metrics name a service")


@token_check("http-events")
def event_stream_ends_with_its_token(harness, cluster):
    server, token = cluster.follower(), cluster.create_token("events", "--read", "events")
    accept = {"accept": "text/event-stream"}
    request(server, "GET", "/v1/services/events", headers=accept).error(401, "TOKEN_INVALID")
    request(server, "GET", "/v1/services", headers=accept | bearer(token)).error(403, "NOT_ALLOWED")
    with EventStream(server, "/v1/services/events", bearer(token)) as stream:
        register(server.node, new_instance("events", "before"), permanent=True)
        stream.until("the first instance", lambda event: "before" in str(event.data))
        revoke(cluster, "events")
        register(server.node, new_instance("events", "too-late"), permanent=True)
        failure = stream.until("the failure", lambda event: event.name == "failed")
        assert_equal(failure.data["reason"], "TOKEN_INVALID", "reason")
        poll("the stream ends", lambda: stream.ended, TIMEOUT_S)
    require("too-late" not in str(stream.events), "the stream has a change from after the revocation")


@token_check("http-large-body")
def token_is_checked_before_a_large_body_is_parsed(harness, cluster):
    server, path, body = cluster.follower(), "/v1/services/large/a?permanent", b"[" * (17 << 10)
    request(server, "PUT", path, body, JSON).error(401, "TOKEN_INVALID")
    request(server, "PUT", path, body, JSON | bearer(cluster.token)).error(400)


@token_check("http-host")
def only_a_valid_token_makes_any_host_name_work(harness, cluster):
    server, host = cluster.follower(), {"host": "balancer.example"}
    request(server, "GET", "/v1/services", headers=host | bearer(cluster.token)).ok()
    # With DNS rebinding, an attacker's page can set any header. A made-up token must not bypass the host name check and
    # give that page anonymous access.
    cluster.cli("auth", "anonymous", "read")
    try:
        cluster.wait_ready()
        request(server, "GET", "/v1/services").ok()
        request(server, "GET", "/v1/services", headers=host | bearer(cluster.token[:-1])).error(401)
        for header in ("Bearer guess", "Bearer ", "Basic Zm9vOmJhcg==", ""):
            request(server, "GET", "/v1/services", headers=host | {"authorization": header}).error(403)
        request(server, "GET", "/v1/services", headers=host | {"token": "guess"}).error(403)
    finally:
        cluster.cli("auth", "anonymous", "none")
        cluster.wait_ready()
