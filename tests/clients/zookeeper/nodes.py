"""Checks how nodes map to instances, and that invalid requests are rejected."""

from __future__ import annotations

import socket
import struct
import time
from contextlib import ExitStack, closing, suppress

from kazoo.exceptions import (
    BadArgumentsError,
    BadVersionError,
    NodeExistsError,
    NoNodeError,
    NotEmptyError,
    UnimplementedError,
)
from kazoo.protocol.serialization import GetChildren

from prove.checks import assert_equal, check, require

from ..agent import shared_agent
from ..mounted import A, B, C, add_instance, call, endpoint, raises, records, send_until_closed, value_of, wait_for
from ..support import mutate
from .support import Connection, connect, frame, register

UNSUPPORTED_LOGS = {"rejecting a ZooKeeper request": "the check sends unsupported requests"}
REJECTION_LOGS = {
    "path is outside all mounts": "the check uses invalid paths",
    "invalid instance": "the check writes invalid values",
}


@check("nodes")
def nodes_are_instances(harness):
    cluster, parent = harness.healthy_cluster(), "/services/nodes"
    with connect(shared_agent(harness), auth_data=[("digest", "any:ignored")]) as client:
        client.ensure_path(parent)
        assert_equal((client.get_children(parent), client.exists(f"{parent}/{A}")), ([], None), "empty service")
        assert_equal(register(client, "nodes", A), f"{parent}/{A}", "created path")
        path, created = client.create(f"{parent}/{B}", value_of(B).encode(), makepath=True, include_data=True)
        listed, session = records(cluster, "nodes"), client.client_id[0]
        assert_equal({id: int(record["leaseId"]) for id, record in listed.items()}, {A: session, B: 0}, "leases")
        assert_equal((created.czxid, created.ephemeralOwner), (int(listed[B]["createRevision"]), 0), "permanent node")

        value, stat = client.get(f"{parent}/{A}")
        assert_equal((endpoint(value), stat.dataLength, stat.ephemeralOwner), (A, len(value), session), "node")
        require(abs(stat.last_modified - time.time()) < 60, f"mtime is {stat.mtime}")
        children, stat = client.get_children(parent, include_data=True)
        assert_equal((sorted(children), stat.numChildren), ([A, B], 2), "children")
        require("services" in client.get_children("/") and "nodes" in client.get_children("/services"), "no parents")
        assert_equal(client.sync(parent), parent, "sync")
        client.set(f"{parent}/{A}", value_of(A).encode(), client.exists(f"{parent}/{A}").version)
        assert_equal(int(records(cluster, "nodes")[A]["leaseId"]), session, "lease after setData")

        for error, operation, *arguments in [
            (NodeExistsError, client.create, path, value_of(B).encode()),
            (NodeExistsError, client.create, parent),
            (NoNodeError, client.get, f"{parent}/{C}"),
            (NoNodeError, client.set, f"{parent}/{C}", value_of(C).encode()),
            (NoNodeError, client.delete, f"{parent}/{C}"),
            (BadVersionError, client.set, path, value_of(B).encode(), 99),
            (BadVersionError, client.delete, path, 99),
            (NotEmptyError, client.delete, parent),
        ]:
            with raises(error, f"{operation.__name__} {arguments}"):
                operation(*arguments)
        client.delete(path, created.version)
        assert_equal((client.get_children(parent), client.states), ([A], []), "children and changes of state")
        register(client, "nodes", C, ephemeral=False)
    assert_equal(list(records(cluster, "nodes")), [C], "instances after the session was closed")


@check("other-protocols")
def only_serving_instances_are_shown(harness):
    cluster, parent = harness.healthy_cluster(), "/services/mixed"
    with connect(shared_agent(harness)) as client:
        call(cluster, "PUT", "/v1/services/mixed/no-port?permanent", {"address": "10.0.0.9"})
        add_instance(cluster, "mixed", "a", A)
        add_instance(cluster, "mixed", "a-again", A)
        # Roster's own clients register with an incarnation, which must not fence the adapter.
        add_instance(cluster, "mixed", B, B, incarnation=str(time.time_ns()))
        for hidden in ({"weight": 0}, {"status": "DRAINING"}, {"status": "DOWN"}):
            for change, expected in (({"status": "UP", "weight": 1}, [A, B]), (hidden, [A])):
                call(cluster, "PATCH", f"/v1/services/mixed/{B}", change)
                client.sync(parent)
                assert_equal(sorted(client.get_children(parent)), expected, f"children after {change} and sync")
        assert_equal(endpoint(client.get(f"{parent}/{A}")[0]), A, "value")
        with raises(NodeExistsError, "creating the node of another protocol's instance"):
            register(client, "mixed", A)
        assert_equal(client.exists(f"{parent}/{B}"), None, "hidden node")
        register(client, "mixed", B)
        assert_equal(records(cluster, "mixed")[B]["status"], "UP", "status after creating a hidden node")


@check("rejected-requests", expected_logs={**REJECTION_LOGS, **UNSUPPORTED_LOGS})
def invalid_requests_change_nothing(harness):
    agent, path = shared_agent(harness), f"/services/rejected/{A}"
    with connect(agent) as client:
        for bad_path, value in [
            ("/locks", ""),
            ("/services/rejected/no-port", value_of(A)),
            (f"/services/two words/{A}", value_of(A)),
            (f"{path}/child", value_of(A)),
            (path, "not JSON"),
            (path, value_of(B)),
            (path, value_of(A, colour="blue" * 9000)),
        ]:
            with raises(BadArgumentsError, f"creating {bad_path} with {value!r}"):
                client.create(bad_path, value.encode(), ephemeral=True)
        assert_equal(client.exists("/locks"), None, "node outside the mounts")
        with raises(NoNodeError, "listing a node outside the mounts"):
            client.get_children("/locks")
        with raises(UnimplementedError, "creating a sequential node"):
            client.create(path, value_of(A).encode(), ephemeral=True, sequence=True)
        with raises(UnimplementedError, "a transaction"), client.transaction() as transaction:
            transaction.create(path, value_of(A).encode())
        assert_equal((client.get_children("/services/rejected"), client.states), ([], []), "children and states")

        # The protocol has no error messages, so the log must explain the errors. The agent limits the rate of warnings.
        def logs_reason(bad_path, reason):
            with raises(BadArgumentsError, f"creating {bad_path}"):
                client.create(bad_path, b"not JSON")
            return reason in agent.process.output()

        for bad_path, reason in zip(("/locks", path), REJECTION_LOGS):
            wait_for(f"the log contains {reason!r}", lambda: logs_reason(bad_path, reason), True)
    assert_equal(records(harness.healthy_cluster(), "rejected"), {}, "instances")


@check("four-letter-words")
def monitoring_commands_work(harness):
    agent = shared_agent(harness)
    assert_equal(send_until_closed(agent.ports["zookeeper"], b"ruok"), b"imok", "ruok")
    require(b"\nMode: " in send_until_closed(agent.ports["zookeeper"], b"srvr\n"), "srvr has no mode")


@check("garbage", expected_logs=UNSUPPORTED_LOGS)
def bad_connections_harm_nobody(harness):
    agent = shared_agent(harness)
    address = ("127.0.0.1", agent.ports["zookeeper"])
    for data in (b"GET / HTTP/1.1\r\n\r\n", b"\x7f\xff\xff\xff", b"\xff\xff\xff\xff", frame(b"short")):
        send_until_closed(address[1], data)
    request = struct.pack("!ii", 1, GetChildren.type) + GetChildren("/services/garbage", True).serialize()
    with ExitStack() as stack:
        for length in range(100):
            stack.enter_context(socket.create_connection(address)).sendall(frame(bytes(44))[: length % 44])
        deaf = stack.enter_context(closing(Connection(agent))).socket
        deaf.setblocking(False)
        deaf.send(frame(request) * 100_000)
        for _ in range(100):
            with closing(Connection(agent)) as connection, suppress(ConnectionError):
                connection.socket.sendall(frame(mutate(harness.rng, request)))
                connection.socket.shutdown(socket.SHUT_WR)
                connection.socket.recv(4096)
        with connect(agent) as client:
            register(client, "garbage", A)
            assert_equal(client.get_children("/services/garbage"), [A], "children")
    return "100 mutated requests, 100 stalled connections and one that never reads"
