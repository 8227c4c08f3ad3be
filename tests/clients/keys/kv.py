"""Checks `roster kv` on a healthy cluster."""

from __future__ import annotations

import base64
import json
import signal
from contextlib import closing

from prove.checks import assert_equal, check, poll, require
from prove.logs import OPEN_CLUSTER_LOGS

from ..support import start_tls_cluster
from .support import TIMEOUT_S, fails, kv, put, run, start, wait_for_text

KEY_MAX_BYTES, VALUE_MAX_BYTES = 4 << 10, 1536 << 10


def names(cluster, *arguments) -> list[str]:
    return [key["key"] for key in kv(cluster, "get", "--keys-only", "--prefix", *arguments)["keys"]]


def put_many(cluster, keys: list[str]) -> None:
    """Puts up to 128 keys in one transaction."""
    run(cluster, "etcdctl", "txn", input=("\n" + "".join(f"put {key} v\n" for key in keys) + "\n\n").encode())


@check("kv-values")
def values_are_returned_exactly(harness):
    cluster = harness.healthy_cluster()
    for value in (b"", b"-1", b"two\nlines\n", bytes(range(256)), harness.rng.randbytes(VALUE_MAX_BYTES)):
        put(cluster, "values/a", "--literal", input=value)
        require(run(cluster, "roster", "kv", "get", "values/a").stdout == value, f"{value[:20]!r} has changed")
    put(cluster, b"values/\xff", "\x1b[31m")
    (found,) = kv(cluster, "get", b"values/\xff")["keys"]
    assert_equal((found["encoding"], base64.b64decode(found["key"])), ("base64", b"values/\xff"), "binary key")
    table = run(cluster, "roster", "kv", "get", "--prefix", "values/").stdout.decode()
    require(len(table.splitlines()) == 3 and "\x1b" not in table and len(table) < 1000, f"table: {table[:300]!r}")
    put(cluster, "values/b", "-5")
    assert_equal(run(cluster, "etcdctl", "get", "values/b").stdout, b"values/b\n-5\n", "etcdctl get")


@check("kv-ranges")
def lists_have_all_pages(harness):
    cluster = harness.healthy_cluster()
    many = [f"many/{number:04}" for number in range(5120)]
    for first in range(0, len(many), 128):
        put_many(cluster, many[first : first + 128])
    revision = put(cluster, "many0", "outside")
    require(names(cluster, "many/") == many, "the list of many keys differs")
    limited = kv(cluster, "get", "--prefix", "many/", "--limit", 2)
    assert_equal(([key["key"] for key in limited["keys"]], limited["more"]), (many[:2], True), "--limit")
    assert_equal(kv(cluster, "delete", "--prefix", "many/")["deleted"], str(len(many)), "deleted keys")
    assert_equal(names(cluster, "many"), ["many0"], "keys after the delete")
    require(names(cluster, "many/", "--rev", revision) == many, "the list at an old revision differs")
    # Together, these values don't fit into one response.
    for number in range(12):
        put(cluster, f"large/{number}", input=b"x" * VALUE_MAX_BYTES)
    sizes = [len(key["value"]) for key in kv(cluster, "get", "--prefix", "large/")["keys"]]
    assert_equal(sizes, [VALUE_MAX_BYTES] * 12, "sizes of the values")
    kv(cluster, "delete", "--prefix", "large/")


@check("kv-conditions")
def conditional_writes_fail_with_a_reason(harness):
    cluster = harness.healthy_cluster()
    fails(cluster, 1, "doesn't exist", "kv", "put", "cas", "a", "--if-revision", 1)
    first = put(cluster, "cas", "a", "--if-revision", 0)
    leases = cluster.cli("lease", "list", "-o", "json").count("leaseId")
    fails(cluster, 1, "already exists", "kv", "put", "cas", "b", "--if-revision", 0, "--ttl", "1h")
    assert_equal(cluster.cli("lease", "list", "-o", "json").count("leaseId"), leases, "leases after a failed put")
    racers = [start(harness, cluster, "roster", "kv", "put", "cas", value, "--if-revision", first) for value in "wxyz"]
    codes = [racer.wait(TIMEOUT_S) for racer in racers]
    assert_equal(sorted(codes), [0, 1, 1, 1], "exit codes of concurrent swaps")
    (key,) = kv(cluster, "get", "cas")["keys"]
    assert_equal((key["value"], key["version"]), ("wxyz"[codes.index(0)], "2"), "value and version")
    fails(cluster, 1, f"has revision {key['modRevision']}, not {first}", "kv", "delete", "cas", "--if-revision", first)
    assert_equal(kv(cluster, "delete", "cas", "--if-revision", key["modRevision"])["deleted"], "1", "deleted keys")
    assert_equal(kv(cluster, "delete", "cas")["deleted"], "0", "deleted keys")


@check("kv-leases")
def keys_end_with_their_leases(harness):
    cluster = harness.healthy_cluster()
    lease = kv(cluster, "put", "leased/a", "1", "--ttl", "1h")["leaseId"]
    put(cluster, "leased/b", "1", "--lease", lease)
    assert_equal([key["leaseId"] for key in kv(cluster, "get", "--prefix", "leased/")["keys"]], [lease] * 2, "leases")
    cluster.cli("lease", "revoke", lease)
    fails(cluster, 1, "LEASE_NOT_FOUND", "kv", "put", "leased/c", "1", "--lease", lease)
    assert_equal(names(cluster, "leased/"), [], "keys after the revocation")
    put(cluster, "leased/d", "1", "--ttl", "1s")
    poll("the key expires", lambda: not names(cluster, "leased/"), TIMEOUT_S)


@check("kv-history")
def history_says_where_it_starts(harness):
    cluster = harness.new_cluster("history", size=1).start()

    def history(key, *flags):
        found = kv(cluster, "history", key, *flags)
        changes = [(change["kind"], change["value"]) for change in found["changes"]]
        return changes, int(found["startRevision"]), found["more"]

    assert_equal(history("a"), ([], 1, False), "history in a new cluster")
    put(cluster, "a", "1"), put(cluster, "quiet", "q"), put(cluster, "a", "2")
    deleted_at = int(kv(cluster, "delete", "a")["revision"])
    put(cluster, "a", "3"), put(cluster, "other", "x")
    changes = [("PUT", "1"), ("PUT", "2"), ("DELETE", ""), ("PUT", "3")]
    assert_equal(history("a"), (changes, 1, False), "whole history")
    assert_equal(history("a", "--limit", 2), (changes[2:], 1, True), "limited history")

    run(cluster, "etcdctl", "compact", deleted_at)
    assert_equal(history("a"), (changes[2:], deleted_at, False), "compacted history")
    assert_equal(history("quiet"), ([("PUT", "q")], deleted_at, False), "history of an unchanged key")
    note = run(cluster, "roster", "kv", "history", "a").stderr.decode()
    require(f"history starts at revision {deleted_at}" in note, f"note: {note!r}")
    fails(cluster, 1, "compacted", "kv", "get", "a", "--rev", 1)
    fails(cluster, 1, f"history starts at revision {deleted_at}", "kv", "watch", "a", "--rev", 1)
    cluster.close()


@check("kv-watch")
def watch_continues_where_it_was_interrupted(harness):
    cluster = harness.healthy_cluster()
    put(cluster, "watched/a", "before")
    watch = start(harness, cluster, "roster", "kv", "watch", "--prefix", "watched/")
    wait_for_text(watch, "watching from")
    revision = put(cluster, "watched/a", "seen")
    wait_for_text(watch, f"{revision}  PUT     watched/a  seen")
    watch.signal(signal.SIGINT)
    assert_equal(watch.wait(TIMEOUT_S), 0, "exit code after Ctrl-C")
    require("before" not in watch.output(), f"the watch printed an old change: {watch.output()!r}")
    kv(cluster, "delete", "watched/a")
    # `head` closes the pipe, which must end the watch.
    command = f"roster kv watch watched/a -o json --rev {watch.output().split('--rev ')[1].strip()} | head -n 1"
    assert_equal(json.loads(run(cluster, "sh", "-c", command).stdout)["kind"], "DELETE", "first change after resuming")


@check("kv-mounts")
def commands_reach_mounted_instances(harness):
    cluster, key = harness.healthy_cluster(), "/roster/default/mounted/a"
    put(cluster, key, '{"address": "10.0.0.1"}')
    require("10.0.0.1" in cluster.cli("list", "mounted"), "the instance is missing")
    assert_equal([change["kind"] for change in kv(cluster, "history", key)["changes"]], ["PUT"], "history")
    assert_equal(kv(cluster, "delete", "--prefix", "/roster/default/mounted/")["deleted"], "1", "deleted keys")


@check("kv-bad-input")
def bad_input_is_rejected(harness):
    cluster = harness.healthy_cluster()
    put(cluster, "k" * KEY_MAX_BYTES, "longest")
    keys = names(cluster, "")
    for code, text, *arguments in [
        (1, "not found", "kv", "get", "missing"),
        (1, "future", "kv", "get", "a", "--rev", 2**63 - 1),
        (1, "key", "kv", "put", "k" * (KEY_MAX_BYTES + 1), "v"),
        (1, "key", "kv", "watch", "k" * (KEY_MAX_BYTES + 2)),
        (1, "ttl", "kv", "put", "a", "v", "--ttl", "25h"),
        (1, "ttl", "lock", "a", "--ttl", "10ms", "--", "echo", "started"),
        (1, "key", "lock", "k" * KEY_MAX_BYTES, "--", "echo", "started"),
        (2, "empty", "kv", "put", "", "v"),
        (2, "empty", "kv", "delete", "--prefix", ""),
        (2, "single key", "kv", "delete", "--prefix", "a", "--if-revision", 1),
        (2, "--rev", "kv", "get", "a", "--rev", 0),
        (2, "roster lock", "kv", "put", "a", "v", "--fenced"),
        (2, "NAME", "lock", "", "--", "echo", "started"),
        (2, "--grace", "elect", "a", "--ttl", "3s", "--grace", "2s", "--", "echo", "started"),
    ]:
        fails(cluster, code, text, *arguments)
    fails(cluster, 1, "too large", "kv", "put", "a", input=bytes(VALUE_MAX_BYTES + 1))
    error = json.loads(run(cluster, "roster", "-o", "json", "kv", "put", "k" * 5000, "v", code=1).stderr)
    assert_equal((error["code"], error["outcome"]), ("INVALID_ARGUMENT", "not_applied"), "error as JSON")
    require(names(cluster, "") == keys, "bad input has created or deleted a key")


@check("kv-quota")
def full_store_rejects_puts_until_a_delete(harness):
    with closing(harness.new_cluster("quota", size=1).start()) as cluster:
        cluster.cli("cluster", "settings", f"total-key-bytes={2 * VALUE_MAX_BYTES}")
        put(cluster, "a", input=bytes(VALUE_MAX_BYTES))
        fails(cluster, 1, "increase total-key-bytes", "kv", "put", "b", input=bytes(VALUE_MAX_BYTES))
        kv(cluster, "delete", "a")
        put(cluster, "b", input=bytes(VALUE_MAX_BYTES))


@check("etcd-snapshot")
def etcdctl_snapshot_names_the_alternative(harness):
    cluster, file = harness.healthy_cluster(), harness.new_dir("snapshot") / "etcd.db"
    result = run(cluster, "etcdctl", "snapshot", "save", file, endpoints=cluster["n1"].client_address, code=5)
    require(b"use `roster snapshot save`" in result.stderr and not file.exists(), f"etcdctl prints {result.stderr!r}")


@check("kv-tls", expected_logs=OPEN_CLUSTER_LOGS)
def commands_work_with_tls(harness):
    cluster, flags = start_tls_cluster(harness)
    ca = ["--ca", flags["tls"] / "ca.crt"]
    run(cluster, "roster", *ca, "lock", "tls", "--", "roster", *ca, "kv", "put", "secret", "1", "--fenced")
    assert_equal(len(kv(cluster, "history", "secret", *ca)["changes"]), 1, "changes")
    fails(cluster, 3, "--ca", "kv", "get", "secret", endpoints=f"https://{cluster['n1'].client_address}")
    cluster.close()
