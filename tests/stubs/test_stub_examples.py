"""The programs in examples/stubs keep their instance and their watch while nodes fail."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import grpc
import pytest

from manual import examples
from prove.checks import CheckFailed, poll
from prove.client import instance_key, list_all, new_instance, parse_error, register
from prove.cluster import child_env
from prove.logs import NO_QUORUM_LOGS
from prove.operations import restore
from prove.runner import REPO_ROOT
from prove.stubs import pb
from stubs import go_proxy

pytestmark = pytest.mark.expected_logs(NO_QUORUM_LOGS)

full = pytest.mark.full
LANGUAGES = ["python", pytest.param("go", marks=full), pytest.param("java", marks=full)]
in_all_languages = pytest.mark.parametrize("command", LANGUAGES, indirect=True)

# Far longer than anything takes, even on a busy machine.
TIMEOUT_S = 60
EXAMPLE_TTL_S = 5
# With its default backoff, a channel tries to connect after about 26 s, and then after 43 s.
LONG_OUTAGE_S = 30


@pytest.fixture(scope="module")
def command(request, tmp_path_factory):
    """Builds an example with the commands of the manual, and returns the command that runs it."""
    directory = tmp_path_factory.mktemp(request.param)
    env = child_env(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}", ROSTER=str(REPO_ROOT))

    def run(block, **variables):
        script = examples.example("docs/use/grpc.md", block)
        subprocess.run(["bash", "-euc", script], cwd=directory, env=env | variables, check=True)

    if request.param == "go":
        run("go-build", **go_proxy.create(tmp_path_factory.mktemp("go-proxy")))
        return [directory / "hello"]
    if request.param == "java":
        run("java-build")
        return ["java", "-cp", f"{directory}/classes:{directory}/lib/*", "RegisterAndWatch"]
    for name in ("proto", "examples"):
        (directory / name).symlink_to(REPO_ROOT / name)
    run("stubs")
    return ["env", f"PYTHONPATH={directory}", sys.executable, directory / "examples/stubs/register_and_watch.py"]


def wait(description, probe):
    """Polls until `probe` returns a true value, and treats a failed call like a false one."""

    def attempt():
        try:
            return probe()
        except grpc.RpcError as error:
            raise CheckFailed(str(parse_error(error))) from None

    return poll(description, attempt, TIMEOUT_S)


class Example:
    """A running example that has registered hello/a and watches the service, both through the node `first`."""

    def __init__(self, harness, command, first):
        servers = [first, *first.cluster.others(first.name)]
        # All but the first are bare ports.
        endpoints = "127.0.0.1:" + ",".join(str(server.client_port) for server in servers)
        self.process = harness.new_process("example")
        self.process.spawn([*command, "a"], child_env(ROSTER_ENDPOINTS=endpoints))
        wait("the example registers", self.leases)
        self.wait_for_view("a")

    def find(self, pattern):
        output = self.process.output()
        assert self.process.alive, output
        return re.findall(pattern, output)

    def leases(self):
        return [int(lease) for lease in self.find(r"registered with lease (\d+)")]

    def wait_for_view(self, ids):
        wait(f"the example lists [{ids}]", lambda: self.find(r"(?:SNAPSHOT|CHANGES): \[(.*)\]")[-1:] == [ids])

    def assert_survives(self, server):
        """Asserts that the first lease outlives one with a longer TTL, and that the watch reports that one."""
        witness = new_instance("hello", "witness")
        wait("the witness is registered", lambda: register(server.node, witness, ttl=EXAMPLE_TTL_S + 1, timeout=2))
        wait("the witness expires", lambda: "witness" not in leases_by_id(server))
        assert leases_by_id(server) == {"a": self.leases()[0]}, self.process.output()
        wait("the example has listed the witness", lambda: self.find(r"\[a witness\]"))
        self.wait_for_view("a")


def leases_by_id(server):
    return {key[-1]: instance.lease_id for key, instance in list_all(server.node)[1].items()}


def hang(server):
    server.pause()


def kill(server):
    server.kill()


def cut_off(server):
    server.cluster.proxy.isolate(server.name, [other.name for other in server.cluster.others(server.name)])


@in_all_languages
@pytest.mark.parametrize(
    ("fault", "role"),
    [
        (hang, "follower"),
        pytest.param(kill, "leader", marks=full),
        pytest.param(cut_off, "leader", marks=full),
    ],
)
def test_example_leaves_a_failed_node(harness, command, fault, role):
    cluster = harness.new_cluster("cluster", proxied=fault is cut_off).start()
    victim = cluster.leader() if role == "leader" else cluster.follower()
    example = Example(harness, command, victim)
    fault(victim)
    example.assert_survives(cluster.others(victim.name)[0])
    assert len(example.find("SNAPSHOT")) == 1, "the watch didn't resume from its position"
    assert len(example.find(f"leaving {victim.client_address}:")) >= 2, "the renewals or the watch used another node"


@full
@in_all_languages
def test_example_keeps_its_lease_through_a_long_outage(harness, command):
    cluster = harness.new_cluster("cluster").start()
    example = Example(harness, command, cluster["n1"])
    for server in cluster:
        server.kill()
    with pytest.raises(subprocess.TimeoutExpired):
        example.process.popen.wait(LONG_OUTAGE_S)
    cluster.heal()
    example.assert_survives(cluster["n1"])


@in_all_languages
def test_example_registers_again_and_deregisters(harness, command):
    server = harness.new_cluster("cluster", size=1).start()["n1"]
    example = Example(harness, command, server)
    server.node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=example.leases()[0]))
    wait("the example registers again", lambda: len(example.leases()) == 2)
    assert leases_by_id(server) == {"a": example.leases()[1]}
    example.process.signal(signal.SIGTERM)
    assert example.process.wait(TIMEOUT_S) == 0, example.process.output()
    assert leases_by_id(server) == {}


@full
@in_all_languages
def test_fenced_example_exits_and_spares_its_successor(harness, command):
    server = harness.new_cluster("cluster", size=1).start()["n1"]
    old = Example(harness, command, server)
    new = Example(harness, command, server)
    assert old.process.wait(TIMEOUT_S) == 1
    assert "incarnation" in old.process.output()
    assert server.node.registry.Get(pb.GetRequest(key=instance_key("hello", "a"))).instance.lease_id == new.leases()[0]


@full
@in_all_languages
def test_example_follows_a_restored_cluster(harness, command, tmp_path):
    old = harness.new_cluster("old", size=1).start()
    example = Example(harness, command, old["n1"])
    old.cli("snapshot", "save", tmp_path / "backup")
    register(old["n1"].node, new_instance("hello", "later"), permanent=True)
    example.wait_for_view("a later")
    old["n1"].kill()
    restored = harness.new_cluster("restored", size=1)
    restored["n1"].client_port = old["n1"].client_port
    restore(restored, tmp_path / "backup")
    example.wait_for_view("a")
    wait("the example registers again", lambda: len(example.leases()) == 2)
