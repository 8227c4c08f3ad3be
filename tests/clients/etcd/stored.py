"""Checks how stored keys and mounts share one key space, and what becomes of stored keys on restarts."""

from __future__ import annotations

from contextlib import ExitStack

import etcd3
from etcd3 import etcdrpc
from prove.checks import assert_equal, check, poll, require
from prove.client import CHANNEL_OPTIONS
from prove.logs import EVICTION_LOGS, EVICTION_MESSAGE

from ..agent import start_cluster
from .support import TIMEOUT_S, WatchStream, connect, expect_error, get_range, key, prefix, put, value


@check("stored-and-mounted")
def wide_ranges_have_both_kinds_of_keys(harness):
    cluster = start_cluster(harness, "both", size=1)
    client, mounted = connect(cluster["n1"]), key("web", 80)
    with WatchStream(client, **prefix("/")) as watch:
        lease = client.lease(60)
        first = client.put("/z", "1", lease=lease).header.revision
        put(client, "web", 80, lease=lease)
        last = client.put("/a", "2").header.revision
        expected = [("PUT", b"/z"), ("PUT", b"/roster/default/web/10.0.0.1:80"), ("PUT", mounted), ("PUT", b"/a")]
        watch.expect(*expected)
        names = sorted(name for _, name in expected)
        assert_equal([kv.key for kv in get_range(client, **prefix("/")).kvs], names, "all keys")
        assert_equal(sorted(lease.keys), names[1:], "keys of the lease")
        expect_error("a delete of both kinds", lambda: client.delete_prefix("/"), text="longer prefix")

        lease.revoke()
        events = watch.expect(*[("DELETE", name) for name in names[1:]])
        assert_equal({event.kv.mod_revision for event in events}, {last + 1}, "revisions of the deletions")
    assert_equal([kv.key for kv in get_range(client, **prefix("/"), revision=last).kvs], names, "earlier keys")
    with WatchStream(client, **prefix("/"), start_revision=first) as replay:
        replay.expect(*expected, *[("DELETE", name) for name in names[1:]])
    assert_equal(client.delete_prefix("/").deleted, 1, "deleted keys, once there are no instances")
    client.put(mounted, value(80))
    expect_error("a wide delete of instances", lambda: client.delete_prefix("/"), text="longer prefix")
    assert_equal(client.delete_prefix("/services/").deleted, 1, "deleted keys in the mount")
    cluster.close()


@check("stored-nested")
def nested_transaction_keeps_its_form(harness):
    cluster = start_cluster(harness, "nested", size=1)
    client = connect(cluster["n1"])
    ops = client.transactions
    inner = ops.txn([], [ops.put("b", "2"), ops.get("a")], [ops.put("c", "3")])
    request = etcdrpc.TxnRequest(success=client._ops_to_requests([ops.put("a", "1"), inner, ops.get("b")]))
    _, nested, last = client.kvstub.Txn(request, client.timeout).responses
    assert_equal(nested.response_txn.responses[1].response_range.kvs[0].value, b"1", "the nested read")
    assert_equal((last.response_range.kvs[0].value, client.get("c")[0]), (b"2", None), "the nested writes")
    cluster.close()


@check("stored-restart")
def keys_survive_a_restart_of_all_nodes(harness):
    cluster = start_cluster(harness, "restart")
    client = connect(cluster.leader())
    lease = client.lease(60)
    for name, content, held in [("small", b"", lease), ("large", b"\xff" * (512 << 10), None), ("small", b"1", lease)]:
        client.put(name, content, lease=held)
    before = get_range(client, key=b"a", range_end=b"z").kvs
    for server in cluster:
        server.kill()
    cluster.start().assert_same_state()
    client = connect(cluster.follower())
    assert_equal(get_range(client, key=b"a", range_end=b"z").kvs == before, True, "the keys are unchanged")
    client.revoke_lease(lease.id)
    assert_equal([kv.key for kv in get_range(client, key=b"a", range_end=b"z").kvs], [b"large"], "keys after a revoke")
    cluster.close()


@check("stored-large-delete")
def large_delete_affects_no_other_watch(harness):
    cluster = start_cluster(harness, "large", size=1)
    client = connect(cluster["n1"])
    for index in range(140):
        client.put(f"large/{index}", b"x" * (512 << 10))
    with WatchStream(client, key=b"lock") as watch:
        assert_equal(client.delete_prefix("large/").deleted, 140, "deleted keys")
        client.put("lock", "")
        watch.expect(("PUT", b"lock"))
    cluster.close()


def fill_and_delete(client) -> int:
    """Deletes 15 MiB of keys in one revision, and returns that revision."""
    for index in range(30):
        client.put(f"large/{index}", b"x" * (512 << 10))
    return client.delete_prefix("large/").header.revision


def large_client(server):
    """Returns a client with its own connection. It accepts large responses, but only buffers what it is asked for."""
    options = {**dict(CHANNEL_OPTIONS), "grpc.http2.bdp_probe": 0, "grpc.max_receive_message_length": -1}
    return etcd3.client("127.0.0.1", server.client_port, timeout=TIMEOUT_S, grpc_options=list(options.items()))


def watch_deletes(client, **fields) -> WatchStream:
    """Returns a watch that gets one response of 15 MiB for each call of `fill_and_delete`."""
    no_put = etcdrpc.WatchCreateRequest.NOPUT
    return WatchStream(client, timeout_s=90, **prefix("large/"), prev_kv=True, filters=[no_put], **fields)


@check("stored-unread-watches", expected_logs=EVICTION_LOGS)
def unread_events_close_only_their_connection(harness):
    cluster = start_cluster(harness, "unread", size=1)
    server = cluster["n1"]
    client, stalled_client = large_client(server), large_client(server)
    with ExitStack() as stack:
        # The node buffers 3 to 4 MiB for each of these watches, which exceeds its limit of 256 MiB.
        unread = [stack.enter_context(watch_deletes(stalled_client)) for _ in range(120)]
        healthy = stack.enter_context(watch_deletes(client))
        fill_and_delete(client)
        assert_equal(len(healthy.next().events), 30, "events of the watch that reads")
        poll("the node closes a connection", lambda: EVICTION_MESSAGE in server.output(), 30)
        expect_error("an unread watch", unread[0].next, "UNAVAILABLE")
        fill_and_delete(client)
        assert_equal(len(healthy.next().events), 30, "later events of the watch that reads")
    cluster.close()


@check("stored-idle-watches")
def idle_watches_release_their_largest_response(harness):
    cluster = start_cluster(harness, "idle", size=1)
    server = cluster["n1"]
    client = large_client(server)
    revision = fill_and_delete(client)
    with ExitStack() as stack:

        def add_watches(count: int) -> float:
            for _ in range(count):
                watch = stack.enter_context(watch_deletes(client, start_revision=revision))
                assert_equal(len(watch.next().events), 30, "events")
            return server.resident_mib()

        before = add_watches(2)
        add_watches(20)
        # If each stream kept its buffer, that would be 300 MiB.
        poll("the memory is released", lambda: server.resident_mib() - before < 100, 10)
        growth = server.resident_mib() - before
    cluster.close()
    return f"{growth:.0f} MiB more memory for 20 open watches that have each received 15 MiB"


@check("stored-invalid-read")
def invalid_read_rejects_the_transaction(harness):
    cluster = start_cluster(harness, "invalid", size=1)
    client = connect(cluster["n1"])
    write = etcdrpc.RequestOp(request_put=etcdrpc.PutRequest(key=b"a"))
    read = etcdrpc.RequestOp(request_range=etcdrpc.RangeRequest(key=b"a", revision=10**6))
    txn = etcdrpc.TxnRequest(success=[write, read])
    expect_error("a future read", lambda: client.kvstub.Txn(txn, TIMEOUT_S), "OUT_OF_RANGE", "future")
    assert_equal(client.get("a"), (None, None), "the key")
    cluster.close()


@check("stored-backup")
def backup_restores_keys_with_their_leases(harness):
    cluster = start_cluster(harness, "saved", size=1)
    client, file = connect(cluster["n1"]), harness.new_dir("backup") / "roster.backup"
    lease = client.lease(60)
    client.put("config", b"\xff")
    token = client.put("lock", "", lease=lease).header.revision
    before = list(get_range(client, key=b"a", range_end=b"z").kvs)
    require("and 2 keys" in cluster.cli("snapshot", "save", file), "the keys aren't counted")
    cluster.close()

    cluster = harness.new_cluster("restored", size=1)
    cluster["n1"].flags["restore"] = file
    client = connect(cluster.start()["n1"])
    assert_equal(list(get_range(client, key=b"a", range_end=b"z").kvs), before, "keys")
    with WatchStream(client, key=b"lock", start_revision=token + 1) as watch:
        require(watch.next().compact_revision, "a watch of the old cluster was resumed")
    client.revoke_lease(lease.id)
    require(client.put_if_not_exists("lock", ""), "the lock outlived its lease")
    require(client.get("lock")[1].create_revision > token + 10**9, "the fencing token may have been used before")
    cluster.close()
