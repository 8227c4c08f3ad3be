"""Checks that a web page can't use a visitor's browser to read or change the registry."""

from __future__ import annotations

import json
from contextlib import closing

from prove.checks import assert_equal, check, require
from prove.client import new_instance
from prove.stubs import pb

from ..support import request

ORIGIN = {"origin": "http://evil.example"}
# A page can send these content types to another origin without a preflight request.
SIMPLE_CONTENT_TYPES = [
    None,
    "text/plain",
    "text/plain; application/json",
    "text/plain;x=application/grpc",
    "application/x-www-form-urlencoded",
    "multipart/form-data; boundary=x",
]
INSTANCE = {"key": {"service": "forged", "id": "a"}, "address": "10.6.6.6"}


def grpc_frame() -> bytes:
    """Returns a Register request as gRPC would send it."""
    message = pb.RegisterRequest(instance=new_instance("forged", "a"), permanent=True).SerializeToString()
    return b"\0" + len(message).to_bytes(4, "big") + message


def assert_nothing_was_forged(server) -> None:
    assert_equal(request(server, "GET", "/v1/services/forged").ok()["instances"], [], "forged instances")


@check("forged-requests")
def cross_origin_requests_fail(harness):
    server = harness.healthy_cluster()["n1"]
    posts = [
        ("/v1/services/forged?permanent", json.dumps(INSTANCE).encode()),
        ("/v1/leases?ttl=1h", b""),
        ("/roster.v1.Registry/Register", json.dumps({"instance": INSTANCE}).encode()),
        ("/roster.v1.Registry/Register", grpc_frame()),
    ]
    for path, body in posts:
        for content_type in SIMPLE_CONTENT_TYPES:
            headers = {**ORIGIN, "content-type": content_type} if content_type else ORIGIN
            response = request(server, "POST", path, body, headers)
            require(response.status == 415, f"with content type {content_type}: {response}, want 415")

    preflight = {**ORIGIN, "access-control-request-method": "PUT", "access-control-request-headers": "content-type"}
    for path in ("/v1/services/forged/a", "/v1/services", "/roster.v1.Registry/Register"):
        for response in (request(server, "OPTIONS", path, None, preflight), request(server, "GET", path, None, ORIGIN)):
            cors_headers = [name for name in response.headers if name.lower().startswith("access-control-")]
            assert_equal(cors_headers, [], f"CORS headers of {response.request}")
    assert_nothing_was_forged(server)
    return f"{len(posts) * len(SIMPLE_CONTENT_TYPES)} POSTs that need no preflight get 415; CORS is off"


@check("rebound-requests")
def requests_for_other_hosts_fail(harness):
    with closing(harness.new_cluster("allowed-host", size=1)) as cluster:
        server = cluster["n1"].start(allowed_host="roster.example,other.example")
        cluster.wait_ready()
        for host in ("localhost", "LOCALHOST:1", "10.0.0.1:7400", "[::1]:7400", "roster.example:7400", "other.example"):
            request(server, "GET", "/v1/services", headers={"host": host}).ok()

        requests = [
            *(("GET", path, None, {}) for path in ("/", "/ui/", "/v1/services", "/v1/openapi.json")),
            ("GET", "/v1/services", None, {"accept": "text/event-stream"}),
            ("PUT", "/v1/services/forged/a", INSTANCE, {}),
            ("POST", "/roster.v1.Registry/Register", {"instance": INSTANCE}, {}),
        ]
        hosts = ["evil.example:7400", "localhost.evil.example", "127.0.0.1.evil.example", "evil.roster.example"]
        for host in hosts:
            for method, path, body, headers in requests:
                response = request(server, method, path, body, {"host": host, **headers})
                require(response.status == 403, f"with host {host}: {response}, want 403")
                require(b"--allowed-host" in response.body, f"{response}, want advice on --allowed-host")
        for path in ("/livez", "/readyz", "/metrics"):
            assert_equal(request(server, "GET", path, headers={"host": hosts[0]}).status, 200, f"status of {path}")

        # After rebinding, a page can send any content type, but only over HTTP/1.1.
        for host in (hosts[0], "localhost"):
            for content_type in ("application/grpc", "application/grpc+proto", "application/grpc-web"):
                headers = {"host": host, "content-type": content_type, "te": "trailers"}
                response = request(server, "POST", "/roster.v1.Registry/Register", grpc_frame(), headers)
                require(400 <= response.status < 500, f"with {content_type} and host {host}: {response}, want 4xx")
        assert_nothing_was_forged(server)
    return f"{len(hosts) * len(requests)} requests for other hosts get 403; gRPC over HTTP/1.1 is refused"
