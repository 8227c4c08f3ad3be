"""Checks the REST endpoints for keys and locks."""

from __future__ import annotations

import base64
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.parse import urlencode

from prove.checks import assert_equal, check, poll, require
from prove.cluster import child_env

from ..etcd_keys import Keys
from ..support import request, url

VALUE_MAX_BYTES = 1536 << 10
KEY_MAX_BYTES = 4 << 10


def shared_node(harness):
    """Returns a follower, and a client that writes through it."""
    server = harness.fixture("keys", lambda: harness.new_cluster("keys").start()).follower()
    return server, Keys(server)


def get(server, path: str, **query) -> dict:
    """Returns the JSON at a URL. Underscores in the names of parameters become hyphens."""
    query = {name.replace("_", "-"): value for name, value in query.items()}
    return request(server, "GET", f"{path}?{urlencode(query)}").ok()


def pages(server, path: str, **query) -> list[dict]:
    """Returns all pages of a list."""
    found = [get(server, path, **query)]
    while token := found[-1]["nextPageToken"]:
        require(len(found) < 100, f"{path} has more than 100 pages")
        found.append(get(server, path, **query, page_token=token))
    return found


def collect(server, path: str, field: str, **query) -> list:
    """Returns the elements of a field on all pages."""
    return [element for page in pages(server, path, **query) for element in page[field]]


def names(server, **query) -> list[str]:
    return [found["key"] for found in collect(server, "/v1/keys", "keys", **query)]


@check("keys-list")
def lists_keys_and_folders_in_pages(harness):
    server, keys = shared_node(harness)
    stored = ["l/a", "l/a/1", "l/a/2", "l/a/3/x", "l/a0", "l/b/", "l/c", "l/d/1", "l/d/2"]
    keys.put_all([*stored, "l", "l0", "/l/x", "/s"], "v")
    request(server, "PUT", "/v1/services/mounted/a?ttl=1h", {"address": "10.0.0.1"}).ok()
    for page_size in (1, 2, 3, 500):
        query = {"prefix": "l/", "page_size": page_size}
        assert_equal(names(server, **query), stored, f"keys on pages of {page_size}")
        found = pages(server, "/v1/keys", folders="true", **query)
        folders = [(folder["prefix"], folder["keys"]) for page in found for folder in page["folders"]]
        assert_equal(folders, [("l/a/", 3), ("l/b/", 1), ("l/d/", 2)], f"folders on pages of {page_size}")
        assert_equal(names(server, folders="true", **query), ["l/a", "l/a0", "l/c"], "keys outside the folders")
        assert_equal((len(found), found[-1]["total"]), (-(-6 // page_size), len(stored)), "pages and total")
    assert_equal(names(server, prefix="/"), ["/l/x", "/s"], "keys around the built-in mount")
    assert_equal(get(server, "/v1/keys", prefix="/roster/")["total"], 0, "keys in the mount")
    assert_equal(get(server, "/v1/locks", prefix="/")["locks"], [], "locks in the mount")


@check("keys-binary")
def any_key_and_value_is_readable(harness):
    server, keys = shared_node(harness)
    longest = "b/" + "\\xff" * (KEY_MAX_BYTES - 2)
    texts = {b"b/\0\n": r"b/\x00\x0a", b"b/\\x41 +%&": r"b/\x5cx41 +%&", "b/ä".encode(): "b/ä"}
    texts |= {b"b/\xfe" + b"\xff" * (KEY_MAX_BYTES - 3): longest.replace("ff", "fe", 1)}
    texts |= {b"b/" + b"\xff" * (KEY_MAX_BYTES - 2): longest}
    for key in texts:
        keys.put(key, b"\0" + key)
    assert_equal(names(server, prefix="b/", page_size=1), list(texts.values()), "keys")
    assert_equal(get(server, "/v1/locks", prefix=longest)["locks"], [], "locks below the longest key")
    for key, text in texts.items():
        value = get(server, "/v1/key", key=text)["current"]["value"]
        assert_equal((value["text"], base64.b64decode(value["binary"])), (None, b"\0" + key), f"value of {text:.20}")
    assert_equal(get(server, "/v1/key", key="b/missing")["current"], None, "a missing key")

    for path in ("/v1/key?key=", "/v1/key/versions?key=", "/v1/keys?prefix=", "/v1/locks?prefix="):
        request(server, "GET", path + "k" * (KEY_MAX_BYTES + 1)).error(400, "INVALID_FIELD")
    token = get(server, "/v1/keys", prefix="b/", page_size=1)["nextPageToken"]
    for query in (f"prefix=c/&page-token={token}", "page-size=5001", "page-size=-1", "min-revision=1"):
        request(server, "GET", f"/v1/keys?{query}").error(400, "INVALID_FIELD")
    request(server, "PUT", "/v1/key?key=a", b"{}").error(405)


@check("keys-large-values")
def large_values_shorten_previews_and_pages(harness):
    server, keys = shared_node(harness)
    for number in range(13):
        keys.put(f"large/{number:02}", "x" * VALUE_MAX_BYTES)
    values = [found["value"] for found in get(server, "/v1/keys", prefix="large/")["keys"]]
    assert_equal(values, [{"size": VALUE_MAX_BYTES, "text": "x" * 128, "binary": None}] * 11 + [None] * 2, "previews")
    for digit in "0123":
        keys.put("large", digit * VALUE_MAX_BYTES)
    found = pages(server, "/v1/key/versions", key="large")
    texts = [version["value"]["text"] for page in found for version in page["versions"]]
    require(texts == [digit * VALUE_MAX_BYTES for digit in "3210"], "the versions have wrong values")
    assert_equal(len(found), 2, "pages")


@check("keys-versions")
def versions_include_deletions(harness):
    server, keys = shared_node(harness)

    def versions(key="v", **query):
        found = collect(server, "/v1/key/versions", "versions", key=key, **query)
        return [(int(v["modRevision"]), int(v["version"]), v["value"] and v["value"]["text"]) for v in found]

    unchanged = keys.put("v/unchanged", "old")
    expected = [(keys.put("v", "a"), 1, "a"), (keys.put("v", ""), 2, ""), (keys.delete("v"), 0, None)]
    lease = keys.grant()
    expected.append((keys.put("v", "b", lease), 1, "b"))
    assert_equal(get(server, "/v1/key", key="v")["current"]["leaseId"], str(lease), "lease")
    revoked = request(server, "DELETE", f"/v1/leases/{lease}").ok()["header"]["revision"]
    expected.append((int(revoked), 0, None))
    expected.reverse()
    for page_size in (1, 2, 500):
        assert_equal(versions(page_size=page_size), expected, f"versions on pages of {page_size}")
    assert_equal(versions(revision=expected[2][0]), expected[2:], "versions up to the first deletion")
    assert_equal(versions("v/never"), [], "versions of a key that never existed")

    keys.compact(expected[2][0] - 1)
    first = int(get(server, "/v1/key/versions", key="v")["firstRevision"])
    require(expected[3][0] <= first <= expected[2][0], f"the history begins at {first}, after compacting {expected}")
    assert_equal(versions()[:4], expected[:4], "versions after a compaction")
    assert_equal(versions("v/unchanged"), [(unchanged, 1, "old")], "versions of a key that is older than the history")


@check("keys-locks")
def locks_have_holders_and_waiters(harness):
    server, keys = shared_node(harness)
    # The holder has the greater lease id, so the order of the keys differs from that of the queue.
    first, second = keys.grant(), keys.grant(60)
    queue = [keys.contend("k/e", "two", second), keys.contend("k/e", "one", first)]
    nested = keys.contend("k/e/0")
    keys.put("k/q/7")
    single = {name: [(first, keys.put(name, "w", first))] for name in ("k/plain", "k/q/7/owner")}
    expected = [
        ("k/e/", "LOCK_OR_ELECTION", queue),
        ("k/e/0/", "LOCK", [nested]),
        ("k/q/7/owner", "CLAIM", single["k/q/7/owner"]),
    ]

    def summary(lock):
        contenders = [(int(c["lease"]["leaseId"]), int(c["key"]["createRevision"])) for c in lock["contenders"]]
        return lock["name"], lock["kind"], contenders

    for page_size in (1, 2, 500):
        locks = collect(server, "/v1/locks", "locks", prefix="k/", page_size=page_size)
        assert_equal([summary(lock) for lock in locks], expected, f"locks on pages of {page_size}")
    assert_equal({lock["blockedBy"] for lock in locks}, {""}, "keys that block a lock")
    keys.put("blocked/version")
    keys.put(waiter_key := locks[0]["contenders"][1]["key"]["key"].replace("k/e/", "blocked/"), "", first)
    (blocked,) = get(server, "/v1/locks", prefix="blocked/")["locks"]
    assert_equal((blocked["blockedBy"], blocked["waiters"]), ("blocked/version", 1), "a lock below an older key")
    keys.delete(waiter_key)
    holder = locks[0]["contenders"][0]
    assert_equal((holder["key"]["value"]["text"], holder["lease"]["ttl"]), ("two", "60s"), "name and TTL of the holder")
    waiter = locks[0]["contenders"][1]["key"]["key"]
    assert_equal(get(server, "/v1/locks", prefix=waiter)["locks"], [], "locks for a prefix that omits the holder")
    held = collect(server, f"/v1/leases/{first}/keys", "keys", page_size=2)
    assert_equal(held, [waiter, "k/plain", "k/q/7/owner"], "keys of a lease")
    request(server, "GET", "/v1/leases/999999/keys").error(404, "LEASE_NOT_FOUND")

    long_queue = [keys.contend("k/long") for _ in range(103)]
    (lock,) = get(server, "/v1/locks", prefix="k/long/")["locks"]
    assert_equal((summary(lock)[2], lock["waiters"]), (long_queue[:101], 102), "a long queue")


@check("keys-etcdctl")
def recognizes_locks_of_etcdctl(harness):
    server, _ = shared_node(harness)

    def queue(name):
        locks = get(server, "/v1/locks", prefix=name)["locks"]
        return [(lock["kind"], c["key"]["value"]["text"]) for lock in locks for c in lock["contenders"]]

    processes = []
    for arguments, expected in (
        (["lock", "ctl-lock"], [("LOCK", "")]),
        (["elect", "ctl-election", "a"], [("LOCK_OR_ELECTION", "a")]),
        (["elect", "ctl-election", "b"], [("LOCK_OR_ELECTION", "a"), ("LOCK_OR_ELECTION", "b")]),
    ):
        processes.append(harness.new_process("etcdctl"))
        processes[-1].spawn(["etcdctl", f"--endpoints={url(server)}", *arguments], child_env(no_proxy="*"))
        poll(f"etcdctl {arguments} is listed", lambda: queue(arguments[1]) == expected, 15)  # noqa: B023
    for process in processes:
        process.kill()


@check("keys-no-quorum")
def only_stale_reads_work_without_a_quorum(harness):
    with closing(harness.new_cluster("keys-no-quorum").start()) as cluster:
        server = cluster.leader()
        Keys(server).contend("held", "me")
        key = names(server)[0]
        for other in cluster.others(server.name):
            other.kill()
        request(server, "GET", "/v1/keys").error(503, "NO_QUORUM")
        assert_equal(names(server, stale="true"), [key], "keys")
        assert_equal(len(get(server, "/v1/key/versions", key=key, stale="true")["versions"]), 1, "versions")
        (lock,) = get(server, "/v1/locks", stale="true")["locks"]
        assert_equal(lock["contenders"][0]["lease"]["ttl"], "1800s", "TTL of the holder")


@check("keys-long-names")
def lists_of_long_keys_take_bounded_memory(harness):
    with closing(harness.new_cluster("long-names", size=1).start()) as cluster, ThreadPoolExecutor(30) as pool:
        server, stored = cluster["n1"], [f"{number:04}".ljust(KEY_MAX_BYTES, "x") for number in range(2_000)]
        Keys(server).put_all(stored)
        before = server.resident_mib(peak=True)
        counts = set(pool.map(lambda _: len(get(server, "/v1/keys", page_size=5_000)["keys"]), range(30)))
        growth = server.resident_mib(peak=True) - before
        require(growth < 250, f"the node's memory grew by {growth:.0f} MiB")
        assert_equal(counts, {(1 << 20) // KEY_MAX_BYTES}, "keys on a page")
        require(names(server, page_size=5_000) == stored, "the pages don't have each key once")
    return f"30 lists at once took {growth:.0f} MiB"
