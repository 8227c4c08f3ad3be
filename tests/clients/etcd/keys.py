"""Checks Put, Range, DeleteRange and Txn. These checks also pass with etcd itself."""

from __future__ import annotations

import json

from etcd3 import etcdrpc
from prove.checks import assert_equal, check, require

from .support import HOST, connect, expect_error, get_range, key, ports, prefix, put, shared_client, shared_cluster
from .support import value


@check("keys-put-get-delete")
def put_get_and_delete(harness):
    _, client = shared_client(harness)
    name, lease = key("basic", 80), client.lease(60)
    assert_equal(client.get(name), (None, None), "a missing key")
    first = client.put(name, value(80), prev_kv=True)
    require(not first.HasField("prev_kv"), f"a new key has a prev_kv: {first}")
    second = client.put(name, value(80), lease=lease, prev_kv=True)
    created, changed = first.header.revision, second.header.revision
    assert_equal((second.prev_kv.key, second.prev_kv.mod_revision, second.prev_kv.lease), (name, created, 0), "prev_kv")

    found, meta = client.get(name)
    assert_equal([json.loads(found)[member] for member in ("host", "port")], [HOST, 80], "value")
    assert_equal((meta.create_revision, meta.mod_revision, meta.lease_id), (created, changed, lease.id), "metadata")
    header = meta.response_header
    require(meta.version > 0 and header.cluster_id and header.member_id and header.raft_term, f"got {vars(meta)}")

    deleted = client.delete(name, prev_kv=True, return_response=True)
    assert_equal((deleted.deleted, [kv.value for kv in deleted.prev_kvs]), (1, [found]), "deleted keys")
    require(deleted.header.revision > changed > created, "the revisions don't increase")
    assert_equal(client.delete(name), False, "result of a second delete")
    # Deregistering leaves a tombstone, which must not keep the same program from registering again.
    again = put(client, "basic", 80)
    assert_equal(client.get(name)[1].create_revision, again, "create_revision of a key that was put again")


@check("keys-ranges")
def ranges_are_sorted_and_limited(harness):
    _, client = shared_client(harness)
    # "-" sorts before "/", so the order of the keys differs from the order of the services.
    written = [("range", 9), ("range", 80), ("range", 100), ("range-b", 1), ("range2", 2)]
    revisions = [put(client, *instance) for instance in written]
    assert_equal(ports(client, "range"), [100, 80, 9], "ports in the order of their keys")
    assert_equal(ports(client, "range", sort_order="descend"), [9, 80, 100], "descending keys")
    assert_equal(ports(client, "range", sort_order="ascend", sort_target="create"), [9, 80, 100], "oldest first")
    assert_equal(ports(client, "rang"), [], "ports of an unknown service")

    def keys(**fields):
        return [kv.key for kv in get_range(client, **fields).kvs]

    in_order = sorted(key(*instance) for instance in written)
    assert_equal(keys(**prefix("/services/range")), in_order, "a prefix that ends within the service")
    assert_equal(keys(**prefix(f"/services/range/{HOST}:8")), [key("range", 80)], "a prefix that ends within the port")
    assert_equal(keys(key=in_order[1], range_end=in_order[3]), in_order[1:3], "a range between two keys")
    assert_equal([name for name in keys(key=b"\0", range_end=b"\0") if name in in_order], in_order, "all keys")
    everything = prefix("/services/range")
    assert_equal(keys(**everything, min_mod_revision=revisions[-1]), [key("range2", 2)], "min_mod_revision")
    page = get_range(client, **everything, limit=2, keys_only=True)
    assert_equal([(kv.key, kv.value) for kv in page.kvs], [(name, b"") for name in in_order[:2]], "a page of keys")
    assert_equal((page.count, page.more), (5, True), "count and more")
    counted = get_range(client, **everything, count_only=True)
    assert_equal((counted.count, len(counted.kvs)), (5, 0), "count_only")

    assert_equal(client.delete_prefix("/services/range/").deleted, 3, "keys deleted by prefix")
    assert_equal(keys(**everything), [key("range-b", 1), key("range2", 2)], "remaining keys")
    # Clients read the later pages of a list at the revision of the first.
    assert_equal(keys(**everything, revision=page.header.revision), in_order, "keys before the deletion")
    assert_equal(keys(**everything, revision=revisions[0]), [key("range", 9)], "keys after the first put")


@check("keys-linearizable")
def other_nodes_read_a_put_at_once(harness):
    clients = [connect(server) for server in shared_cluster(harness)]
    for port in range(1, 61):
        revision = put(clients[port % 3], "linear", port)
        _, meta = clients[(port + 1) % 3].get(key("linear", port))
        assert_equal(meta and meta.mod_revision, revision, "mod_revision on another node")
    return "60 puts, each read at once on another node"


@check("keys-transactions")
def transactions_compare_revisions(harness):
    _, client = shared_client(harness)
    name, lease, ops = key("txn", 80), client.lease(60), client.transactions
    assert_equal([client.put_if_not_exists(name, value(80)) for _ in range(2)], [True, False], "put_if_not_exists")
    created = client.get(name)[1].mod_revision

    def put_if_unchanged():
        return client.transaction([ops.mod(name) == created], [ops.put(name, value(80), lease)], [ops.get(name)])

    succeeded, (response,) = put_if_unchanged()
    assert_equal((succeeded, response.WhichOneof("response")), (True, "response_put"), "first transaction")
    succeeded, ([(_, current)],) = put_if_unchanged()
    assert_equal((succeeded, current.lease_id), (False, lease.id), "second transaction, and the lease that it read")

    # When several nodes try to create the key concurrently, exactly one succeeds.
    stubs = [connect(server).kvstub for server in shared_cluster(harness)]
    for port in range(1, 11):
        create = etcdrpc.RequestOp(request_put=etcdrpc.PutRequest(key=key("txn", port), value=value(port)))
        txn = etcdrpc.TxnRequest(compare=[(ops.create(key("txn", port)) == 0).build_message()], success=[create])
        calls = [stub.Txn.future(txn, client.timeout) for stub in stubs * 2]
        assert_equal(sum(call.result().succeeded for call in calls), 1, "successful transactions")


@check("keys-errors")
def errors_have_the_texts_of_etcd(harness):
    _, client = shared_client(harness)
    unknown_lease = "etcdserver: requested lease not found"
    expect_error("put", lambda: put(client, "errors", 80, lease=404), "NOT_FOUND", unknown_lease)
    expect_error("revoke", lambda: client.revoke_lease(404), "NOT_FOUND", unknown_lease)
    expect_error("empty key", lambda: client.put("", "x"), "INVALID_ARGUMENT", "etcdserver: key is not provided")
    future = "etcdserver: mvcc: required revision is a future revision"
    expect_error("future", lambda: get_range(client, key=key("errors", 80), revision=10**9), "OUT_OF_RANGE", future)
    client.lease(60, lease_id=405)
    expect_error("grant", lambda: client.lease(60, 405), "FAILED_PRECONDITION", "etcdserver: lease already exists")
    assert_equal(ports(client, "errors"), [], "ports")
