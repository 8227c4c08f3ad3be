"""Checks that sessions last exactly as long as their leases, on any agent."""

from __future__ import annotations

from contextlib import ExitStack, closing

from kazoo.exceptions import ConnectionLoss

from prove.checks import assert_equal, check, require

from ..agent import Agent, shared_agent
from ..mounted import OUTAGE_LOGS, A, B, C, add_instance, call, raises, records, wait_for, wait_for_ids
from .support import Connection, connect, register


@check("sessions-handshake")
def handshake_limits_timeouts_and_checks_passwords(harness):
    agent = shared_agent(harness)
    for requested_ms, expected_ms in ((1, 4000), (12_000, 12_000), (600_000, 40_000)):
        with closing(Connection(agent, requested_ms)) as connection:
            assert_equal(connection.session.time_out, expected_ms, f"timeout for {requested_ms} ms")
    with connect(agent) as client:
        register(client, "handshake", A)
        id, password = client.client_id
        with closing(Connection(agent, id=id, password=b"x" * 16)) as thief:
            assert_equal((thief.session.time_out, thief.file.read()), (0, b""), "response to a wrong password")
        assert_equal((client.get_children("/services/handshake"), client.states), ([A], []), "children and states")
    with closing(Connection(agent, id=id, password=password)) as late:
        assert_equal((late.session.time_out, late.file.read()), (0, b""), "response for a closed session")


@check("sessions-revoked")
def revoking_the_lease_expires_the_session(harness):
    cluster = harness.healthy_cluster()
    with connect(shared_agent(harness), timeout_s=4) as client:
        register(client, "revoked", A)
        first_id = client.client_id[0]
        call(cluster, "DELETE", f"/v1/leases/{first_id}")
        wait_for("last states", lambda: client.states[-2:], ["LOST", "CONNECTED"])
        register(client, "revoked", A)
        require(int(records(cluster, "revoked")[A]["leaseId"]) == client.client_id[0] != first_id, "no new lease")


@check("sessions-moved")
def sessions_move_to_another_agent(harness):
    cluster = harness.healthy_cluster()
    with closing(Agent(harness, cluster.endpoints, name="host2").start()) as first:
        with connect(first, shared_agent(harness)) as client:
            register(client, "moved", A)
            session, before = client.client_id, records(cluster, "moved")
            first.close()
            wait_for("states", lambda: client.states, ["SUSPENDED", "CONNECTED"])
            assert_equal((client.client_id, client.get_children("/services/moved")), (session, [A]), "session")
            assert_equal(records(cluster, "moved"), before, "instances")
            register(client, "moved", B)
        assert_equal(records(cluster, "moved"), {}, "instances after the second agent has closed the session")


@check("sessions-cut-off", expected_logs=OUTAGE_LOGS)
def sessions_leave_an_agent_that_cannot_renew(harness):
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(harness.new_cluster("cut-off").start()))
        node = cluster.follower()
        cut_off = stack.enter_context(closing(Agent(harness, node.client_address, "--only-endpoints").start()))
        healthy = stack.enter_context(closing(Agent(harness, cluster.endpoints, name="host2").start()))
        owner = stack.enter_context(connect(cut_off, healthy, timeout_s=9))
        register(owner, "cut-off", A)
        before = records(cluster, "cut-off")
        node.kill()
        add_instance(cluster, "cut-off", "timer", B, "ttl=10s")
        wait_for_ids(cluster, "cut-off", A)
        assert_equal((owner.states, records(cluster, "cut-off")), (["SUSPENDED", "CONNECTED"], before), "session")


@check("no-quorum", expected_logs=OUTAGE_LOGS)
def reads_work_without_a_quorum(harness):
    parent = "/services/outage"
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(harness.new_cluster("no-quorum").start()))
        agent = stack.enter_context(closing(Agent(harness, cluster.endpoints).start()))
        reader = stack.enter_context(connect(agent, timeout_s=4))
        writer = stack.enter_context(connect(agent, timeout_s=30))
        register(writer, "outage", A)
        before = records(cluster, "outage")[A]
        for server in cluster.others(cluster.follower().name):
            server.kill()

        with raises(ConnectionLoss, "creating a node without a quorum"):
            register(writer, "outage", B)
        assert_equal((reader.get_children(parent), reader.states), ([A], []), "children and states of the reader")

        cluster.heal()
        writer.retry(register, writer, "outage", C)
        wait_for("the reader sees new nodes", lambda: C in reader.get_children(parent), True)
        require("LOST" not in writer.states, f"states of the writer: {writer.states}")
        assert_equal(records(cluster, "outage")[A], before, "instance after the outage")


@check("sessions-old-connection")
def resuming_a_session_closes_its_old_connection(harness):
    agent = shared_agent(harness)
    # Use a long session timeout, so that the agent doesn't close the old connection merely for being idle.
    with closing(Connection(agent, 40_000)) as old:
        with closing(Connection(agent, id=old.session.session_id, password=old.session.passwd)) as new:
            assert_equal((new.session.time_out, old.file.read()), (40_000, b""), "timeout, and the old connection")
