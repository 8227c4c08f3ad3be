"""The HTTP client and the clusters that the suites share."""

from __future__ import annotations

import json
import random
import socket
import subprocess
import threading
import time
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException, HTTPMessage
from typing import Callable

from prove.checks import assert_equal, poll, require
from prove.cluster import Cluster, Server
from prove.runner import Harness

REQUEST_TIMEOUT_S = 15.0
CURL = ["curl", "--silent", "--show-error", "--noproxy", "*"]


def start_tls_cluster(harness: Harness, size: int = 3, **other_flags) -> tuple[Cluster, dict]:
    """Starts a cluster with TLS, and returns it and its TLS flags. It also allows plain text, for the harness, and
    therefore starts without tokens."""
    cluster = harness.new_cluster("tls", size=size)
    subprocess.run([harness.binary, "cert", cluster.root / "certs", "node"], capture_output=True, check=True)
    flags = {"tls": cluster.root / "certs" / "node", "tls_optional": True}
    for server in cluster:
        server.start(**flags, **other_flags)
    cluster.wait_ready()
    return cluster, flags


def lock_out_anonymous_callers(cluster: Cluster) -> Cluster:
    """Makes a cluster require tokens. Its gRPC clients and its `cli` get an admin token."""
    cluster.create_admin_token()
    cluster.cli("auth", "anonymous", "none")
    cluster.wait_ready()
    return cluster


def registry_state(cluster: Cluster) -> dict:
    """Returns everything that clients can change. Unlike the state hash, it doesn't change as lease time advances."""
    revision, instances = cluster.assert_same_lists()
    server = cluster.leader()
    leases = [(lease["leaseId"], lease["ttl"]) for lease in request(server, "GET", "/v1/leases").ok()["leases"]]
    settings = request(server, "GET", "/v1/settings").ok()["settings"]
    return {"revision": revision, "instances": instances, "leases": leases, "settings": settings}


def url(server: Server, path: str = "") -> str:
    """Returns the URL of `path` on a node."""
    return f"http://{server.client_address}{path}"


@dataclass
class Response:
    """A complete HTTP response. `request` describes the request in failure messages."""

    request: str
    status: int
    headers: HTTPMessage
    body: bytes

    def __str__(self):
        return f"{self.request[:150]!r} returned {self.status} {self.body[:200]!r}"

    def json(self):
        """Asserts that the body is JSON, and returns it."""
        require(self.headers.get_content_type() == "application/json", f"{self}, want JSON")
        return json.loads(self.body)

    def ok(self):
        """Asserts that the request succeeded, and returns the JSON body."""
        require(self.status == 200, f"{self}, want 200")
        return self.json()

    def error(self, status: int, reason: str | None = None) -> dict:
        """Asserts that a request to a REST endpoint failed with `status` and `reason`, and returns the error."""
        require(self.status == status, f"{self}, want {status}")
        error = self.json()
        require(all(error.get(field) for field in ("code", "reason", "message")), f"{self}, want a complete error")
        if reason is not None:
            assert_equal(error["reason"], reason, f"reason of {self}")
        return error


def request(server: Server, method: str, path: str, body=None, headers: dict | None = None) -> Response:
    """Sends a request over HTTP/1.1. A body other than `bytes` is sent as JSON."""
    headers = dict(headers or {})
    if body is not None and not isinstance(body, bytes):
        body = json.dumps(body).encode()
        headers.setdefault("content-type", "application/json")
    connection = HTTPConnection(server.client_address, timeout=REQUEST_TIMEOUT_S)
    try:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return Response(f"{method} {path}", response.status, response.headers, response.read())
    finally:
        connection.close()


@dataclass
class Event:
    """A server-sent event. `received_at` is a `time.monotonic` value."""

    name: str
    id: str | None
    data: dict
    received_at: float


def parse_events(lines):
    """Yields the server-sent events in an iterable of lines."""
    fields: dict = {}
    for line in lines:
        name, _, value = line.decode().rstrip("\r\n").partition(":")
        if name:
            fields[name] = value.removeprefix(" ")
        elif not value and "data" in fields:
            yield Event(fields.get("event", "message"), fields.get("id"), json.loads(fields["data"]), time.monotonic())
            fields = {}


class EventStream:
    """A stream of server-sent events, which a background thread appends to `events`."""

    def __init__(self, server: Server, path: str, headers: dict | None = None):
        self.events: list[Event] = []
        self._next_index = 0
        connection = HTTPConnection(server.client_address, timeout=REQUEST_TIMEOUT_S)
        connection.request("GET", path, headers={"accept": "text/event-stream", **(headers or {})})
        self._socket = connection.sock
        response = connection.getresponse()
        actual = (response.status, response.headers.get_content_type())
        assert_equal(actual, (200, "text/event-stream"), f"response to GET {path}")
        self._thread = threading.Thread(target=self._read, args=(connection, response), daemon=True)
        self._thread.start()

    def _read(self, connection, response) -> None:
        try:
            for event in parse_events(response):
                self.events.append(event)
        except (OSError, HTTPException):
            pass  # The node was killed, or the stream was closed.
        finally:
            connection.close()

    @property
    def ended(self) -> bool:
        """Returns True if no more events will arrive."""
        return not self._thread.is_alive()

    def until(self, description: str, predicate: Callable[[Event], bool], timeout_s: float = 15.0) -> Event:
        """Consumes events until one satisfies `predicate`, and returns it."""

        def find():
            while self._next_index < len(self.events):
                self._next_index += 1
                if predicate(event := self.events[self._next_index - 1]):
                    return event
            return None

        return poll(description, find, timeout_s, interval_s=0.01)

    def close(self) -> None:
        """Closes the stream."""
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # The stream has already ended.

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


def mutate(rng: random.Random, data: bytes) -> bytes:
    """Returns `data` with up to three random parts replaced, inserted, removed or repeated."""
    result = bytearray(data)
    for _ in range(rng.randint(1, 3)):
        start = rng.randrange(len(result) + 1)
        part = slice(start, start + rng.choice([0, 1, 1, 4, len(result)]))
        result[part] = rng.choice([b"", rng.randbytes(1), rng.randbytes(4), b"\xff" * 10, result[part] * 2])
    return bytes(result)
