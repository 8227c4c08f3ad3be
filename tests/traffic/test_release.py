"""No call fails while a release moves forth and back, or while a host is rebooted. Few do beside a failing instance."""

import math
import signal

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.support import TIMEOUT_S, Service, eventually
from libraries.test_python_httpx import start_server  # noqa: F401
from prove.logs import OPEN_CLUSTER_LOGS

from .callers import closed_mesh

pytestmark = [pytest.mark.full, pytest.mark.expected_logs({**OUTAGE_LOGS, **OPEN_CLUSTER_LOGS})]

CALLS = 400
WATCHERS = ("Python", "Rust", "Go", "xDS", "Envoy")


@pytest.fixture
def deployment(harness):
    with closed_mesh(harness) as deployment:
        yield deployment


def wait_until_up(cluster, service, *ids):
    eventually(Service(cluster, service).statuses, dict.fromkeys(ids, "UP"))


def settle(callers, *greeters):
    """Returns a function that lists the calls which have failed since all callers reached all greeters."""
    for caller in callers:
        caller.wait_for_greeters(*greeters)
    starts = {caller: len(caller.calls()) for caller in callers}
    return lambda: [(it.name, call) for it, start in starts.items() for call in it.calls()[start:] if call.error][:9]


def assert_share(callers, percent):
    """Waits until a sample of each caller is within four standard deviations of the share."""
    expected = CALLS * percent / 100
    tolerance = 4 * math.sqrt(expected * (1 - percent / 100))
    starts = [len(caller.calls()) for caller in callers]

    def outliers():
        samples = {it.name: it.calls()[start:][-CALLS:] for it, start in zip(callers, starts, strict=True)}
        counts = {name: sum(call.greeter == "new" for call in calls) for name, calls in samples.items()}
        return {name: n for name, n in counts.items() if len(samples[name]) < CALLS or abs(n - expected) > tolerance}

    eventually(outliers, {}, 2 * TIMEOUT_S)


def test_release_moves_forth_and_back(deployment):
    def start(name, number):
        # The clients of DNS aren't watchers, so an instance waits for their next query.
        options = ["--version", "v2" if name == "new" else "v1", "--stop-delay", "5s"]
        return mesh.start_greeter("greeter", name, *options, host=f"127.0.0.{number}")

    mesh, kinds = deployment
    cluster, greeters = mesh.cluster, {f"old-{number}": start(f"old-{number}", number) for number in (1, 2, 3)}
    wait_until_up(cluster, "greeter", *greeters)
    callers = kinds.start(*WATCHERS, "HAProxy", "DNS")
    failures = settle(callers, *greeters)
    cluster.cli("split", "greeter", "v1=100")
    start("new", 4)
    eventually(lambda: len(Service(cluster, "greeter").records()), 4)
    for percent in (0, 5, 50, 100, 0):
        cluster.cli("split", "greeter", f"v1={100 - percent}", f"v2={percent}")
        if percent == 5:
            greeters["old-1"].process.signal(signal.SIGTERM)
            assert greeters["old-1"].process.wait(TIMEOUT_S) == 0
            start("old-1", 1)
        if percent == 50:
            cluster.leader().kill()
            cluster.heal()
        assert_share(callers, percent)
    assert failures() == []


def test_drained_host_is_rebooted(deployment):
    def boot():
        return [mesh.start_greeter(service, "rebooted", host=host) for service in services]

    mesh, kinds = deployment
    cluster, services, host = mesh.cluster, ["greeter", "a", "b", "c", "d"], "127.0.0.7"
    greeters, _ = boot(), mesh.start_greeter("greeter", "other")
    for service in services[1:]:
        wait_until_up(cluster, service, "rebooted")
    wait_until_up(cluster, "greeter", "rebooted", "other")
    callers = kinds.start(*WATCHERS)
    failures = settle(callers, "rebooted", "other")
    cluster.cli("drain", "--address", host, "--force", "--wait")
    for caller in callers:
        caller.wait_for_greeters("other")
    for greeter in greeters:
        greeter.kill()
    for greeter in boot():
        eventually(lambda it=greeter: "greeter pid" in it.process.output())
    for caller in callers:
        assert {call.greeter for call in caller.next_calls(50)} == {"other"}
    cluster.cli("undrain", "--address", host)
    for caller in callers:
        caller.wait_for_greeters("other", "rebooted")
    assert failures() == []


def assert_few_failures(caller):
    """The instance gets five calls at first, and five more after each time for which it is skipped."""
    eventually(lambda: len(caller.calls()) >= 2000, timeout_s=2 * TIMEOUT_S)
    calls = caller.calls()[:2000]
    skips_s = [10 * number * (number + 1) / 2 for number in range(10)]
    rounds = sum(seconds <= calls[-1].ended_at - calls[0].started_at for seconds in skips_s)
    failures = sum(call.error is not None for call in calls)
    print(f"{caller.name}: {failures} of 2000 calls failed")
    assert 5 <= failures <= 5 * rounds


def test_grpc_clients_avoid_a_failing_instance(deployment):
    mesh, kinds = deployment
    for name in ("a", "b", "c", "failing"):
        mesh.start_greeter("greeter", name)
    wait_until_up(mesh.cluster, "greeter", "a", "b", "c", "failing")
    for caller in kinds.start("Rust", "Go"):
        assert_few_failures(caller)
    for caller in kinds.start("xDS", "Envoy"):
        caller.wait_for_greeters("a", "b", "c")


def test_go_transport_avoids_a_failing_instance(deployment, start_server):  # noqa: F811
    mesh, kinds = deployment
    servers = [start_server() for _ in range(4)]
    servers[0].status = 500
    for number, server in enumerate(servers):
        Service(mesh.cluster, "greeter").add(str(number), server.server_port)
    assert_few_failures(*kinds.start("Go HTTP"))
