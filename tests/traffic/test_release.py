"""No call fails while a release moves forth and back, or while a host is rebooted."""

import math
import signal

import pytest

from clients.mesh import Caller, Mesh
from clients.mounted import OUTAGE_LOGS
from libraries.drivers import library_env
from libraries.support import TIMEOUT_S, Service, eventually
from libraries.test_rolling import CALLERS
from prove.runner import REPO_ROOT

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

CALLS = 400


@pytest.fixture
def mesh(harness):
    cluster = harness.new_cluster("release").start()
    with Mesh(harness, cluster, cluster.follower().client_address) as mesh:
        yield mesh


def start_callers(mesh):
    callers = [mesh.start_xds_caller("greeter"), mesh.start_envoy_caller(mesh.start_envoy("greeter"))]
    for name, command in CALLERS.items():
        process = mesh.harness.new_process(name)
        process.spawn(command, library_env(ROSTER_ENDPOINTS=mesh.cluster.endpoints, no_proxy="*"), REPO_ROOT / "tests")
        callers.append(Caller(name, process))
    return callers


def stop(greeter):
    greeter.process.signal(signal.SIGTERM)
    assert greeter.process.wait(TIMEOUT_S) == 0


def assert_share(callers, percent):
    """Waits until a sample of each caller is within four standard deviations of the share."""
    expected = CALLS * percent / 100
    tolerance = 4 * math.sqrt(expected * (1 - percent / 100))
    starts = [len(caller.calls()) for caller in callers]

    def outliers():
        samples = {it.name: it.calls()[start:][-CALLS:] for it, start in zip(callers, starts, strict=True)}
        counts = {name: sum(call.greeter == "new" for call in calls) for name, calls in samples.items()}
        return {name: n for name, n in counts.items() if len(samples[name]) < CALLS or abs(n - expected) > tolerance}

    eventually(outliers, {})


def test_release_moves_forth_and_back(mesh):
    def start(name):
        return mesh.start_greeter("greeter", name, "--version", "v2" if name == "new" else "v1")

    cluster, greeters = mesh.cluster, {name: start(name) for name in ("old-1", "old-2", "old-3")}
    mesh.wait_for_statuses("greeter", **dict.fromkeys(greeters, "UP"))
    callers = start_callers(mesh)
    cluster.cli("split", "greeter", "v1=100")
    start("new")
    eventually(lambda: len(Service(cluster, "greeter").records()), 4)
    for percent in (0, 5, 50, 100, 0):
        cluster.cli("split", "greeter", f"v1={100 - percent}", f"v2={percent}")
        if percent == 5:
            stop(greeters["old-1"])
            start("old-1")
        if percent == 50:
            cluster.leader().kill()
            cluster.heal()
        assert_share(callers, percent)
    assert {it.name: it.failures()[:3] for it in callers if it.failures()} == {}


def test_drained_host_is_rebooted(mesh):
    def boot():
        return [mesh.start_greeter(service, "rebooted", "--zone", "rebooted") for service in services]

    cluster, services = mesh.cluster, ["greeter", "a", "b", "c", "d"]
    greeters, _ = boot(), mesh.start_greeter("greeter", "other")
    for service in services[1:]:
        mesh.wait_for_statuses(service, rebooted="UP")
    mesh.wait_for_statuses("greeter", rebooted="UP", other="UP")
    callers = start_callers(mesh)
    cluster.cli("drain", "--zone", "rebooted", "--force", "--wait")
    for caller in callers:
        caller.wait_for_greeters("other")
    for greeter in greeters:
        greeter.kill()
    for greeter in boot():
        eventually(lambda it=greeter: "greeter pid" in it.process.output())
    for caller in callers:
        assert {call.greeter for call in caller.next_calls(50)} == {"other"}
    cluster.cli("undrain", "--zone", "rebooted")
    for caller in callers:
        caller.wait_for_greeters("other", "rebooted")
    assert {it.name: it.failures()[:3] for it in callers if it.failures()} == {}
