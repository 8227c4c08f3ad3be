"""Sends invalid input to every URL. Each request must get a clear error, and none may change the registry.

The REST endpoints and their parameters come from the OpenAPI document, and the Connect paths from `proto/`, so that new
ones are covered automatically.
"""

from __future__ import annotations

import json
import re
import socket
from contextlib import closing, suppress
from urllib.parse import quote

from prove.checks import assert_equal, check, require
from prove.stubs import pb

from ..support import REQUEST_TIMEOUT_S, Response, mutate, registry_state, request

MAX_MESSAGE_LENGTH = 2000
JSON = {"content-type": "application/json"}
INSTANCE = {"address": "10.0.0.1", "ports": [{"name": "http", "number": 80}], "metadata": {"k": "v"}}
# No parameter and no part of a path accepts these.
INVALID_VALUES = [b"\0", b"\xff\xfe", b"a\r\nb: c", b"\x1b[31m", b"\x01" + b"9" * 10_000]
INVALID_BODIES = [
    b"{",
    b"[]",
    b'"text"',
    b"{} {}",
    b"\xff\xfe",
    b'{"unknownField": 1}',
    b'{"' + b"x" * 100_000 + b'": 1}',
    b'{"key": 1e999, "read": 1e999}',
    b"[" * 100_000,
    b'{"key":' * 10_000,
]
REQUESTS_BY_HEADER = {
    "last-event-id": ("GET", "/v1/services/web", None, {"accept": "text/event-stream"}),
    "idempotency-key": ("DELETE", "/v1/services/web/a", None, {}),
    "connect-timeout-ms": ("POST", "/roster.v1.Registry/ListServices", {}, {}),
    "host": ("DELETE", "/v1/services/web/a", None, {}),
}
RANDOM_BODIES = 20
RAW_REQUESTS = 500


def find_problem(response: Response) -> str | None:
    """Returns None if the response is a 4xx error with a code and a short message. Otherwise, describes the problem."""
    if not 400 <= response.status < 500:
        return "want 4xx"
    error = response.json()
    if not error.get("code") or not error.get("message"):
        return "want a code and a message"
    if len(error["message"]) > MAX_MESSAGE_LENGTH:
        return f"the message has {len(error['message'])} characters"
    return None


def invalid_bodies(rng, valid: dict):
    """Yields bodies that no call accepts."""
    yield from INVALID_BODIES
    text = json.dumps(valid).encode()
    for _ in range(RANDOM_BODIES):
        # An unescaped control character is invalid anywhere in JSON.
        body = mutate(rng, text)
        position = rng.randrange(len(body) + 1)
        yield body[:position] + b"\x01" + body[position:]


def rest_endpoint_requests(rng, document: dict, existing: dict):
    """Yields the arguments of requests that are each invalid in one place. `existing` has the path parameters."""
    for template, operations in document["paths"].items():
        if not template.startswith("/v1/"):
            continue
        path = template.format(**existing)
        yield "TRACE", path, None
        for method, operation in operations.items():
            method = method.upper()
            valid = {"status": "DOWN"} if method == "PATCH" else INSTANCE
            body = json.dumps(valid).encode() if "requestBody" in operation else None
            parameters = operation.get("parameters", [])
            required = {p["name"]: existing[p["name"]] for p in parameters if p["in"] == "query" and p.get("required")}
            # Without a key, the other parameters wouldn't be examined.
            required |= {"key": "k"} if any(p["name"] == "key" for p in parameters) else {}

            def with_query(path, required=required, **query):
                return path + "?" + "&".join(f"{name}={value}" for name, value in {**required, **query}.items())

            for value in map(quote, INVALID_VALUES):
                yield method, with_query(path, **{value: "1"}), body
                for parameter in parameters:
                    replaced = {parameter["name"]: value}
                    if parameter["in"] == "path":
                        yield method, with_query(template.format(**{**existing, **replaced})), body
                    elif parameter["in"] == "query":
                        yield method, with_query(path, **replaced), body
            if body and not template.startswith("/v1/leases"):
                yield from ((method, with_query(path), invalid) for invalid in invalid_bodies(rng, valid))
    for path in ("/v1", "/v1/unknown", "/v1/services/web/a/b", "/v1/services//a", "/v2/services", "/%ff"):
        yield "GET", path, None


def connect_requests(rng):
    """Yields the arguments of invalid requests for each unary gRPC method."""
    for service in (service for file in pb.files for service in file.services_by_name.values()):
        yield "POST", f"/{service.full_name}/Unknown", b"{}"
        for method in (method for method in service.methods if not method.server_streaming):
            path = f"/{service.full_name}/{method.name}"
            yield "PUT", path, b"{}"
            yield from (("POST", path, body) for body in invalid_bodies(rng, {"instance": INSTANCE}))


def send_raw(server, data: bytes) -> bytes:
    """Sends bytes on a new connection, closes its sending side, and returns all that the node sends back."""
    received = b""
    with socket.create_connection(("127.0.0.1", server.client_port), REQUEST_TIMEOUT_S) as connection:
        with suppress(ConnectionError):
            connection.sendall(data)
            with suppress(OSError):
                connection.shutdown(socket.SHUT_WR)
            while chunk := connection.recv(65536):
                received += chunk
    return received


@check("bad-input")
def invalid_requests_change_nothing(harness):
    with closing(harness.new_cluster("bad-input").start()) as cluster:
        server = cluster.follower()
        lease = request(server, "PUT", "/v1/services/web/a?ttl=1h", INSTANCE).ok()["instance"]["leaseId"]
        existing = {"service": "web", "id": "a", "lease": lease, "ttl": "1h"}
        document = request(server, "GET", "/v1/openapi.json").ok()
        before = registry_state(cluster)

        requests = [*rest_endpoint_requests(harness.rng, document, existing), *connect_requests(harness.rng)]
        responses = [request(server, method, path, body, JSON) for method, path, body in requests]
        for header, (method, path, body, headers) in REQUESTS_BY_HEADER.items():
            for value in ("\xff\xfe", "9" * 10_000):
                responses.append(request(server, method, path, body, {**headers, header: value}))
        for path in ("/ui/../../Cargo.toml", "/ui/%2e%2e%2fmod.rs", "/ui//etc/passwd", "/ui/%00"):
            assert_equal(request(server, "GET", path).status, 404, f"status of {path}")

        # Mutations of these requests may be valid, but can't be writes.
        reads = [
            b"GET /v1/services/web?serving&meta=k:v&page-size=1 HTTP/1.1\r\nhost: localhost\r\n\r\n",
            b"POST /roster.v1.Registry/ListServices HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
            b"transfer-encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0\0\0\3\1\5\0\0\0\1\x82\x86\x84",
        ]
        for _ in range(RAW_REQUESTS):
            data = mutate(harness.rng, harness.rng.choice(reads))
            response = send_raw(server, data)
            require(not re.match(rb"HTTP/1\.\d 50[0234]", response), f"{data!r} returned {response[:300]!r}")

        assert_equal(registry_state(cluster), before, "state of the registry")
        cluster.assert_same_state()
    problems = [f"{problem}: {response}" for response in responses if (problem := find_problem(response))]
    (cluster.root / "problems.txt").write_text("\n".join(problems))
    require(not problems, f"{len(problems)} unclear responses, listed in {cluster.root}/problems.txt: {problems[:1]}")
    return f"{len(responses)} invalid requests got a clear 4xx; {RAW_REQUESTS} corrupt ones did no harm"
