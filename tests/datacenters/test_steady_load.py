"""No call from Python, Rust or an xDS client fails while a service moves to another datacenter and back."""

import signal
import time
from collections.abc import Callable

import pytest

from clients.mesh import Caller, Greeter, Mesh
from clients.mounted import OUTAGE_LOGS
from libraries.drivers import library_env
from libraries.support import TIMEOUT_S, eventually
from libraries.test_rolling import CALLERS
from prove.logs import STALE_REMOTE_LOGS
from prove.ports import free_port
from prove.runner import Harness
from prove.stubs import pb

from .sites import Site, Sites

pytestmark = [pytest.mark.alone, pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)]

ROUND_TRIP_S = 0.08
FAILOVER_MAX_S = 2
ROUNDS = 4


def start_callers(mesh: Mesh) -> list[Caller]:
    callers = [mesh.start_xds_caller("greeter@any")]
    for name, command in CALLERS.items():
        process = mesh.harness.new_process(name)
        process.spawn([*command, "any"], library_env(ROSTER_ENDPOINTS=mesh.cluster.endpoints, no_proxy="*"))
        callers.append(Caller(name, process))
    return callers


def assert_calls_move(callers: list[Caller], since: float, *names: str) -> None:
    for caller in callers:
        caller.wait_for_greeters(*names)
        delay_s = next(call.ended_at for call in caller.calls(since) if call.greeter in names) - since
        print(f"{caller.name} reached {' or '.join(names)} after {delay_s:.2f} s")
        assert delay_s < FAILOVER_MAX_S, caller.name


def start_local_greeters(mesh: Mesh, east: Site) -> list[Greeter]:
    """Returns as soon as the first one serves."""
    greeters = [mesh.start_greeter("greeter", name) for name in "ab"]
    eventually(lambda: east.read("greeter", "any")[0], "east")
    return greeters


def test_graceful_failover_fails_no_call(harness: Harness, new_sites: Callable[..., Sites]) -> None:
    sites = new_sites(east=3, west=3)
    sites.link.delay(ROUND_TRIP_S)
    east = sites.start().east
    with Mesh(harness, east.cluster, east.server.client_address) as mesh:
        # The calls cross the link too.
        port = free_port()
        remote = mesh.start_server("west", port)
        eventually(lambda: "greeter pid" in remote.output())
        sites.west.add("greeter/west", ports=[pb.Port(name="grpc", number=sites.link.expose("greeter", port))])
        sites.sync()
        greeters = start_local_greeters(mesh, east)
        callers = start_callers(mesh)
        for caller in callers:
            caller.wait_for_greeters("a", "b")
        for number in range(ROUNDS):
            # The instances stop together in one round, and in turn in the next.
            for greeter in greeters:
                stopped_at = time.monotonic()
                greeter.process.signal(signal.SIGTERM)
                if number % 2:
                    greeter.process.wait(TIMEOUT_S)
            assert [greeter.process.wait(TIMEOUT_S) for greeter in greeters] == [0, 0]
            assert_calls_move(callers, stopped_at, "west")
            greeters = start_local_greeters(mesh, east)
            assert_calls_move(callers, time.monotonic(), "a", "b")
        print({caller.name: len(caller.calls()) for caller in callers})
        assert {caller.name: caller.failures()[:3] for caller in callers if caller.failures()} == {}
