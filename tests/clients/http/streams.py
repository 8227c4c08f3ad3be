"""Checks event streams, and the HTTP API while nodes fail."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from prove.checks import assert_equal, check, poll, require
from prove.client import batch_register, new_instance

from ..support import Event, EventStream, request


def put(server, path: str) -> None:
    """Registers a permanent instance."""
    request(server, "PUT", f"/v1/services/{path}?permanent", {"address": "10.0.0.1"}).ok()
    wait_until_applied(server)


def wait_until_applied(server) -> None:
    """Waits until the node has applied all acknowledged writes, by making a linearizable read. A follower can
    acknowledge a write before applying it, so a new watch's snapshot might otherwise lack the write."""
    request(server, "GET", "/v1/services").ok()


def changed_ids(events: list[Event]) -> list[str]:
    """Returns the ids of the instances in all changes, in order."""
    changes = [change for event in events for change in event.data["changes"]]
    return [(change["removed"] or change["instance"]["key"])["id"] for change in changes]


@check("streams-instances")
def only_complete_steps_have_ids(harness):
    server = harness.healthy_cluster().follower()
    # A snapshot of this size doesn't fit into one message.
    metadata = {f"key-{number}": "x" * 4000 for number in range(10)}
    for batch in range(2):
        instances = [new_instance("large", f"i{batch}-{number}", metadata=metadata) for number in range(40)]
        batch_register(server.node, instances)
    wait_until_applied(server)
    with EventStream(server, "/v1/instances?service=large&serving&progress-interval=100ms") as stream:
        last = stream.until("the snapshot is complete", lambda event: not event.data["more"])
        snapshot = stream.events[: stream.events.index(last) + 1]
        require(len(snapshot) > 1, "the snapshot has only one event")
        assert_equal([event.id for event in snapshot[:-1]], [None] * (len(snapshot) - 1), "ids of incomplete steps")
        assert_equal(last.id, "{clusterId}:{revision}".format(**last.data["position"]), "id of the snapshot")
        assert_equal(len(set(changed_ids(snapshot))), 80, "instances in the snapshot")

        stream.until("an idle stream reports progress", lambda event: event.data["kind"] == "PROGRESS")
        request(server, "PATCH", "/v1/services/large/i0-0", {"status": "DRAINING"}).ok()
        change = stream.until("the drain arrives", lambda event: event.data["changes"]).data["changes"][0]
        assert_equal((change["kind"], change["reason"]), ("REMOVE", "LEFT_SELECTOR"), "change")
    return f"a snapshot in {len(snapshot)} events, progress, and a change that leaves the filter"


@check("streams-services")
def service_stream_reports_new_counts(harness):
    server = harness.healthy_cluster().follower()
    put(server, "counted/a")

    def has_counts(up, draining):
        return lambda event: any(
            (service["service"], service["up"], service["draining"]) == ("counted", up, draining)
            for service in event.data["services"]
        )

    with EventStream(server, "/v1/services") as stream:
        assert_equal(stream.until("the service is listed", has_counts(1, 0)).data["kind"], "SNAPSHOT", "kind")
        request(server, "PATCH", "/v1/services/counted/a", {"status": "DRAINING"}).ok()
        change = stream.until("the drain is counted", has_counts(0, 1))
        assert_equal((change.data["kind"], len(change.data["services"])), ("CHANGES", 1), "kind and services")
        request(server, "DELETE", "/v1/services/counted/a").ok()
        stream.until("the service is empty", has_counts(0, 0))
    return "a snapshot, then only the service that changed"


@check("streams-resume")
def stream_resumes_on_another_node(harness):
    with closing(harness.new_cluster("resume").start()) as cluster:
        leader = cluster.leader()
        first, second = cluster.others(leader.name)
        put(leader, "resumed/a")
        with EventStream(leader, "/v1/services/resumed") as stream:
            position = stream.until("the snapshot arrives", lambda event: event.id).id
            leader.kill()
            poll("the stream ends", lambda: stream.ended, 10)
        cluster.wait_ready([first.name, second.name])
        put(first, "resumed/b")
        request(first, "DELETE", "/v1/services/resumed/a").ok()

        for query, headers in [("", {"last-event-id": position}), (f"?after={position}", {})]:
            with EventStream(second, f"/v1/services/resumed{query}", headers) as stream:
                stream.until("the removal arrives", lambda event: "a" in changed_ids([event]))
                assert_equal(changed_ids(stream.events), ["b", "a"], "changes after the position")
                require(all(event.data["kind"] != "SNAPSHOT" for event in stream.events), "got a snapshot")
        with EventStream(second, "/v1/services/resumed", {"last-event-id": "0123456789abcdef:1"}) as stream:
            reset = stream.until("a snapshot arrives", lambda event: event.data["kind"] == "SNAPSHOT").data["reset"]
            assert_equal(reset, {"reason": "OTHER_CLUSTER"}, "reset after another cluster's position")

        with EventStream(second, "/v1/services/resumed") as instances, EventStream(second, "/v1/services") as services:
            second.terminate()
            for stream in (instances, services):
                assert_fails(stream, "SHUTTING_DOWN")
    return "exactly the two missed changes arrive after the leader is killed; SIGTERM ends streams with `failed`"


def assert_fails(stream: EventStream, reason: str) -> None:
    """Asserts that a stream ends with a `failed` event."""
    failed = stream.until(f"the stream fails with {reason}", lambda event: event.name == "failed")
    assert_equal(failed.data["reason"], reason, "reason in the `failed` event")
    poll("the stream ends", lambda: stream.ended, 10)
    assert_equal(stream.events[-1], failed, "last event")


@check("no-quorum")
def node_without_a_quorum_says_so(harness):
    with closing(harness.new_cluster("no-quorum").start()) as cluster:
        server = cluster.follower()
        lease = request(server, "PUT", "/v1/services/web/a?ttl=1m", {"address": "10.0.0.1"}).ok()["instance"]["leaseId"]
        request(server, "GET", "/v1/services/web/a").ok()
        limited = [EventStream(server, f"{path}?max-age=2s") for path in ("/v1/services", "/v1/services/web")]
        unlimited = EventStream(server, "/v1/services/web?max-age=0s&progress-interval=100ms")
        for other in cluster.others(server.name):
            other.kill()

        requests = [
            ("GET", "/v1/services/web"),
            ("PUT", "/v1/services/web/b", {"address": "10.0.0.2"}),
            ("PUT", f"/v1/leases/{lease}"),
            ("DELETE", "/v1/services/web/a"),
        ]
        with ThreadPoolExecutor(len(requests)) as pool:
            for response in pool.map(lambda arguments: request(server, *arguments), requests):
                assert_equal(response.error(503)["code"], "UNAVAILABLE", f"code of {response.request}")
        for stream in limited:
            assert_fails(stream, "NO_QUORUM")
        unlimited.until("the age grows", lambda event: float(event.data["header"]["age"].removesuffix("s")) > 3)
        unlimited.close()

        assert_equal(len(request(server, "GET", "/v1/services/web?stale").ok()["instances"]), 1, "stale instances")
        request(server, "GET", "/v1/services/web?stale&max-age=1s").error(503, "TOO_STALE")
        timed_out = request(server, "POST", "/roster.v1.Registry/ListServices", {}, {"connect-timeout-ms": "100"})
        require(timed_out.status in (503, 504), f"{timed_out}, want 503 or 504")
        members = request(server, "GET", "/v1/cluster").ok()["members"]
        reachable = {entry["member"]["name"]: (bool(entry["status"]), not entry["error"]) for entry in members}
        assert_equal(reachable, {name: (name == server.name,) * 2 for name in cluster.servers}, "reachable nodes")
    return "503 for reads and writes, `failed` on streams; stale reads and /v1/cluster still work"
