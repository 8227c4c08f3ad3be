"""Checks that forged, invalid and slow requests change nothing and harm nobody else."""

from __future__ import annotations

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

from prove.checks import assert_equal, check, require

from ..agent import shared_agent
from ..support import mutate
from .support import TIMEOUT_S, call, instances, own_agent, passing, put, register

INVALID_CHECKS = [
    {"Args": ["/bin/true"], "Interval": "1s"},
    {"Script": "true", "Interval": "1s"},
    {"DockerContainerID": "c", "Shell": "sh", "Args": ["true"], "Interval": "1s"},
    {"HTTP": "ftp://127.0.0.1/", "Interval": "1s"},
    {"HTTP": "http://127.0.0.1/", "Interval": "1s", "Header": {"x-a": ["b\r\nx-c: d"]}},
    {"HTTP": "http://127.0.0.1/"},
    {"TCP": "127.0.0.1", "Interval": "1s"},
    {"TCP": "127.0.0.1:1", "Interval": "soon"},
    {"TTL": "-1s"},
    {"TTL": "9" * 30 + "h"},
    {"TTL": "1s", "Status": "fine"},
]
INVALID_FIELDS = [
    {"Name": ""},
    {"Name": "a\nb"},
    {"Name": "a" * 2000},
    {"ID": "a\nb"},
    {"Port": 65536},
    {"Port": -1},
    {"Port": "http"},
    {"Address": "not an address"},
    {"Tags": [{}]},
    {"Meta": ["a"]},
    {"Weights": {"Passing": 2**40}},
    *({"Check": definition} for definition in INVALID_CHECKS),
]
INVALID_BODIES = [b"", b"{", b"[]", b"null", b"\xff\xfe", b"[" * 10_000]
INVALID_REQUESTS = {
    "GET health/service/web?index=x": 400,
    "GET health/service/web?index=1&wait=soon": 400,
    "GET health/service/web?passing=maybe": 400,
    "GET health/service/web?filter=Service.Prot==1": 400,
    "GET health/service/web?" + "&" * 128: 400,
    "PUT agent/service/maintenance/kept": 400,
    "PUT agent/service/maintenance/unknown?enable=true": 404,
    "PUT agent/check/pass/unknown": 404,
    # A web page can send these two methods without a preflight request.
    "GET agent/service/deregister/kept": 400,
    "POST agent/service/deregister/kept": 405,
}


@check("host-header")
def rebound_host_is_rejected(harness):
    cluster = harness.healthy_cluster()
    with own_agent(harness, cluster, "--allowed-host", "consul.internal", name="host5") as agent:
        for host in ("evil.example", "localhost.evil.example:8500", "127.0.0.1.evil.example"):
            for request in (("GET", "catalog/services"), ("PUT", "agent/service/register", {"Name": "rebound"})):
                response = call(agent, *request, headers={"host": host})
                require(response.status == 403 and b"--allowed-host" in response.body, f"{response} for {host}")
        assert_equal(instances(cluster, "rebound"), {}, "records")
        for host in ("localhost:8500", "10.0.0.1", "[::1]:8500", "consul.internal:8500"):
            call(agent, "GET", "catalog/services", headers={"host": host}).ok()
        headers = {"origin": "http://evil.example", "access-control-request-method": "PUT"}
        preflight = call(agent, "OPTIONS", "agent/service/register", headers=headers)
        assert_equal(preflight.headers["access-control-allow-origin"], None, "allowed origin")


@check("invalid-requests")
def invalid_requests_change_nothing(harness):
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)
    register(agent, "kept")

    def state():
        return instances(cluster, "kept"), call(agent, "GET", "agent/services").ok()

    before, wrong = state(), []
    for body in INVALID_BODIES + [{"Name": "kept", **fields} for fields in INVALID_FIELDS]:
        response = call(agent, "PUT", "agent/service/register", body)
        if response.status != 400 or not response.body:
            wrong.append(f"{body!r:.100} returned {response.status}")
    for request, status in INVALID_REQUESTS.items():
        if (response := call(agent, *request.split())).status != status:
            wrong.append(f"{request} returned {response.status}")
    assert_equal(wrong, [], "wrong responses")
    assert_equal(state(), before, "state")
    return f"{len(INVALID_BODIES) + len(INVALID_FIELDS) + len(INVALID_REQUESTS)} requests rejected"


@check("hostile-connections")
def hostile_connections_harm_nobody_else(harness):
    with own_agent(harness, harness.healthy_cluster(), name="host6") as agent, ExitStack() as stack:

        def connect():
            return socket.create_connection(("127.0.0.1", agent.ports["consul"]), TIMEOUT_S)

        head = b"PUT /v1/agent/service/register HTTP/1.1\r\nhost: localhost\r\ncontent-length: %d\r\n\r\n"
        for unfinished in [b"", head[:20], head % 100 + b"{"] * 50:
            stack.enter_context(connect()).sendall(unfinished)
        body = json.dumps({"Name": "mutated", "Port": 80, "Tags": ["a"], "Check": {"TTL": "10s"}}).encode()
        for _ in range(200):
            response = call(agent, "PUT", "agent/service/register", mutated := mutate(harness.rng, body))
            require(response.status in (200, 400), f"{response} for {mutated!r}")
            with connect() as connection, suppress(ConnectionError):
                connection.sendall(mutate(harness.rng, head % len(body) + body))
        with connect() as connection, suppress(ConnectionError):
            connection.sendall(head % 2**30 + b" " * 2**23)
            require(connection.recv(12)[9:] in (b"", b"400", b"413"), "a body of 1 GiB wasn't rejected")

        register(agent, "unharmed")
        assert_equal(passing(agent, "unharmed"), ["unharmed"], "passing instances")
        put(agent, "agent/service/deregister/unharmed")
    return "served beside 150 stalled connections, after 400 mutated requests"


@check("duplicate-check-id")
def check_id_belongs_to_one_service(harness):
    agent = shared_agent(harness)
    service = {"Name": "duplicate", "Check": {"CheckID": "heartbeat", "TTL": "1h"}}
    for id, status in (("first", 200), ("first", 200), ("second", 400)):
        assert_equal(call(agent, "PUT", "agent/service/register", {**service, "ID": id}).status, status, id)
    put(agent, "agent/service/deregister/first")


@check("racing-check-id")
def only_one_concurrent_registration_gets_a_check_id(harness):
    agent = shared_agent(harness)
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as pool:
        # The registrations overlap, because each waits for a probe that hangs.
        hanging = {"CheckID": "contested", "HTTP": f"http://127.0.0.1:{silent.getsockname()[1]}/", "Interval": "1s"}

        def attempt(id: str) -> int:
            return call(agent, "PUT", "agent/service/register", {"Name": "racing", "ID": id, "Check": hanging}).status

        ids = ["racing-1", "racing-2"]
        results = list(pool.map(attempt, ids))
        assert_equal(sorted(results), [200, 400], "statuses of concurrent registrations")
        assert_equal([attempt(id) for id in ids], results, "statuses of the same registrations, one at a time")
        put(agent, f"agent/service/deregister/{ids[results.index(200)]}")
