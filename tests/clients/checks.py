"""Checks that a server that hangs gets no more calls, whether `roster run` or the agent probes it."""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import ExitStack

from prove.checks import check, require
from prove.cluster import free_port

from .agent import shared_agent
from .consul.support import register
from .mesh import Caller, Mesh
from .xds.support import assert_no_failures, new_mesh, start_callers, wait_for_greeters

FALL = 2
RUN_INTERVAL_S = 0.5  # as in `Mesh.start_greeter`
AGENT_INTERVAL_S = 1.0  # Consul's minimum
PROBE_TIMEOUT_S = 0.5
CALL_TIMEOUT_S = 1.0
# The time allowed for writing a status, and again for sending it to the clients.
PROPAGATION_S = 0.5


def check_hung_server(mesh: Mesh, service: str, ids: list[str], pid: int, callers: list[Caller], interval_s) -> str:
    """Stops and resumes the greeter `a`, which has the first of two `ids` and the process id `pid`."""
    hung, healthy = ids
    wait_for_greeters(callers, "a", "b")
    stopped_at = time.monotonic()
    os.kill(pid, signal.SIGSTOP)
    record = mesh.wait_for_statuses(service, **{hung: "DOWN", healthy: "UP"})[hung]
    down_at = time.monotonic()
    down_after_s, reason = down_at - stopped_at, record["metadata"].get("check")
    require(reason, "the instance is DOWN, but its metadata has no reason")
    # A probe of a hung server fails only when it times out.
    earliest_s, latest_s = (FALL - 1) * interval_s, FALL * interval_s + PROBE_TIMEOUT_S + PROPAGATION_S
    require(earliest_s < down_after_s < latest_s, f"DOWN after {down_after_s:.2f} s, want {earliest_s} to {latest_s} s")
    wait_for_greeters(callers, "b")
    require(all(caller.failures(stopped_at - CALL_TIMEOUT_S) for caller in callers), "SIGSTOP made no call fail")

    os.kill(pid, signal.SIGCONT)
    wait_for_greeters(callers, "a", "b")
    assert_no_failures(callers, since=down_at + PROPAGATION_S)
    calls = [call for caller in callers for call in caller.calls(down_at)]
    failed = sum(bool(call.error) for call in calls)
    return f"DOWN ({reason}) {down_after_s:.1f} s after SIGSTOP; {failed} of {len(calls)} later calls failed"


@check("hung-server-run")
def roster_run_marks_a_hung_server_down(harness):
    with new_mesh(harness) as mesh:
        hung = mesh.start_greeter("run", "a", "--check-timeout", f"{PROBE_TIMEOUT_S * 1000:.0f}ms")
        mesh.start_greeter("run", "b")
        mesh.wait_for_statuses("run", a="UP", b="UP")
        callers = start_callers(mesh, "run", timeout_s=CALL_TIMEOUT_S)
        return check_hung_server(mesh, "run", ["a", "b"], hung.server_pid, callers, RUN_INTERVAL_S)


@check("hung-server-agent")
def agent_marks_a_hung_server_down(harness):
    agent = shared_agent(harness)
    with new_mesh(harness) as mesh, ExitStack() as stack:
        greeters = {name: harness.new_process(name) for name in "ab"}
        for name, process in greeters.items():
            port = free_port()
            process.spawn([sys.executable, "-m", "clients.greeter", name, port], cwd=harness.repo_root / "tests")
            stack.callback(process.kill)
            probe = {"GRPC": f"127.0.0.1:{port}", "Interval": f"{AGENT_INTERVAL_S}s", "Timeout": f"{PROBE_TIMEOUT_S}s"}
            register(agent, "agent", ID=name, Port=port, Check=probe | {"FailuresBeforeCritical": FALL})
        ids = [f"{name}:{agent.name}" for name in greeters]
        mesh.wait_for_statuses("agent", **dict.fromkeys(ids, "UP"))
        caller = mesh.start_xds_caller("agent", timeout_s=CALL_TIMEOUT_S)
        return check_hung_server(mesh, "agent", ids, greeters["a"].pid, [caller], AGENT_INTERVAL_S)
