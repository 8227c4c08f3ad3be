"""Checks which events watches report, and in which order."""

from __future__ import annotations

import signal
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from kazoo.protocol.serialization import Create, Exists, GetChildren, Sync
from kazoo.security import OPEN_ACL_UNSAFE

from prove.checks import CheckFailed, assert_equal, check, poll

from ..agent import Agent, shared_agent
from ..mounted import TIMEOUT_S, A, B, C, add_instance, call, raises, value_of, wait_for
from .support import Connection, connect, frame

GET_DATA, SET_WATCHES, ADD_WATCH = 4, 101, 106
SET_WATCHES_XID = -8


def events_so_far(connection: Connection) -> list:
    """Returns the events of all changes since the last call."""
    connection.call(Sync("/"))
    events, connection.events = connection.events, []
    return events


@check("watches-kazoo")
def watches_report_other_protocols(harness):
    cluster, parent, events = harness.healthy_cluster(), "/services/watched", []
    path = f"{parent}/{A}"

    def watch(event):
        events.append((event.type, event.path))

    def expect(*expected):
        wait_for("events", lambda: events, list(expected))
        events.clear()

    with connect(shared_agent(harness)) as client:
        client.get_children("/services", watch)
        client.get_children(parent, watch)
        client.exists(path, watch)
        add_instance(cluster, "watched", "a", A)
        wait_for("events", lambda: sorted(events), [("CHILD", "/services"), ("CHILD", parent), ("CREATED", path)])
        events.clear()
        for status, event in (("DOWN", "DELETED"), ("UP", "CREATED")):
            client.exists(path, watch)
            client.get_children(parent, watch)
            call(cluster, "PATCH", "/v1/services/watched/a", {"status": status})
            expect((event, path), ("CHILD", parent))
        client.get(path, watch)
        call(cluster, "PATCH", "/v1/services/watched/a", {"weight": 5})
        expect(("CHANGED", path))


@check("watches-once")
def watches_fire_once_and_only_if_set(harness):
    cluster, parent = harness.healthy_cluster(), "/services/once"
    with closing(Connection(shared_agent(harness))) as connection:
        with raises(CheckFailed, "getData of a missing node", "-101"):
            connection.send(GET_DATA, frame(f"{parent}/{A}".encode()) + b"\1")
        for _ in range(2):
            connection.call(GetChildren(parent, True))
        add_instance(cluster, "once", "a", A)
        add_instance(cluster, "once", "b", B)
        assert_equal(events_so_far(connection), [("CHILD", parent)], "events after two registrations")

        add_instance(cluster, "once", "a-again", A)
        connection.call(GetChildren(parent, True))
        call(cluster, "DELETE", "/v1/services/once/a")
        assert_equal(events_so_far(connection), [], "events while another record has the same path")
        call(cluster, "DELETE", "/v1/services/once/a-again")
        assert_equal(events_so_far(connection), [("CHILD", parent)], "events after the last record is gone")


@check("watches-order")
def events_precede_the_new_state(harness):
    cluster, parent = harness.healthy_cluster(), "/services/ordered"
    with closing(Connection(shared_agent(harness))) as connection, ThreadPoolExecutor() as pool:
        for number in range(1, 51):
            address = f"10.0.0.{number}:80"
            connection.call(GetChildren(parent, True))
            if number % 2:
                pool.submit(add_instance, cluster, "ordered", address, address)
            else:
                connection.call(Create(f"{parent}/{address}", value_of(address).encode(), OPEN_ACL_UNSAFE, 1))
            poll("the child appears", lambda: address in connection.call(GetChildren(parent, None)), TIMEOUT_S, 0)
            assert_equal(connection.events, [("CHILD", parent)] * number, "events before the child appeared")
    return "25 writes of the session itself and 25 of others"


@check("watches-restored")
def set_watches_reports_missed_changes(harness):
    cluster, agent, parent = harness.healthy_cluster(), shared_agent(harness), "/services/restored"
    a, b, c = (f"{parent}/{address}" for address in (A, B, C))
    add_instance(cluster, "restored", "a", A)
    add_instance(cluster, "restored", "b", B)
    add_instance(cluster, "shrinking", "a", A)
    with closing(Connection(agent)) as old:
        old.call(Sync("/"))
        old.call(Exists(a, True))
    call(cluster, "DELETE", "/v1/services/restored/a")
    call(cluster, "DELETE", "/v1/services/shrinking/a")
    add_instance(cluster, "restored", "c", C)

    with closing(Connection(agent, id=old.session.session_id, password=old.session.passwd, zxid=old.zxid)) as new:
        new.call(Sync("/"))
        body = struct.pack("!q", old.zxid)
        # The watches on data, on missing nodes and on children.
        for paths in ([a, b], [c], [parent, "/services/shrinking"]):
            body += struct.pack("!i", len(paths)) + b"".join(frame(path.encode()) for path in paths)
        new.send(SET_WATCHES, body, SET_WATCHES_XID)
        expected = [("CHILD", parent), ("CHILD", "/services/shrinking"), ("CREATED", c), ("DELETED", a)]
        assert_equal(sorted(events_so_far(new)), expected, "missed events")
        call(cluster, "DELETE", "/v1/services/restored/b")
        assert_equal(events_so_far(new), [("DELETED", b)], "events of the restored watch")


@check("watches-persistent")
def persistent_watches_fire_repeatedly(harness):
    cluster, agent, parent = harness.healthy_cluster(), shared_agent(harness), "/services/persistent"
    with closing(Connection(agent)) as plain, closing(Connection(agent)) as recursive:
        for mode, connection in enumerate((plain, recursive)):
            connection.send(ADD_WATCH, frame(parent.encode()) + struct.pack("!i", mode))
        add_instance(cluster, "persistent", "a", A)
        assert_equal(events_so_far(plain), [("CREATED", parent), ("CHILD", parent)], "first events")
        assert_equal(events_so_far(recursive), [("CREATED", parent), ("CREATED", f"{parent}/{A}")], "first recursive events")
        add_instance(cluster, "persistent-neighbour", "b", B)
        call(cluster, "DELETE", "/v1/services/persistent/a")
        assert_equal(events_so_far(plain), [("CHILD", parent), ("DELETED", parent)], "later events")
        assert_equal(events_so_far(recursive), [("DELETED", f"{parent}/{A}"), ("DELETED", parent)], "later recursive events")


@check("watches-after-lag", expected_logs={"local data is stale": "the check pauses the agent, possibly for 10 s"})
def recreated_node_is_reported_as_deleted(harness):
    cluster, parent, events = harness.healthy_cluster(), "/services/recreated", []
    add_instance(cluster, "recreated", "a", A)
    with closing(Agent(harness, cluster.endpoints).start()) as agent, connect(agent, timeout_s=40) as client:
        client.get_children(parent, lambda event: events.append(event.type))
        client.get(f"{parent}/{A}", lambda event: events.append(event.type))
        agent.process.signal(signal.SIGSTOP)
        # These changes overflow the agent's watch, so the node coalesces the following ones.
        for number in range(400):
            add_instance(cluster, "filler", "a", B, metadata={f"k{key}": f"{number:4000}" for key in range(14)})
        call(cluster, "DELETE", "/v1/services/filler/a")
        call(cluster, "DELETE", "/v1/services/recreated/a")
        add_instance(cluster, "recreated", "a", A)
        agent.process.signal(signal.SIGCONT)
        wait_for("events", lambda: events, ["DELETED", "CHILD"])
