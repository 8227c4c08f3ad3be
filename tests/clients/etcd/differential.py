"""Sends the same random requests to Roster and to a real etcd, and compares all responses and events."""

from __future__ import annotations

import os
from collections import Counter

import etcd3
import grpc
from etcd3 import etcdrpc
from prove.checks import assert_equal, check, poll
from prove.client import CHANNEL_OPTIONS
from prove.cluster import free_port

from ..agent import start_cluster
from .support import TIMEOUT_S, WatchStream, connect

TRANSACTIONS = 800
KEYS = [b"a", b"a/1", b"a/2", b"b", b"b\0", b"c", b"\xff"]
ENDS = [b"", b"", b"\0", b"a0", b"b", b"d"]
VALUES = [b"", b"x", b"y", b"\xfe\0"]
LEASES = [11, 12]


def start_etcd(harness) -> etcd3.Etcd3Client:
    port, peer = free_port(), f"http://127.0.0.1:{free_port()}"
    url = f"http://127.0.0.1:{port}"
    flags = [f"--data-dir={harness.new_dir('etcd')}/data", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    harness.new_process("etcd").spawn(
        [f"{os.environ['ROSTER_CACHE']}/etcd-server/usr/bin/etcd", *flags, f"--listen-peer-urls={peer}"]
    )
    client = etcd3.client("127.0.0.1", port, timeout=TIMEOUT_S, grpc_options=CHANNEL_OPTIONS)
    grpc.channel_ready_future(client.channel).result(TIMEOUT_S)
    poll("etcd has a leader", lambda: client.status().leader, TIMEOUT_S)
    return client


class Requests:
    """Generates transactions. Their revisions are logical: the number of transactions that have changed a key."""

    def __init__(self, rng):
        self.rng, self.revision = rng, 0

    def range(self) -> dict:
        return {"key": self.rng.choice(KEYS), "range_end": self.rng.choice(ENDS)}

    def recent_revision(self) -> int:
        return self.rng.randint(max(self.revision - 6, 0), self.revision)

    def compare(self):
        target, field, operand = self.rng.choice(
            [
                ("VERSION", "version", self.rng.randint(-1, 3)),
                ("CREATE", "create_revision", self.recent_revision()),
                ("MOD", "mod_revision", self.recent_revision()),
                ("VALUE", "value", self.rng.choice(VALUES)),
                ("LEASE", "lease", self.rng.choice([0, *LEASES])),
            ]
        )
        return etcdrpc.Compare(**self.range(), result=self.rng.randrange(4), target=target, **{field: operand})

    def operation(self):
        rng = self.rng
        kind = rng.random()
        if kind < 0.5:
            put = etcdrpc.PutRequest(key=rng.choice(KEYS), prev_kv=rng.random() < 0.5)
            put.ignore_value, put.ignore_lease = rng.random() < 0.1, rng.random() < 0.1
            put.value = b"" if put.ignore_value else rng.choice(VALUES)
            # If both the key and the lease are missing, etcd and Roster return different errors, so avoid that case.
            unknown = [] if put.ignore_value else [404]
            put.lease = 0 if put.ignore_lease else rng.choice([0] * 9 + LEASES * 5 + unknown)
            return etcdrpc.RequestOp(request_put=put)
        if kind < 0.6:
            # Only delete single keys and ordinary ranges. etcd doesn't detect a conflict between a put and a delete
            # without an upper bound, and it rejects some deletes with reversed bounds.
            start, end = rng.choice([(b"a", b""), (b"a/1", b""), (b"a", b"a0"), (b"a/2", b"c"), (b"b", b"d")])
            delete = etcdrpc.DeleteRangeRequest(key=start, range_end=end, prev_kv=rng.random() < 0.5)
            return etcdrpc.RequestOp(request_delete_range=delete)
        return etcdrpc.RequestOp(request_range=self.read())

    def read(self):
        rng = self.rng
        read = etcdrpc.RangeRequest(**self.range(), limit=rng.choice([0, 0, 1, 2]), sort_order=rng.randrange(3))
        read.keys_only, read.count_only = rng.random() < 0.2, rng.random() < 0.1
        for field in ("revision", "min_mod_revision", "max_create_revision"):
            if rng.random() < 0.15:
                setattr(read, field, self.recent_revision())
        return read

    def transaction(self):
        def some(generate, most):
            return [generate() for _ in range(self.rng.randint(0, most))]

        branches = {"success": some(self.operation, 4), "failure": some(self.operation, 3)}
        return etcdrpc.TxnRequest(compare=some(self.compare, 2), **branches)


def translate(message, revision):
    """Returns a copy of a message without headers, in which each revision is replaced by `revision(number)`."""
    copy = type(message)()
    copy.CopyFrom(message)

    def visit(node):
        for field, content in node.ListFields():
            if field.name == "header":
                node.ClearField("header")
            elif field.name.endswith("revision") and content:
                setattr(node, field.name, revision(content))
            elif field.message_type:
                for child in [content] if hasattr(content, "ListFields") else content:
                    visit(child)

    visit(copy)
    return copy


class System:
    """A client that translates between logical revisions and those of its server. Roster's revisions differ from
    etcd's, because Roster also increments the revision when it grants a lease."""

    def __init__(self, client):
        self.client = client
        for lease in LEASES:
            client.lease(600, lease)
        self.offset = client.get_response("a").header.revision

    def run(self, method: str, request):
        call = getattr(self.client.kvstub, method)
        try:
            response = call(translate(request, lambda number: number + self.offset), TIMEOUT_S)
        except grpc.RpcError as error:
            return None, (error.code().name, error.details())
        return response.header.revision - self.offset, translate(response, lambda number: number - self.offset)

    def all_events(self) -> list:
        """Revokes a lease, and returns all events up to and including the resulting deletions."""
        self.client.put("last", "", lease=LEASES[0])
        self.client.revoke_lease(LEASES[0])
        events = []
        with WatchStream(self.client, key=b"a", range_end=b"\0", start_revision=self.offset + 1, prev_kv=True) as watch:
            while not any(event.kv.key == b"last" and event.type for event in events[-len(KEYS) - 1 :]):
                events += watch.next().events
        return [translate(event, lambda number: number - self.offset) for event in events]


@check("differential", timeout_s=600)
def random_transactions_match_etcd(harness):
    cluster = start_cluster(harness, "differential")
    roster, etcd = System(connect(cluster.follower())), System(start_etcd(harness))
    requests, outcomes = Requests(harness.rng), Counter()
    for _ in range(TRANSACTIONS):
        request = requests.transaction()
        revision, expected = etcd.run("Txn", request)
        assert_equal(roster.run("Txn", request), (revision, expected), f"revision and response of {request}")
        requests.revision = revision or requests.revision
        read = requests.read()
        assert_equal(roster.run("Range", read), etcd.run("Range", read), f"revision and response of {read}")
        outcomes["rejected" if revision is None else "succeeded" if expected.succeeded else "failed"] += 1
    events = etcd.all_events()
    for index, (actual, expected) in enumerate(zip(roster.all_events(), events, strict=True)):
        assert_equal(actual, expected, f"event {index}")
    cluster.close()
    return ", ".join(f"{count} {name}" for name, count in [*outcomes.most_common(), ("events", len(events))])
