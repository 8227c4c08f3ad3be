"""Nested transactions, large values, leases and compaction."""

import random

import pytest

from prove.checks import poll
from prove.logs import NO_QUORUM_LOGS

from .client import Client, error_of, under
from .conftest import SERVERS, shared_client, start_servers

pytestmark = pytest.mark.expected_logs(NO_QUORUM_LOGS)

COMPACTED = ("OUT_OF_RANGE", "etcdserver: mvcc: required revision has been compacted")


def put(key, value=b""):
    return {"request_put": {"key": key, "value": value}}


def if_missing(key, success=(), failure=()):
    return {"compare": [{"key": key}], "success": success, "failure": failure}


def test_nested_comparisons_see_the_state_before_the_writes(etcd, key):
    a, b = key + b"/a", key + b"/b"
    nested = if_missing(a, [put(b, b"missing"), {"request_range": under(key)}], [put(b, b"found")])
    for expected in (b"missing", b"found"):
        response = etcd.call("Txn", success=[put(a), {"request_txn": nested}]).responses[1].response_txn
        assert response.succeeded == (expected == b"missing")
        assert [part.response_range.count for part in response.responses] == ([0, 2] if response.succeeded else [0])
        assert etcd.call("Range", key=b).kvs[0].value == expected
    assert "duplicate key" in error_of(etcd.call, "Txn", success=[put(b), {"request_txn": nested}])[1]


def test_nested_transactions_have_their_own_limit(etcd, key):
    parts = [[put(b"%s/%d/%d" % (key, part, number)) for number in range(60)] for part in range(3)]
    etcd.call("Txn", success=[{"request_txn": {"success": puts}} for puts in parts])
    assert etcd.call("Range", **under(key)).count == 180


def test_deep_nesting_is_rejected(roster, key):
    txn = if_missing(key, [put(key)])
    for _ in range(17):
        txn = if_missing(key, [{"request_txn": txn}])
    assert "levels deep" in error_of(roster.call, "Txn", **txn)[1]


def test_future_revision_only_fails_its_own_branch(etcd, key):
    txn = if_missing(key, [put(key)], [put(key), {"request_range": {"key": key, "revision": 10**9}}])
    assert etcd.call("Txn", **txn).succeeded
    assert "future revision" in error_of(etcd.call, "Txn", **txn)[1]
    assert etcd.call("Range", key=key).kvs[0].version == 1


def test_serializable_transaction_needs_no_quorum(two_nodes):
    client, other = two_nodes
    client.call("Put", key=b"a")
    client.call("Range", key=b"a")
    other.kill()
    response = client.call("Txn", success=[{"request_range": {"key": b"a", "serializable": True}}])
    assert response.responses[0].response_range.count == 1


@pytest.mark.parametrize("lease_id", [5, 2**62 + 1, 0x694D_0000_0000_0001, 2**63 - 1])
def test_lease_keeps_its_id_and_a_long_ttl(etcd, key, lease_id):
    week = 7 * 86400
    granted = etcd.call("LeaseGrant", id=lease_id, ttl=week)
    assert (granted.id, granted.ttl, etcd.call("LeaseKeepAlive", id=lease_id).ttl) == (lease_id, week, week)
    etcd.call("Put", key=key, lease=lease_id)
    assert etcd.call("Range", key=key).kvs[0].lease == lease_id


@pytest.mark.parametrize("kind", SERVERS)
def test_history_starts_at_one_and_is_compacted_everywhere(harness, kind):
    clients = [Client(address) for address in start_servers(harness, kind, 3)]
    assert [client.call("Range", key=b"a").header.revision for client in clients] == [1, 1, 1]
    assert [client.call("Put", key=b"a").header.revision for client in clients] == [2, 3, 4]
    for client in clients:
        assert next(client.watch(key=b"a", start_revision=1)).events[0].kv.mod_revision == 2
    clients[0].call("Compact", revision=3)
    for client in clients:
        assert error_of(client.call, "Range", key=b"a", revision=2) == COMPACTED
        assert error_of(client.call, "Compact", revision=3) == COMPACTED
        assert client.call("Range", key=b"a", revision=3).kvs[0].version == 2


def test_largest_value_survives_a_snapshot(harness):
    cluster = harness.new_cluster("large", size=1)
    cluster["n1"].flags["snapshot_after_bytes"] = 4096
    server, value = cluster.start()["n1"], random.Random(1).randbytes(1536 << 10)
    client = Client(server.client_address)
    assert error_of(client.call, "Put", key=b"a", value=value + b"x")[1] == "etcdserver: request is too large"
    client.call("Put", key=b"a", value=value)
    poll("a snapshot is written", lambda: "snapshot written" in server.output(), 60)
    client.close()
    server.kill()
    cluster.start()
    assert Client(server.client_address).call("Range", key=b"a").kvs[0].value == value


def random_txn(rng, keys, depth=0):
    """Each key is written at most once, because etcd overlooks some duplicates in nested transactions."""

    def operation():
        kind = rng.choice(["put", "put", "delete", "range", "txn", "txn"])
        if kind == "txn" and depth < 3:
            return {"request_txn": random_txn(rng, keys, depth + 1)}
        if kind == "put" and keys:
            return put(keys.pop(), rng.choice([b"x", b"y"]))
        if kind == "delete" and keys:
            return {"request_delete_range": {"key": keys.pop(), "prev_kv": True}}
        return {"request_range": under(b"random")}

    def compare():
        return {"key": b"random/%d" % rng.randrange(8), "result": rng.randrange(4), "version": rng.randint(1, 3)}

    parts = {"compare": compare, "success": operation, "failure": operation}
    return {name: [make() for _ in range(rng.randrange(3))] for name, make in parts.items()}


def summary(response):
    def of_part(part):
        if part.HasField("response_txn"):
            return summary(part.response_txn)
        kvs = [*part.response_range.kvs, *part.response_delete_range.prev_kvs]
        return part.WhichOneof("response"), [(kv.key, kv.value, kv.version) for kv in kvs]

    return response.succeeded, [of_part(part) for part in response.responses]


@pytest.mark.full
def test_random_nested_transactions_have_etcds_results(module_harness, roster):
    rng, control = random.Random(1), shared_client(module_harness, "etcd")
    for _ in range(500):
        txn = random_txn(rng, rng.sample([b"random/%d" % number for number in range(8)], 8))
        assert summary(roster.call("Txn", **txn)) == summary(control.call("Txn", **txn)), txn
