"""No call from Python, Rust or an xDS client fails while instances are replaced, and while nodes fail."""

import shutil
import signal
import sys
import time
from pathlib import Path

import pytest

from clients.mesh import Caller, documented_example, kill_group
from clients.mounted import OUTAGE_LOGS
from clients.xds.support import new_mesh_with_dns_name
from prove.checks import CheckSkipped
from prove.ports import free_port
from prove.runner import REPO_ROOT

from .drivers import COMMANDS, TARGET_DIR, Driver, library_env
from .support import TIMEOUT_S, Service, eventually

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

OUTAGE_S = 80
CALLERS = {
    "Python": [sys.executable, Path(__file__).with_name("steady_caller.py")],
    "Rust": [TARGET_DIR / "debug/examples/steady-caller"],
}


class Deployment:
    """Three greeters under `roster run`, and three callers. All of them start on the first node."""

    def __init__(self, mesh):
        self.mesh, self.cluster = mesh, mesh.cluster
        self.service = Service(self.cluster, "greeter")
        self.greeters = {}
        self.callers = []

    def start(self):
        for name in ("old-1", "old-2", "old-3"):
            self.start_greeter(name, free_port())
        eventually(lambda: list(self.service.statuses().values()), ["UP"] * 3)
        self.callers.append(self.mesh.start_xds_caller("greeter"))
        for name, command in CALLERS.items():
            # The library learns the other members.
            self.callers.append(Caller(name, self.spawn(name, command, self.cluster["n1"].client_address)))
        self.wait_for_callers()
        assert self.service.watchers() == {"n1": 3}

    def spawn(self, name, command, endpoints):
        process = self.mesh.harness.new_process(name)
        env = library_env(ROSTER_ENDPOINTS=endpoints, no_proxy="*")
        process.spawn(command, env, cwd=REPO_ROOT / "tests")
        return process

    def start_greeter(self, name, port):
        command = [self.cluster.binary, "run", "greeter", "--address", "127.0.0.1", "--port", f"grpc={port}", "--"]
        command += [sys.executable, "-m", "clients.greeter", name, port]
        self.greeters[name] = (self.spawn(name, command, self.cluster.endpoints), port)

    def wait_for_callers(self):
        for caller in self.callers:
            caller.wait_for_greeters(*self.greeters)

    def replace_all(self, keep_ports):
        for old in list(self.greeters):
            process, port = self.greeters.pop(old)
            process.signal(signal.SIGTERM)
            assert process.wait(TIMEOUT_S) == 0, process.output()
            self.start_greeter(old.replace("old", "new"), port if keep_ports else free_port())
            self.wait_for_callers()

    def call_for(self, seconds):
        end = time.monotonic() + seconds
        eventually(lambda: all(caller.calls(since=end) for caller in self.callers), timeout_s=seconds + TIMEOUT_S)

    def assert_no_call_failed(self):
        print({caller.name: len(caller.calls()) for caller in self.callers})
        assert {caller.name: caller.failures()[:3] for caller in self.callers if caller.failures()} == {}


def start_haproxy(mesh):
    """Puts the manual's load balancer between the xDS clients and the nodes."""
    mesh.xds_address = f"127.0.0.1:{free_port()}"
    addresses = {f"registry-{server.name[1:]}.internal:7400": server.client_address for server in mesh.cluster}
    configuration = mesh.harness.new_dir("haproxy") / "haproxy.cfg"
    addresses["bind :7400"] = f"bind {mesh.xds_address}"
    configuration.write_text(documented_example("haproxy-nodes", addresses))
    program = shutil.which("haproxy") or "/usr/sbin/haproxy"
    mesh.harness.new_process("haproxy").spawn([program, "-db", "-f", configuration])


@pytest.fixture
def deployment(harness, request):
    try:
        mesh = new_mesh_with_dns_name(harness)
    except CheckSkipped as reason:
        pytest.skip(str(reason))
    if getattr(request, "param", None) == "haproxy":
        start_haproxy(mesh)
    with mesh:
        deployment = Deployment(mesh)
        try:
            deployment.start()
            # Leave the libraries time to learn the other members.
            deployment.call_for(2)
            yield deployment
        finally:
            for process, _ in deployment.greeters.values():
                kill_group(process)


def make_leader(cluster, name):
    cluster.cli("cluster", "transfer", name)
    eventually(lambda: cluster.leader().name, name)


def test_replacing_instances_fails_no_call(deployment):
    deployment.replace_all(keep_ports=True)
    deployment.assert_no_call_failed()


def test_killed_leader_fails_no_call(deployment):
    make_leader(deployment.cluster, "n1")
    deployment.cluster["n1"].kill()
    deployment.replace_all(keep_ports=False)
    deployment.assert_no_call_failed()


# Without a load balancer, gRPC's xDS client stays with a hung node.
@pytest.mark.parametrize("deployment", ["haproxy"], indirect=True)
def test_hung_node_of_the_callers_fails_no_call(deployment):
    make_leader(deployment.cluster, "n1")
    deployment.cluster["n1"].pause()
    deployment.replace_all(keep_ports=False)
    deployment.assert_no_call_failed()


def test_hung_node_fails_no_call_without_a_deployment(deployment):
    deployment.cluster["n1"].pause()
    deployment.call_for(20)
    deployment.assert_no_call_failed()


def test_other_hung_node_fails_no_call(deployment):
    make_leader(deployment.cluster, "n2")
    deployment.cluster["n2"].pause()
    deployment.replace_all(keep_ports=False)
    deployment.assert_no_call_failed()


def test_long_outage_fails_no_call_and_loses_no_instance(deployment, tmp_path):
    cluster, owned = deployment.cluster, Service(deployment.cluster, "owned")
    drivers = {kind: Driver(kind, tmp_path / f"{kind}.log", ROSTER_ENDPOINTS=cluster.endpoints) for kind in COMMANDS}
    try:
        for kind, driver in drivers.items():
            driver.register("r", service="owned", port=1, id=kind, ttl_ms=5000)
        before = deployment.service.records(), owned.records()
        for server in cluster:
            server.kill()
        deployment.call_for(OUTAGE_S)
        cluster.heal()
        # This is longer than every TTL.
        deployment.call_for(20)
        assert (deployment.service.records(), owned.records()) == before
        deployment.assert_no_call_failed()
    finally:
        for driver in drivers.values():
            driver.kill()
