"""Checks how instances appear in mounts."""

from __future__ import annotations

import itertools
import json
import time
from concurrent.futures import ThreadPoolExecutor

from etcd3 import etcdrpc
from prove.checks import assert_equal, check, require
from prove.cluster import run_cli

from ..support import request
from .support import HOST, WatchStream, connect, instances, key, ports, prefix, put, register, shared_client
from .support import shared_cluster, update, value


@check("mounts-both-directions")
def both_apis_show_the_same_instances(harness):
    server, client = shared_client(harness)
    started_at = int(time.time())
    written = {"host": HOST, "port": 80, "timestamp": 1.5}
    revision = client.put(key("both", 80), json.dumps(written)).header.revision
    instance = instances(server, "both")[f"{HOST}:80"]
    actual = [instance[field] for field in ("address", "status", "weight", "leaseId", "modRevision")]
    assert_equal([*actual, instance["ports"][0]["number"]], [HOST, "UP", 100, "0", str(revision), 80], "the instance")
    rendered = json.loads(client.get(key("both", 80))[0])
    require(started_at <= rendered["timestamp"] <= time.time(), f"got {rendered}, want the time of the put")
    assert_equal(rendered, {**written, "timestamp": int(rendered["timestamp"])}, "the rendered value")

    register(server, "both", "native", 81)
    register(server, "both", "portless", 0, ports=[])
    request(server, "PUT", "/v1/services/both/a?permanent&namespace=other", instance | {"key": None}).ok()
    assert_equal(ports(client, "both"), [80, 81], "ports")
    client.delete_prefix("/services/both/")
    assert_equal(list(instances(server, "both")), ["portless"], "instances after all keys were deleted")
    request(server, "GET", "/v1/services/both/a?namespace=other").ok()


@check("mounts-hidden")
def only_serving_instances_exist(harness):
    server, client = shared_client(harness)
    name, id = key("hidden", 80), f"{HOST}:80"
    put(client, "hidden", 80)
    with WatchStream(client, **prefix("/services/hidden/"), prev_kv=True) as watch:
        for hide in ({"status": "DOWN"}, {"status": "DRAINING"}, {"weight": 0}):
            hidden = update(server, "hidden", id, **hide)
            assert_equal((client.get(name), ports(client, "hidden")), ((None, None), []), f"keys after {hide}")
            (event,) = watch.expect(("DELETE", name))
            assert_equal((event.kv.mod_revision, event.prev_kv.key), (int(hidden["modRevision"]), name), "deletion")
            update(server, "hidden", id, setMetadata={"while": str(hide)})  # This causes no event.
            update(server, "hidden", id, status="UP", weight=100)
            (event,) = watch.expect(("PUT", name))
            require(not event.HasField("prev_kv"), f"a key that didn't exist has a prev_kv: {event}")

        update(server, "hidden", id, status="DOWN")
        watch.expect(("DELETE", name))
        assert_equal(client.put_if_not_exists(name, value(80)), True, "put_if_not_exists of a hidden instance")
        watch.expect(("PUT", name))
    assert_equal(instances(server, "hidden")[id]["status"], "UP", "status")


@check("mounts-same-path")
def key_exists_until_last_record_is_gone(harness):
    server, client = shared_client(harness)
    name = key("twice", 80)
    with WatchStream(client, **prefix("/services/twice/"), filters=["NOPUT"]) as deletions:
        for id in "ab":
            register(server, "twice", id, 80)
        assert_equal(ports(client, "twice"), [80], "ports of two records")
        assert_equal(client.put_if_not_exists(name, value(80)), False, "put_if_not_exists")
        request(server, "DELETE", "/v1/services/twice/b").ok()
        assert_equal(ports(client, "twice"), [80], "ports of one record")
        moved = register(server, "twice", "a", 81)
        (event,) = deletions.expect(("DELETE", name))
        assert_equal(event.kv.mod_revision, int(moved["modRevision"]), "revision of the deletion")
    assert_equal(ports(client, "twice"), [81], "ports after the record has changed its port")


@check("mounts-same-path-delete")
def delete_removes_all_records_at_once(harness):
    server, client = shared_client(harness)
    name, stubs = key("thrice", 80), [connect(server).kvstub for server in shared_cluster(harness)]
    delete = etcdrpc.RequestOp(request_delete_range=etcdrpc.DeleteRangeRequest(key=name))
    for _ in range(10):
        latest = [int(register(server, "thrice", id, 80)["modRevision"]) for id in "abc"][-1]
        unchanged = (client.transactions.mod(name) == latest).build_message()
        with WatchStream(client, key=name) as watch:
            txn = etcdrpc.TxnRequest(compare=[unchanged], success=[delete])
            calls = [stub.Txn.future(txn, client.timeout) for stub in stubs * 2]
            winners = [call.result() for call in calls if call.result().succeeded]
            counts = [winner.responses[0].response_delete_range.deleted for winner in winners]
            assert_equal(counts, [1], "keys deleted by the successful transactions")
            # Three instances share the key. The watch must not see a PUT of an older instance before the DELETE.
            (event,) = watch.expect(("DELETE", name))
            assert_equal(event.kv.mod_revision, winners[0].header.revision, "revision of the deletion")
        assert_equal(instances(server, "thrice"), {}, "instances")


@check("mounts-busy-delete")
def range_delete_is_not_starved_by_updates(harness):
    server, client = shared_client(harness)
    for port in range(1, 301):
        register(server, "busy", str(port), port)

    def keep_updating(id):
        for weight in itertools.count(1):
            if request(server, "PATCH", f"/v1/services/busy/{id}", {"weight": weight}).status != 200:
                return

    with ThreadPoolExecutor() as pool:
        for id in range(1, 9):
            pool.submit(keep_updating, id)
        try:
            assert_equal(client.delete_prefix("/services/busy/").deleted, 300, "deleted keys")
            assert_equal(instances(server, "busy"), {}, "instances")
        finally:
            for id in range(1, 9):
                request(server, "DELETE", f"/v1/services/busy/{id}")


@check("mounts-moving-delete")
def range_delete_spares_an_instance_that_moved_away(harness):
    server, client = shared_client(harness)
    elsewhere = b"/services/moving/10.9.9.9:80"
    with ThreadPoolExecutor() as pool:
        for _ in range(40):
            register(server, "moving", "a", 80)
            deleted = pool.submit(client.delete_prefix, f"/services/moving/{HOST}:")
            register(server, "moving", "a", 80, address="10.9.9.9")
            deleted.result()
            require(client.get(elsewhere)[0], "the delete removed a key outside its range")


@check("mounts-incarnations")
def put_replaces_record_with_incarnation(harness):
    server, client = shared_client(harness)
    id, lease = f"{HOST}:80", client.lease(60)
    register(server, "fenced", id, 80, incarnation=str(time.time_ns()))
    put(client, "fenced", 80, lease=lease)
    assert_equal(client.get(key("fenced", 80))[1].lease_id, lease.id, "lease after the put")
    request(server, "DELETE", f"/v1/services/fenced/{id}").ok()
    put(client, "fenced", 80)
    assert_equal(ports(client, "fenced"), [80], "ports after a put that follows a deregistration")


@check("mounts-built-in")
def built_in_mount_has_whole_instances(harness):
    server, client = shared_client(harness)
    native = register(server, "whole", "a", 80, tags=["blue"], zone="z", metadata={"k": "v"}, weight=5)
    found = json.loads(client.get("/roster/default/whole/a")[0])
    fields = ("address", "ports", "tags", "zone", "metadata", "weight")
    assert_equal([found[field] for field in fields], [native[field] for field in fields], "the value")
    client.put("/roster/default/whole/a", json.dumps(found | {"zone": "y"}))
    assert_equal(instances(server, "whole")["a"]["zone"], "y", "zone after the value was edited")

    with WatchStream(client, **prefix("/roster/staging/")) as watch:
        client.put("/roster/staging/whole/b", json.dumps({"address": "db.example", "ports": [{"number": 5432}]}))
        written = request(server, "GET", "/v1/services/whole/b?namespace=staging").ok()["instance"]
        assert_equal((written["address"], written["ports"][0]["number"]), ("db.example", 5432), "the instance")
        assert_equal(client.delete("/roster/staging/whole/b"), True, "deleted")
        watch.expect(("PUT", b"/roster/staging/whole/b"), ("DELETE", b"/roster/staging/whole/b"))


@check("mounts-differ")
def status_warns_of_different_mounts(harness):
    def status(cluster):
        result = run_cli(harness.binary, cluster.endpoints, "cluster", "status")
        return result.stdout + result.stderr

    require("mounts" not in status(shared_cluster(harness)), "cluster status warns although the mounts are the same")
    cluster = harness.new_cluster("different")
    cluster["n1"].flags["config"] = harness.repo_root / "cluster" / "mounts.toml"
    output = status(cluster.start())
    cluster.close()
    require("mounts" in output, f"cluster status doesn't mention the mounts: {output}")
