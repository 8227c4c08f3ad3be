"""Cuts nodes off from their peers while an agent and xDS clients use them."""

from __future__ import annotations

import re
import time
from contextlib import closing

from prove.checks import assert_equal, check, poll
from prove.client import new_instance, register
from prove.cluster import free_port
from prove.stubs import pb

from ..consul import support as consul
from ..mounted import OUTAGE_LOGS
from ..support import request
from ..xds.support import assert_no_failures, new_mesh_with_dns_name, start_callers, wait_for_greeters

SERVICE = "moving"
FAILOVER_TIMEOUT_S = 60


def watches(server) -> int:
    return server.metric("roster_watches")


def xds_streams(server) -> int:
    """Returns the number of xDS streams that clients have opened on a node."""
    page = request(server, "GET", "/metrics").body.decode()
    return sum(map(int, re.findall(r"_total\{.*StreamAggregatedResources.*\} (\d+)", page)))


def move_service(mesh, server, name: str) -> int:
    """Starts a greeter, and makes it the only instance with a write to `server`. Returns its port."""
    port = free_port()
    process = mesh.start_server(name, port)
    poll(f"{name} listens", lambda: "greeter pid" in process.output(), consul.TIMEOUT_S)
    instance = new_instance(SERVICE, "only", address="127.0.0.1", ports=[pb.Port(name="grpc", number=port)])
    register(server.node, instance, permanent=True)
    return port


def wait_for_agent(agent, port: int) -> None:
    def ports():
        return [entry["ServicePort"] for entry in consul.call(agent, "GET", f"catalog/service/{SERVICE}").ok()]

    consul.wait_for("the agent lists the new instance", ports, [port])


@check("partitions-minority", timeout_s=300, expected_logs=OUTAGE_LOGS)
def clients_leave_a_node_that_is_cut_off(harness):
    """The DNS name lists the nodes in a fixed order, so a gRPC client that reconnects dials the same node first."""
    mesh = new_mesh_with_dns_name(harness, proxied=True)
    with mesh, closing(mesh.cluster) as cluster, consul.own_agent(harness, cluster) as agent:
        consul.register(agent, "kept")
        kept = consul.instances(cluster, "kept")
        move_service(mesh, cluster["n1"], "first")
        callers = start_callers(mesh, SERVICE)
        wait_for_greeters(callers, "first")
        # The clients choose their nodes, so cut off each node in turn.
        for server in cluster:
            majority = [other.name for other in cluster.others(server.name)]
            cluster.proxy.isolate(server.name, majority)
            name = f"without-{server.name}"
            wait_for_agent(agent, move_service(mesh, cluster.leader(majority), name))
            poll(f"the clients leave {server.name}", lambda s=server: watches(s) == 0, FAILOVER_TIMEOUT_S, 0.2)
            wait_for_greeters(callers, name)
            request(server, "GET", f"/v1/services/{SERVICE}?stale").ok()
            cluster.heal()
        assert_no_failures(callers)
        assert_equal(consul.instances(cluster, "kept"), kept, "the agent's own records")
    return "gRPC, Envoy and the agent followed a service while each node was cut off"


@check("partitions-no-quorum", timeout_s=300, expected_logs=OUTAGE_LOGS)
def clients_keep_the_newest_endpoints_without_a_quorum(harness):
    """The clients keep moving between the nodes, of which the first has missed the last change."""
    mesh = new_mesh_with_dns_name(harness, proxied=True)
    with mesh, closing(mesh.cluster) as cluster, consul.own_agent(harness, cluster) as agent:
        move_service(mesh, cluster["n1"], "old")
        callers = start_callers(mesh, SERVICE)
        wait_for_greeters(callers, "old")
        cluster.proxy.isolate("n1", ["n2", "n3"])
        port = move_service(mesh, cluster.leader(["n2", "n3"]), "new")
        wait_for_agent(agent, port)
        poll("the clients leave n1", lambda: watches(cluster["n1"]) == 0, FAILOVER_TIMEOUT_S, 0.2)
        wait_for_greeters(callers, "new")

        cluster.proxy.cut("n2", "n3")
        cut_at, opened = time.monotonic(), xds_streams(cluster["n1"])
        poll("clients come back to n1", lambda: xds_streams(cluster["n1"]) >= opened + 3, 2 * FAILOVER_TIMEOUT_S, 0.5)
        wait_for_greeters(callers, "new")
        wait_for_agent(agent, port)
        results = {call.greeter or call.error for caller in callers for call in caller.calls(cut_at)}
        assert_equal(results, {"new"}, "results of the calls without a quorum")

        cluster.heal()
        wait_for_agent(agent, move_service(mesh, cluster.leader(), "healed"))
        wait_for_greeters(callers, "healed")
        assert_no_failures(callers)
    return "no call failed or went to an outdated endpoint"
