"""Clusters, clients and assertions that the etcd checks share."""

from __future__ import annotations

import json
import os
import queue
import sys
from pathlib import Path

import etcd3
import grpc
from etcd3 import etcdrpc
from etcd3.utils import increment_last_byte
from prove.checks import CheckFailed, assert_equal, poll, require
from prove.client import CHANNEL_OPTIONS
from prove.cluster import Cluster, Process, Server, child_env

from ..agent import start_cluster
from ..etcd3_messages import PROGRAM_VARIABLES
from ..support import request

TIMEOUT_S = 15
HOST = "10.0.0.1"
# etcd's lease ids are Roster's with this bit inverted.
LEASE_BIT = 1 << 62
PROGRAMS = Path(__file__).parents[1] / "programs"
VERSIONS = ("old", "new")


def shared_cluster(harness) -> Cluster:
    """Returns a cluster with the default mounts. Checks must not inject faults into it."""
    return harness.fixture("etcd", lambda: start_cluster(harness, "etcd"))


def connect(server: Server) -> etcd3.Etcd3Client:
    """Returns a python-etcd3 client of a node."""
    return etcd3.client("127.0.0.1", server.client_port, timeout=TIMEOUT_S, grpc_options=CHANNEL_OPTIONS)


def shared_client(harness) -> tuple[Server, etcd3.Etcd3Client]:
    """Returns a follower of the shared cluster, and a client of it."""
    server = shared_cluster(harness).follower()
    return server, connect(server)


def key(service: str, port: int) -> bytes:
    """Returns the key of an instance in the default mount."""
    return f"/services/{service}/{HOST}:{port}".encode()


def value(port: int) -> bytes:
    """Returns the value of an instance in the default mount."""
    return json.dumps({"host": HOST, "port": port}).encode()


def put(client, service: str, port: int, **options) -> int:
    """Puts an instance into the default mount, and returns the revision."""
    return client.put(key(service, port), value(port), **options).header.revision


def prefix(text: str) -> dict:
    """Returns the fields of a request for all keys that begin with `text`."""
    return {"key": text.encode(), "range_end": increment_last_byte(text.encode())}


def get_range(client, **fields):
    """Calls Range. python-etcd3's own methods ignore most options."""
    return client.kvstub.Range(etcdrpc.RangeRequest(**fields), TIMEOUT_S, metadata=client.metadata)


def ports(client, service: str, **options) -> list[int]:
    """Returns the ports that `get_prefix` finds for a service."""
    return [json.loads(found)["port"] for found, _ in client.get_prefix(f"/services/{service}/", **options)]


def instances(server: Server, service: str) -> dict:
    """Returns the instances of a service by id, according to Roster's own API."""
    return {found["key"]["id"]: found for found in request(server, "GET", f"/v1/services/{service}").ok()["instances"]}


def register(server: Server, service: str, id: str, port: int, **fields) -> dict:
    """Registers a permanent instance through Roster's own API."""
    instance = {"address": HOST, "ports": [{"name": "http", "number": port}], **fields}
    return request(server, "PUT", f"/v1/services/{service}/{id}?permanent", instance).ok()["instance"]


def update(server: Server, service: str, id: str, **fields) -> dict:
    """Updates an instance through Roster's own API."""
    return request(server, "PATCH", f"/v1/services/{service}/{id}", fields).ok()["instance"]


def expect_error(description: str, call, code: str | None = None, text: str = "") -> None:
    """Asserts that a call fails with `code`, by default any code that blames the request, and a message with `text`."""
    try:
        response = call()
    except (grpc.RpcError, etcd3.Etcd3Exception) as raised:
        # python-etcd3 replaces some errors by its own, which have no message.
        error = raised if isinstance(raised, grpc.RpcError) else raised.__context__
    else:
        raise CheckFailed(f"{description}: got {str(response)[:200]!r}, want an error")
    codes = [code] if code else ["INVALID_ARGUMENT", "FAILED_PRECONDITION", "OUT_OF_RANGE", "UNIMPLEMENTED"]
    actual = f"{description}: got {error.code().name} {error.details()[:200]!r}"
    require(error.code().name in codes and text in error.details(), f"{actual}, want {'|'.join(codes)} {text!r}")


class WatchStream:
    """A Watch stream without a library in between, so that checks see every response."""

    def __init__(self, client, timeout_s: float = TIMEOUT_S, **create):
        self._requests: queue.Queue = queue.Queue()
        stub = etcdrpc.WatchStub(client.channel)
        self._call = stub.Watch(iter(self._requests.get, None), timeout=timeout_s, metadata=client.metadata)
        self.id = self.create(**create)

    def send(self, request) -> None:
        self._requests.put(request)

    def next(self):
        return next(self._call)

    def create(self, **fields) -> int:
        """Adds a watch, and returns its id."""
        self.send(etcdrpc.WatchRequest(create_request=etcdrpc.WatchCreateRequest(**fields)))
        response = self.next()
        require(response.created and not response.canceled, f"got {response}, want a created watch")
        return response.watch_id

    def expect(self, *expected: tuple[str, bytes]) -> list:
        """Asserts that the next events have these types and keys, and returns them."""
        events = []
        while len(events) < len(expected):
            response = self.next()
            require(not response.canceled, f"the watch was canceled: {response}")
            events += response.events
        actual = [(event.EventType.Name(event.type), event.kv.key) for event in events]
        assert_equal(actual, list(expected), "events")
        return events

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._requests.put(None)
        self._call.cancel()


def start_program(harness, version: str, name: str, server: Server, *arguments) -> Process:
    """Starts a tutorial program with the "old" or "new" version of protobuf. python-etcd3 is the same in both."""
    env = {name: text for name, text in child_env().items() if not name.lower().endswith("_proxy")}
    python = sys.executable
    if version == "old":
        python = Path(os.environ["ROSTER_OLD_VENV"]) / "bin" / "python"
    else:
        env.update(PROGRAM_VARIABLES)
    process = harness.new_process(f"{name}-{version}")
    process.spawn([python, PROGRAMS / f"{name}.py", "127.0.0.1", server.client_port, *arguments], env)
    return process


def wait_for_line(process: Process, line: str, count: int = 1) -> None:
    """Waits until a program has printed `count` lines that begin with `line`."""

    def has_printed():
        output = process.output()
        require(sum(printed.startswith(line) for printed in output.splitlines()) >= count, output[-200:])
        return True

    poll(f"{process.log.stem} prints {line!r}", has_printed, TIMEOUT_S)
