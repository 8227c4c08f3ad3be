"""The parts of the API that make idle clients cheap: shared progress, background renewals and the limits of a node."""

import json
import queue
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import grpc
import pytest
from google.rpc import error_details_pb2

from clients.support import request
from prove.client import batch_register, new_instance, select_services
from prove.stubs import pb

from .support import TIMEOUT_S, Service, eventually

FAST = {"nanos": 100_000_000}


@pytest.fixture(scope="module")
def shared_cluster(module_harness):
    return module_harness.new_cluster("single", size=1).start()


@contextmanager
def watch_many(server, *requests):
    """Provides a function that sends further requests, and the responses."""
    outgoing = queue.SimpleQueue()
    for it in requests:
        outgoing.put(it)
    responses = server.node.registry.WatchMany(iter(outgoing.get, None), timeout=TIMEOUT_S)
    try:
        yield outgoing.put, responses
    finally:
        outgoing.put(None)
        responses.cancel()


def share(seq=1, interval=FAST):
    return pb.WatchManyRequest(share_progress={"seq": seq, "interval": interval})


def create(watch_id, service, **fields):
    watch = pb.WatchRequest(selector=select_services(service), **fields)
    return pb.WatchManyRequest(create={"watch_id": watch_id, "watch": watch})


def first(messages, condition):
    return next(filter(condition, messages))


def test_one_message_covers_the_idle_watches(cluster, service):
    creates = [create(id, f"{service.name}-{id}", progress_interval={"seconds": 3600}) for id in (1, 2, 3)]
    with watch_many(cluster["n1"], share(), *creates) as (send, messages):
        message = first(messages, lambda it: it.watch_ids == [1, 2, 3])
        assert (message.kind, message.watch_id, message.clock.seq) == (pb.WatchResponse.PROGRESS, 0, 1)
        assert message.header.HasField("age")

        service.add("unwatched", 1)
        revision = service.records()["unwatched"].mod_revision
        later = first(messages, lambda it: it.position.revision >= revision)
        assert later.watch_ids == [1, 2, 3]
        assert later.clock.elapsed.ToNanoseconds() > message.clock.elapsed.ToNanoseconds()

        send(pb.WatchManyRequest(cancel={"watch_id": 2}))
        first(messages, lambda it: it.kind == pb.WatchResponse.CANCELED)
        send(share(seq=2))
        assert first(messages, lambda it: it.clock.seq == 2).watch_ids == [1, 3]


@pytest.mark.parametrize("is_shared", [True, False], ids=["shared", "separate"])
def test_progress_never_passes_an_unsent_change(cluster, service, is_shared):
    services = {id: Service(cluster, f"{service.name}-{id}") for id in range(1, 5)}
    creates = [create(id, it.name, progress_interval=FAST) for id, it in services.items()]
    positions, counts, progress_count = dict.fromkeys(services, 0), dict.fromkeys(services, 0), 0
    in_step, rounds = set(), 150

    def write():
        for number in range(rounds):
            for id, it in services.items():
                # Some of the first service's steps span several messages, and keep the others waiting.
                size = 200 if id == 1 and number % 50 == 0 else 1
                padding = {"padding": "x" * 4000}
                records = [new_instance(it.name, f"{number}-{i}", metadata=padding) for i in range(size)]
                batch_register(cluster["n1"].node, records)

    with watch_many(cluster["n1"], *[share()] * is_shared, *creates) as (_, messages), ThreadPoolExecutor(1) as pool:
        for _ in services:
            first(messages, lambda it: it.kind == pb.WatchResponse.SNAPSHOT)
        writing = pool.submit(write)
        expected = {**dict.fromkeys(services, rounds), 1: rounds + 3 * 199}
        while counts != expected or not progress_count:
            message = next(messages)
            progress_count += message.kind == pb.WatchResponse.PROGRESS
            for id in message.watch_ids or [message.watch_id]:
                assert all(change.revision > positions[id] for change in message.changes)
                assert message.kind == pb.WatchResponse.CHANGES or id not in in_step
                counts[id] += len(message.changes)
                (in_step.add if message.more else in_step.discard)(id)
                if not message.more:
                    assert message.position.revision >= positions[id]
                    positions[id] = message.position.revision
        writing.result()


def test_resumed_watch_has_no_clock_until_it_has_caught_up(cluster, service):
    start = cluster["n1"].node.registry.List(pb.ListRequest(selector=select_services(service.name))).position
    # Changes of one instance never share a step.
    for port in (1, 2, 3):
        service.add("a", port)
    resume = pb.WatchManyRequest(resume={"create": create(1, service.name, after=start).create, "position_age": {}})
    with watch_many(cluster["n1"], share(), resume) as (_, messages):
        steps = [first(messages, lambda it: it.kind == pb.WatchResponse.CHANGES) for _ in range(3)]
    assert [it.HasField("clock") for it in steps] == [False, False, True]


def test_resume_detects_a_position_that_the_cluster_has_lost(cluster, service):
    position = cluster["n1"].node.registry.List(pb.ListRequest(selector=select_services(service.name))).position
    position.revision += 1000
    resume = {"create": create(1, service.name, after=position).create, "position_age": {"seconds": 1}}
    with watch_many(cluster["n1"], pb.WatchManyRequest(resume=resume)) as (_, messages):
        assert next(messages).reset.reason == pb.Reset.OTHER_CLUSTER


def test_invalid_interval_ends_the_stream(cluster):
    with (
        watch_many(cluster["n1"], share(interval={"nanos": 1})) as (_, messages),
        pytest.raises(grpc.RpcError, match=r"share_progress\.interval: must be between"),
    ):
        next(messages)


def test_watches_share_a_stream_of_events(cluster, service):
    watch = {"selector": {"services": {"names": [service.name]}}}
    requests = [{"shareProgress": {"seq": 7, "interval": "0.1s"}}]
    requests += [{"create": {"watchId": id, "watch": it}} for id, it in enumerate([watch, {}, watch], 1)]
    with closing(HTTPConnection(cluster["n1"].client_address, timeout=TIMEOUT_S)) as connection:
        headers = {"Content-Type": "application/json", "Accept": "text/event-stream"}
        connection.request("POST", "/v1/watches", json.dumps({"requests": requests}), headers)
        lines = connection.getresponse()
        first(lines, lambda it: it == b"event: canceled\n")
        events = (json.loads(line.removeprefix(b"data: ")) for line in lines if line.startswith(b"data: "))
        canceled = next(events)
        assert (canceled["watchId"], canceled["reason"]) == (2, "INVALID_FIELD")
        assert first(events, lambda it: it["watchIds"] == ["1", "3"])["clock"]["seq"] == "7"
    for count in (0, 1002):
        response = request(cluster["n1"], "POST", "/v1/watches", {"requests": [{"cancel": {}}] * count})
        assert (response.status, b"must have 1 to 1001" in response.body) == (400, True)


def test_background_renewals_share_log_entries(cluster):
    server, background = cluster["n1"], [("roster-background", "true")]
    leases = pb.LeasesStub(server.node.channel)
    lease_id = leases.GrantLease(pb.GrantLeaseRequest(ttl={"seconds": 3600})).lease.lease_id
    renewal = pb.RenewRequest(lease_ids=[lease_id])

    def applied():
        return int(request(server, "GET", "/v1/node").ok()["appliedIndex"])

    before, started_at, calls = applied(), time.monotonic(), []
    for _ in range(100):
        calls.append(leases.Renew.future(renewal, timeout=TIMEOUT_S, metadata=background))
        # A renewal that isn't held is on its way before the next one.
        leases.GetLease(pb.GetLeaseRequest(lease_id=lease_id))
    assert {call.result().results[0].outcome for call in calls} == {pb.RenewResult.RENEWED}
    # The node holds each batch for 250 ms, and its lease clock needs entries too.
    assert applied() - before <= 10 * (time.monotonic() - started_at) + 2
    with pytest.raises(grpc.RpcError, match="roster-background: must be true or false"):
        leases.Renew(renewal, metadata=[("roster-background", "yes")])
    refused = request(server, "POST", "/roster.v1.Leases/Renew", {"leaseIds": [1]}, headers={"Roster-Background": "1"})
    assert b"must be true or false" in refused.body


@pytest.mark.expected_logs({"client limit reached": "the test fills the node"})
def test_limits_are_settings(harness):
    cluster = harness.new_cluster("small", size=1)
    server = cluster["n1"]
    server.expect_start_failure("--watches", "between 1 and", watches=0)
    server.flags.update(watches=2, client_connections=50)
    cluster.start()
    with watch_many(server, *(create(id, "web") for id in (1, 2, 3))) as (_, messages):
        status = first(messages, lambda it: it.kind == pb.WatchResponse.CANCELED).status
    info = error_details_pb2.ErrorInfo()
    assert any(detail.Unpack(info) for detail in status.details)
    assert info.reason == "TOO_MANY_WATCHES"

    connections = [socket.create_connection(("127.0.0.1", server.client_port)) for _ in range(60)]
    eventually(lambda: "client limit reached" in server.output())
    for connection in connections:
        connection.close()
