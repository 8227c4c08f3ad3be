"""`roster run` and `roster register`, with real nodes."""

import signal
import subprocess
import sys
import time

import pytest

from clients.mesh import kill_group
from prove.cluster import child_env, run_cli
from prove.ports import free_port

from .support import TIMEOUT_S, eventually

# On SIGTERM, prints the service's serving instances, and runs on until SIGUSR1.
LINGERING_SERVER = """
import signal, subprocess, sys
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGUSR1})
print("started", flush=True)
signal.sigwait({signal.SIGTERM})
print("stopping", flush=True)
subprocess.run([sys.argv[1], "resolve", sys.argv[2]])
print("resolved", flush=True)
signal.sigwait({signal.SIGUSR1})
"""
# Leaves five orphans, and waits until they have been reaped.
ORPHANS = """
for i in 1 2 3 4 5; do orphans="$orphans $(sh -c 'cat <&3 >/dev/null & echo $!' 3</dev/null)"; done
for pid in $orphans; do while [ -e /proc/$pid ]; do sleep 0.01; done; done
trap 'exit 7' TERM
echo reaped
while :; do sleep 0.01; done
"""
AS_PID_1 = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc"]


@pytest.fixture
def start(harness, cluster):
    """A function that starts a `roster` command in the background."""
    processes = []

    def start(*arguments, endpoints=None, prefix=()):
        processes.append(harness.new_process("roster"))
        env = child_env(ROSTER_ENDPOINTS=endpoints or cluster.endpoints)
        processes[-1].spawn([*prefix, cluster.binary, *arguments], env)
        return processes[-1]

    yield start
    for process in processes:
        kill_group(process)


def wait_for_output(process, text):
    eventually(lambda: text in process.output())


def lingering_server(service):
    return ["--", sys.executable, "-c", LINGERING_SERVER, service.cluster.binary, service.name]


@pytest.mark.parametrize("options", [["--no-wait"], ["--check", "exec:true", "--check-interval", "10ms"]])
def test_instance_leaves_service_before_the_command_is_signalled(start, service, options):
    arguments = ["run", service.name, "--id", "a", *options, *lingering_server(service)]
    process = start(*arguments)
    wait_for_output(process, "started")
    eventually(service.statuses, {"a": "UP"})
    process.signal(signal.SIGTERM)
    wait_for_output(process, "stopping")
    assert service.statuses() == {"a": "DRAINING"}
    wait_for_output(process, "resolved")
    assert "no serving instance" in process.output()

    # Even if the process can't deregister, its successor isn't drained.
    kill_group(process)
    start(*arguments)
    eventually(service.statuses, {"a": "UP"})


def test_second_sigterm_ends_the_stop_delay(start, service):
    process = start("run", service.name, "--id", "a", "--stop-delay", "1h", *lingering_server(service))
    wait_for_output(process, "started")
    eventually(service.statuses, {"a": "UP"})
    process.signal(signal.SIGTERM)
    wait_for_output(process, "out of service")
    assert service.statuses() == {"a": "DRAINING"}
    assert "stopping" not in process.output()
    process.signal(signal.SIGTERM)
    wait_for_output(process, "resolved")
    process.signal(signal.SIGUSR1)
    assert process.wait(TIMEOUT_S) == 0
    assert service.statuses() == {}


def test_command_is_signalled_without_a_cluster(start):
    closed = f"127.0.0.1:{free_port()}"
    process = start("run", "web", "--", "sh", "-c", "echo started; exec sleep 600", endpoints=closed)
    wait_for_output(process, "started")
    process.signal(signal.SIGTERM)
    assert process.wait(TIMEOUT_S) == 128 + signal.SIGTERM


@pytest.mark.parametrize(("fault", "limit_s"), [("kill", 2.5), ("pause", 5.5)])
@pytest.mark.timed
def test_wait_for_a_lost_cluster_is_bounded(start, service, fault, limit_s):
    process = start("run", service.name, "--id", "a", *lingering_server(service))
    wait_for_output(process, "started")
    wait_for_output(process, "is registered")
    for server in service.cluster:
        getattr(server, fault)()
    started_at = time.monotonic()
    process.signal(signal.SIGTERM)
    wait_for_output(process, "\nstopping\n")
    assert time.monotonic() - started_at < limit_s


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        (["web", "--ttl", "500ms"], "ttl"),
        (["web", "--address", "127.0.0.1:80"], "address"),
        (["web", "--weight", "65536"], "weight"),
        (["web", "--tag", ""], "tags"),
        (["web", "--incarnation=-1"], "incarnation"),
        (["my web"], "service"),
        (["web", "--namespace", "a b"], "namespace"),
    ],
)
def test_invalid_record_is_a_usage_error(harness, arguments, field):
    result = run_cli(harness.binary, f"127.0.0.1:{free_port()}", "run", *arguments, "--", "echo", "started")
    assert (result.returncode, result.stdout) == (2, "")
    assert field in result.stderr


@pytest.mark.parametrize("command", [["run", "orphans", "--check", "exec:true"], ["lock", "orphans"]])
def test_pid_1_reaps_orphans_and_forwards_signals(start, command):
    if subprocess.run([*AS_PID_1, "true"], capture_output=True, check=False).returncode != 0:
        pytest.skip("needs permission to create a PID namespace with unshare")
    # Compose files often set empty variables.
    process = start(*command, "--", "sh", "-c", ORPHANS, prefix=[*AS_PID_1, "env", "ROSTER_CA="])
    wait_for_output(process, "reaped\n")
    with open(f"/proc/{process.pid}/task/{process.pid}/children") as children:
        subprocess.run(["sh", "-c", f"kill {children.read()}"], check=True)
    assert process.wait(TIMEOUT_S) == 7


def test_register_works_after_run_has_ended(cluster, service):
    port = free_port()
    cluster.cli("run", service.name, "--port", port, "--require", "--", "true")
    assert "(created;" in cluster.cli("register", service.name, "--port", port)
    assert "(unchanged, lease renewed;" in cluster.cli("register", service.name, "--port", port)
    result = run_cli(cluster.binary, cluster.endpoints, "register", service.name, "--port", port, "--incarnation", 1)
    assert result.returncode == 1
    assert "FENCED" in result.stderr


@pytest.mark.parametrize("options", [["--port", 2], ["--port", 1, "--ttl", "2s"], ["--port", 1, "--permanent"]])
def test_register_does_not_change_the_record_of_a_running_process(start, cluster, service, options):
    start("run", service.name, "--id", "a", "--port", 1, "--no-wait", "--allow-open-port", "--", "sleep", "600")
    eventually(service.statuses, {"a": "UP"})
    before = service.records()
    result = run_cli(cluster.binary, cluster.endpoints, "register", service.name, "--id", "a", *options)
    assert (result.returncode, service.records()) == (1, before)
    assert "FENCED" in result.stderr


def test_replicas_that_share_an_id_learn_how_to_name_a_namespace(start, service):
    arguments = ["run", f"{service.name}/web", "--ttl", "2s", "--", "sleep", "600"]
    first = start(*arguments)
    wait_for_output(first, "is registered")
    assert "--namespace" not in first.output()
    second = start(*arguments)
    for process in (first, second):
        wait_for_output(process, f"write `web --namespace {service.name}`")
    assert list(service.records()) == ["web"]
