"""Checks that invalid and unsupported requests fail with a reason, and change nothing."""

from __future__ import annotations

import json
from collections import Counter
from contextlib import suppress

import grpc
from etcd3 import etcdrpc
from google.protobuf.message import DecodeError
from prove.checks import assert_equal, check, require

from ..agent import start_cluster
from ..support import mutate, registry_state
from .support import HOST, TIMEOUT_S, connect, expect_error, key, ports, prefix, put, value


def quiet_cluster(harness):
    """Returns a cluster in which no lease expires, so that only requests change the state."""
    return harness.fixture("quiet", lambda: start_cluster(harness, "quiet", size=1))


@check("bad-input-puts")
def invalid_puts_are_rejected(harness):
    cluster = quiet_cluster(harness)
    client, name = connect(cluster["n1"]), key("bad", 80)
    before = registry_state(cluster)
    cases = [
        ("/services/bad", value(80), "mounts"),
        (name + b"/deeper", value(80), "mounts"),
        (f"/services/bad/{HOST}:http", value(80), ""),
        (f"/services/bad/{HOST}:080", value(80), ""),  # It would be listed under another key.
        (key("bad", 70_000), value(70_000), "port"),
        (key("two words", 80), value(80), "service"),
        (key("x" * 1000, 80), value(80), "service"),
        (b"/services/\xff/10.0.0.1:80", value(80), ""),
        (name, "not JSON", ""),
        (name, b"\xff", ""),
        (name, "[" * 100_000, ""),
        (name, value(81), "port"),
        (name, json.dumps({"host": HOST, "port": 80, "color": "blue" * 9000}), "at most 32768"),
        ("/roster/default/bad/a", json.dumps({"address": HOST, "color": "blue"}), "color"),
        ("/roster/default/bad/a", json.dumps({"address": HOST, "key": {"service": "other", "id": "a"}}), ""),
    ]
    for case in cases:
        expect_error(f"put {case[0][:50]!r} {case[1][:80]!r}", lambda case=case: client.put(*case[:2]), text=case[2])
    assert_equal(registry_state(cluster), before, "state")
    return f"{len(cases)} puts"


@check("bad-input-address")
def missing_address_is_named(harness):
    client = connect(quiet_cluster(harness)["n1"])
    expect_error("put without an address", lambda: client.put("/roster/default/bad/a", "{}"), text="address")


@check("bad-input-unsupported")
def unsupported_calls_are_rejected(harness):
    cluster = quiet_cluster(harness)
    client, name = connect(cluster["n1"]), key("unsupported", 80)
    put(client, "unsupported", 80)
    before, ops = registry_state(cluster), client.transactions
    puts = [ops.put(key("unsupported", port), value(port)) for port in (1, 2)]
    calls = {
        "a transaction with two puts": lambda: client.transaction([], puts, []),
        "a comparison of another key": lambda: client.transaction([ops.create(name) == 0], puts[:1], []),
        "a nested comparison": lambda: client.transaction([], [ops.txn([ops.create(name) == 0], puts[:1], [])], []),
        "a stored and a mounted key": lambda: client.transaction([], [puts[0], ops.put("/config/a", "")], []),
        "adding a member": lambda: client.add_member(["http://127.0.0.1:1"]),
    }
    for description, call in calls.items():
        expect_error(description, call)
    assert_equal(registry_state(cluster), before, "state")


def decodable_mutation(rng, request) -> bytes:
    """Returns a mutated request that gets past the decoder, which rejects most random mutations."""
    while True:
        with suppress(DecodeError):
            mutated = type(request).FromString(mutate(rng, request.SerializeToString()))
            mutated.DiscardUnknownFields()
            if mutated != request:
                return mutated.SerializeToString()


@check("bad-input-mutations")
def mutated_requests_do_no_harm(harness):
    client, name = connect(quiet_cluster(harness)["n1"]), key("mutated", 80)
    write = etcdrpc.PutRequest(key=name, value=value(80), prev_kv=True)
    compare = (client.transactions.mod(name) == 1).build_message()
    watch = etcdrpc.WatchCreateRequest(**prefix("/services/"), start_revision=1, prev_kv=True)
    requests = {
        "KV/Put": write,
        "KV/Range": etcdrpc.RangeRequest(**prefix("/services/m"), limit=1, sort_order=2, sort_target=3),
        "KV/DeleteRange": etcdrpc.DeleteRangeRequest(**prefix("/services/m"), prev_kv=True),
        "KV/Txn": etcdrpc.TxnRequest(compare=[compare], success=[etcdrpc.RequestOp(request_put=write)]),
        "Lease/LeaseGrant": etcdrpc.LeaseGrantRequest(TTL=2**62, ID=2**61),
        "Lease/LeaseKeepAlive": etcdrpc.LeaseKeepAliveRequest(ID=2**61),
        "Watch/Watch": etcdrpc.WatchRequest(create_request=watch),
    }
    codes: Counter = Counter()
    for method, request in requests.items():
        for _ in range(50):
            data = decodable_mutation(harness.rng, request)
            # A watch request may get no response, so a valid one follows it.
            messages = [data, request.SerializeToString()] if method == "Watch/Watch" else [data]
            call = client.channel.stream_stream(f"/etcdserverpb.{method}")(iter(messages), timeout=TIMEOUT_S)
            try:
                next(call)
                codes["OK"] += 1
            except grpc.RpcError as error:
                code = error.code().name
                is_fault = code in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "UNKNOWN", "INTERNAL")
                require(not is_fault, f"{method} {data!r} failed with {code}: {error.details()}")
                codes[code] += 1
            call.cancel()
    put(client, "afterwards", 80)
    assert_equal(ports(client, "afterwards"), [80], "ports")
    return ", ".join(f"{count} {code}" for code, count in codes.most_common())
