"""Checks Watch."""

from __future__ import annotations

import json
import queue

from etcd3 import etcdrpc
from etcd3.events import DeleteEvent, PutEvent
from etcd3.exceptions import RevisionCompactedError
from prove.checks import assert_equal, check, require
from prove.client import batch_register, new_instance

from ..agent import start_cluster
from .support import TIMEOUT_S, WatchStream, connect, expect_error, get_range, key, prefix, put, shared_client
from .support import shared_cluster


@check("watches-prefix")
def prefix_watch_reports_changes(harness):
    _, client = shared_client(harness)
    put(client, "watched", 1)
    events, cancel = client.watch_prefix("/services/watched/", prev_kv=True)
    put(client, "watched2", 1)
    lease = client.lease(60)
    created = put(client, "watched", 2)
    changed = put(client, "watched", 2, lease=lease)
    lease.revoke()
    first, second, third = next(events), next(events), next(events)
    cancel()
    actual = [(type(event), event.key, event.prev_mod_revision) for event in (first, second, third)]
    name = key("watched", 2)
    assert_equal(actual, [(PutEvent, name, 0), (PutEvent, name, created), (DeleteEvent, name, changed)], "events")
    # Clients recognize a new key by create_revision = mod_revision.
    assert_equal((first.create_revision, first.mod_revision), (created, created), "revisions of the new key")
    assert_equal((second.create_revision, second.mod_revision, second.lease), (created, changed, lease.id), "change")
    assert_equal((third.value, json.loads(third.prev_value)["port"]), (b"", 2), "values of the deletion")
    require(third.mod_revision > changed, f"the deletion has the revision {third.mod_revision}")


@check("watches-from-revision")
def watch_replays_every_change(harness):
    _, client = shared_client(harness)
    one, two = key("replayed", 1), key("replayed", 2)
    revisions = [put(client, "replayed", 1), put(client, "replayed", 2)]
    revisions.append(client.delete(one, return_response=True).header.revision)
    revisions.append(put(client, "replayed", 1))
    history = [("PUT", one), ("PUT", two), ("DELETE", one), ("PUT", one)]
    for server, start in zip(shared_cluster(harness), range(3)):
        with WatchStream(connect(server), **prefix("/services/replayed/"), start_revision=revisions[start]) as watch:
            events = watch.expect(*history[start:])
            assert_equal([event.kv.mod_revision for event in events], revisions[start:], "revisions")
            require(not any(event.HasField("prev_kv") for event in events), "got prev_kv without asking for it")
    with WatchStream(client, **prefix("/services/replayed/"), start_revision=revisions[-1] + 2) as watch:
        skipped = put(client, "replayed", 3)
        assert_equal(skipped, revisions[-1] + 1, "revision of the next put")
        put(client, "replayed", 4)
        watch.expect(("PUT", key("replayed", 4)))
    return "from the past on each node, and from the future"


@check("watches-one-stream")
def stream_carries_several_watches(harness):
    _, client = shared_client(harness)
    one, two = key("multiplexed", 1), key("multiplexed", 10)
    with WatchStream(client, key=one) as watch:
        deletions = watch.create(key=two, filters=[etcdrpc.WatchCreateRequest.NOPUT])
        require(deletions != watch.id, "two watches have the same id")
        put(client, "multiplexed", 10)
        put(client, "multiplexed", 1)
        response = watch.next()
        assert_equal((response.watch_id, [event.kv.key for event in response.events]), (watch.id, [one]), "the put")
        watch.send(etcdrpc.WatchRequest(cancel_request=etcdrpc.WatchCancelRequest(watch_id=watch.id)))
        response = watch.next()
        assert_equal((response.watch_id, response.canceled), (watch.id, True), "response to the cancellation")
        client.delete(one)
        client.delete(two)
        watch.expect(("DELETE", two))
    return "single keys, a filter and a cancellation"


@check("watches-compacted")
def compacted_watch_is_canceled(harness):
    cluster = start_cluster(harness, "compacted", size=1)
    client = connect(cluster["n1"])
    first = put(client, "compacted", 1)
    quiet = put(client, "compacted", 3) + 1
    # The history holds 64 MiB.
    records = [new_instance("filler", str(id), metadata=dict.fromkeys("abc", "x" * 4000)) for id in range(60)]
    for version in range(100):
        for record in records:
            record.version = str(version)
        batch_register(cluster["n1"].node, records)
    last = put(client, "compacted", 2)

    responses: queue.Queue = queue.Queue()
    watch_id = client.add_watch_prefix_callback("/services/compacted/", responses.put, start_revision=first)
    error = responses.get(timeout=TIMEOUT_S)
    require(isinstance(error, RevisionCompactedError), f"watch {watch_id} got {error}, want RevisionCompactedError")
    oldest = error.compacted_revision
    require(first < oldest <= last, f"compact_revision is {oldest}, want {first + 1} to {last}")
    compacted = "etcdserver: mvcc: required revision has been compacted"
    expect_error("get", lambda: get_range(client, key=key("compacted", 1), revision=first), "OUT_OF_RANGE", compacted)
    # Clients may resume at compact_revision, or earlier if they have missed nothing.
    for start in (oldest, quiet):
        with WatchStream(client, **prefix("/services/compacted/"), start_revision=start) as watch:
            watch.expect(("PUT", key("compacted", 2)))
    cluster.close()
    return f"a watch from revision {first} is told to resume at {oldest}"
