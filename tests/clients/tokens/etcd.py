"""Checks tokens as the passwords of etcd's clients, for mounts and for stored keys."""

from __future__ import annotations

import subprocess

import etcd3
import grpc
from etcd3 import etcdrpc
from prove.checks import assert_equal, poll, require
from prove.client import CHANNEL_OPTIONS

from ..etcd.support import WatchStream, expect_error, get_range, key, ports, prefix, put, value
from .support import TIMEOUT_S, ca_file, records, revoke, token_check


def connect(cluster, token: str | None):
    """Returns a python-etcd3 client. It only sends a password over TLS."""
    options = {"ca_cert": ca_file(cluster), "timeout": TIMEOUT_S, "grpc_options": CHANNEL_OPTIONS}
    return etcd3.client("127.0.0.1", cluster.follower().client_port, user=token and "any", password=token, **options)


def expect_denied(calls: dict) -> None:
    for description, call in calls.items():
        expect_error(description, call, "PERMISSION_DENIED", "etcdserver: permission denied")


def expect_denied_watch(client, description: str, **fields) -> None:
    """Adds a watch to a stream that has an allowed one. As in etcd, only the new watch is canceled."""
    with WatchStream(client, key=b"shared/watched") as stream:
        stream.send(etcdrpc.WatchRequest(create_request=etcdrpc.WatchCreateRequest(**fields)))
        response = stream.next()
        require(response.canceled and "permission denied" in response.cancel_reason, f"{description}: got {response}")


@token_check("etcd-etcdctl")
def etcdctl_takes_a_token_as_its_password(harness, cluster):
    token = cluster.create_token("ctl", "--write", "ctl", "--write-keys", "ctl/*")

    def etcdctl(password, *arguments):
        user = ["--user", f"any:{password}"] if password else []
        return ["etcdctl", "--endpoints", cluster.endpoints, *user, *arguments]

    for password, arguments, succeeds, text in [
        (token, ["put", "ctl/a", "1"], True, "OK"),
        (token, ["get", "--prefix", "ctl/"], True, "ctl/a\n1"),
        (token, ["put", key("ctl", 80), value(80)], True, "OK"),
        (token, ["lock", "ctl/lock", "echo", "held"], True, "held"),
        (token, ["put", "other", "1"], False, "permission denied"),
        (token, ["get", "--prefix", "ctl"], False, "permission denied"),
        (token, ["put", key("other", 80), value(80)], False, "permission denied"),
        (token[:-1], ["get", "ctl/a"], False, "authentication failed"),
        (None, ["get", "ctl/a"], False, "requires a token"),
    ]:
        command = etcdctl(password, *arguments)
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        output = result.stdout + result.stderr
        require((result.returncode == 0) == succeeds and text in output, f"{arguments}: got {output!r}, want {text!r}")
    assert_equal((len(records(cluster, "ctl")), records(cluster, "other")), (1, {}), "instances")

    watch = harness.new_process("etcdctl")
    watch.spawn(etcdctl(token, "watch", "--rev", "1", "ctl/a"))
    try:
        poll("etcdctl prints the key", lambda: "ctl/a" in watch.output(), TIMEOUT_S)
        revoke(cluster, "ctl")
        cluster.cli("kv", "put", "ctl/a", "too-late")
        require(watch.wait(TIMEOUT_S) != 0 and "too-late" not in watch.output(), f"etcdctl printed {watch.output()!r}")
    finally:
        watch.kill()


@token_check("etcd-transactions")
def each_part_of_a_transaction_is_checked(harness, cluster):
    admin = connect(cluster, cluster.token)
    client = connect(cluster, cluster.create_token("txn", "--write-keys", "own/*", "--read-keys", "shared/*"))
    for name in ("own/a", "own0", "shared/a", "secret"):
        admin.put(name, "1")
    ops, foreign_lease = client.transactions, admin.lease(60)
    admin.put("secret", "1", lease=foreign_lease)
    before = get_range(admin, key=b"\0", range_end=b"\0")

    def txn(compare=(), success=(), failure=()):
        # Each transaction also has a write that is allowed, and must not take effect.
        return lambda: client.transaction(list(compare), [ops.put("own/a", "2"), *success], list(failure))

    expect_denied({
        "a comparison": txn(compare=[ops.value("secret") == "1"]),
        "a comparison of a range": txn(compare=[ops.version("own/", range_end="own1") > 0]),
        "a read": txn(success=[ops.get("secret")]),
        "a read of a range": txn(success=[ops.get("own/", range_end="\0")]),
        "a put of a readable key": txn(success=[ops.put("shared/a", "2")]),
        "a put with prev_kv": txn(success=[ops.put("secret", "2", prev_kv=True)]),
        "a put with a foreign lease": txn(success=[ops.put("own/b", "2", lease=foreign_lease)]),
        "a delete with prev_kv": txn(success=[ops.delete("secret", prev_kv=True)]),
        "a delete of a range": txn(success=[ops.delete("own/b", range_end="own1")]),
        "the branch that isn't taken": txn(failure=[ops.get("secret")]),
        "a nested read": txn(success=[ops.txn([], [ops.get("secret")], [])]),
        "a nested put": txn(success=[ops.txn([], [ops.put("secret", "2")], [])]),
        "a put with prev_kv, alone": lambda: client.put("secret", "2", prev_kv=True),
        "a delete with prev_kv, alone": lambda: client.delete("shared/a", prev_kv=True),
        "a count": lambda: get_range(client, key=b"\0", range_end=b"\0", count_only=True),
        "an old revision": lambda: get_range(client, key=b"secret", revision=before.header.revision),
        "a compaction": lambda: client.compact(1),
    })  # fmt: skip
    assert_equal(get_range(admin, key=b"\0", range_end=b"\0").kvs, before.kvs, "keys after the rejected calls")
    succeeded, responses = txn([ops.value("shared/a") == "1"], [ops.get("shared/a")])()
    assert_equal((succeeded, responses[1][0][0]), (True, b"1"), "an allowed transaction")
    assert_equal(client.put("own/a", "3", prev_kv=True).prev_kv.value, b"2", "prev_kv of an own key")


@token_check("etcd-mounts")
def mounted_keys_count_as_services(harness, cluster):
    admin, client = connect(cluster, cluster.token), connect(cluster, cluster.create_token("mount", "--write", "mine"))
    all_keys = connect(cluster, cluster.create_token("all-keys", "--write-keys", "*"))
    put(admin, "theirs", 80)
    put(client, "mine", 80, lease=client.lease(60))
    assert_equal(ports(client, "mine"), [80], "own instances")
    ops, theirs = client.transactions, key("theirs", 80)
    for each in (client, all_keys):
        expect_denied({
            "a list": lambda: ports(each, "theirs"),
            "a list of all services": lambda: get_range(each, **prefix("/services/")),
            "a list of names that start alike": lambda: get_range(each, **prefix("/services/mine")),
            "a list of all keys": lambda: get_range(each, key=b"\0", range_end=b"\0"),
            "the built-in mount": lambda: get_range(each, **prefix("/roster/default/theirs/")),
            "a put": lambda: put(each, "theirs", 80, prev_kv=True),
            "a delete": lambda: each.delete(theirs),
            "a wide delete": lambda: each.delete_prefix("/"),
            "a comparison": lambda: each.transaction([ops.version(theirs) > 0], [], []),
        })  # fmt: skip
    expect_denied({"a stored key": lambda: client.put("mine", "1")})
    # The value of a put must not be able to override the service that the key names.
    disguised = b'{"address": "10.0.0.66", "key": {"service": "theirs", "id": "x"}}'
    try:
        client.put("/roster/default/mine/x", disguised)
    except grpc.RpcError as error:
        assert_equal(error.code().name, "INVALID_ARGUMENT", "error of a put with another key in its value")
    assert_equal(list(records(cluster, "theirs")), ["10.0.0.1:80"], "the other service")


@token_check("etcd-leases")
def leases_belong_to_their_token_and_their_keys(harness, cluster):
    owner, successor, other = (
        connect(cluster, cluster.create_token(name, "--write-keys", pattern))
        for name, pattern in (("owner", "leased/*"), ("successor", "leased/*"), ("other", "other/*"))
    )
    lease = owner.lease(60)

    def expect_foreign(client):
        expect_denied({
            "a renewal": lambda: list(client.refresh_lease(lease.id)),
            "a revocation": lambda: client.revoke_lease(lease.id),
            "a list of its keys": lambda: client.get_lease_info(lease.id),
            "an attachment": lambda: client.put("other/a", "1", lease=lease),
        })  # fmt: skip

    assert_equal(lease.refresh()[0].TTL, 60, "TTL after the renewal of an empty lease")
    expect_foreign(other)
    owner.put("leased/a", "1", lease=lease)
    expect_foreign(other)
    revoke(cluster, "owner")
    expect_error("a revoked token", lease.refresh, "UNAUTHENTICATED", "etcdserver: invalid auth token")
    assert_equal([response.TTL for response in successor.refresh_lease(lease.id)], [60], "renewal by the successor")
    successor.revoke_lease(lease.id)
    assert_equal(successor.get("leased/a"), (None, None), "the key")


@token_check("etcd-watches")
def watches_are_checked_and_end_with_their_token(harness, cluster):
    admin = connect(cluster, cluster.token)
    client = connect(cluster, cluster.create_token("watch", "--read-keys", "shared/*", "--read", "watched"))
    expect_denied_watch(client, "another key", key=b"secret", start_revision=1, prev_kv=True)
    expect_denied_watch(client, "a wider range", key=b"shared/", range_end=b"\0")
    expect_denied_watch(client, "another service", **prefix("/services/theirs/"))
    with WatchStream(client, **prefix("shared/")) as stream:
        stream.create(**prefix("/services/watched/"))
        admin.put("shared/b", "1")
        stream.expect(("PUT", b"shared/b"))
        put(admin, "watched", 80)
        stream.expect(("PUT", key("watched", 80)))
        revoke(cluster, "watch")
        admin.put("shared/b", "2")
        expect_error("the stream", stream.next, "UNAUTHENTICATED", "etcdserver: invalid auth token")
    anonymous = connect(cluster, None)
    expect_error("a read without a token", lambda: anonymous.get("shared/b"), "UNAUTHENTICATED")
    expect_error("a watch without a token", lambda: WatchStream(anonymous, key=b"shared/b"), "UNAUTHENTICATED")
