"""Checks that calls continue while greeters and nodes stop or crash."""

from __future__ import annotations

import re
import signal
import time
from contextlib import closing

from prove.checks import assert_equal, check, require

from ..mesh import TIMEOUT_S, Mesh
from .support import (
    add_instance,
    assert_no_failures,
    new_mesh,
    new_mesh_with_dns_name,
    shared_greeters,
    start_callers,
    update,
    wait_for_greeters,
)


@check("drain")
def drain_and_stop_fail_no_call(harness):
    with new_mesh(harness) as mesh:
        greeters = [mesh.start_greeter("drained", name) for name in "abc"]
        mesh.wait_for_statuses("drained", a="UP", b="UP", c="UP")
        callers = start_callers(mesh, "drained")
        wait_for_greeters(callers, "a", "b", "c")
        # Drain most instances, because Envoy by default ignores health if less than half of a cluster is healthy.
        for name in "ab":
            output = mesh.cluster.cli("drain", f"drained/{name}", "--wait")
            seen, watchers = map(int, re.search(r"(\d+) of (\d+) watchers have seen it", output).groups())
            require(seen == watchers > 0, f"the xDS streams aren't counted: {output}")
        wait_for_greeters(callers, "c")
        for greeter in greeters[:2]:
            greeter.process.signal(signal.SIGTERM)
            assert_equal(greeter.process.wait(TIMEOUT_S), 0, f"exit code of {greeter.name}")
        mesh.wait_for_statuses("drained", c="UP")
        wait_for_greeters(callers, "c")
        assert_no_failures(callers)
        return f"two of three greeters drained and stopped; 0 of {sum(len(c.calls()) for c in callers)} calls failed"


@check("node-and-server-killed")
def clients_survive_losing_their_node_and_a_server(harness):
    with new_mesh_with_dns_name(harness) as mesh, closing(mesh.cluster) as cluster:
        greeters = [mesh.start_greeter("crashing", name) for name in ("g1", "g2", "g3", "g4", "steady")]
        mesh.wait_for_statuses("crashing", **{greeter.name: "UP" for greeter in greeters})
        for name in ("g2", "g3", "g4"):
            update(mesh, "crashing", name, status="DRAINING")
        callers = start_callers(mesh, "crashing")
        wait_for_greeters(callers, "g1", "steady")

        # The clients choose their nodes, so kill each node in turn.
        slowest_s = 0.0
        for server, victim, successor in zip(cluster, greeters, greeters[1:]):
            # A call that is in flight when its server dies always fails, so kill between two calls.
            with mesh.between_calls():
                server.kill()
                victim.kill()
            killed_at = time.monotonic()
            cluster.wait_ready([other.name for other in cluster.others(server.name)])
            update(mesh, "crashing", successor.name, status="UP")
            wait_for_greeters(callers, successor.name, "steady")
            slowest_s = max(slowest_s, time.monotonic() - killed_at)
            cluster.heal()
        assert_no_failures(callers)
        calls = sum(len(caller.calls()) for caller in callers)
    return f"0 of {calls} calls failed; both clients followed the next change within {slowest_s:.1f} s of each kill"


@check("no-quorum")
def clients_start_without_a_quorum(harness):
    a, *_ = shared_greeters(harness)
    cluster = harness.new_cluster("no-quorum").start()
    survivor = cluster.follower()
    with closing(cluster), Mesh(harness, cluster, survivor.client_address) as mesh:
        add_instance(mesh, "last-known", "a", a)
        cluster.assert_same_lists()
        for server in cluster.others(survivor.name):
            server.kill()
        callers = start_callers(mesh, "last-known")
        wait_for_greeters(callers, "a")
        survivor.kill()
        for caller in callers:
            caller.next_calls(100)
        assert_no_failures(callers)
    return "new clients get the last known state, and keep using it when no node is left"
