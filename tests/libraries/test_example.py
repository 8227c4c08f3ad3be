"""Runs examples/greeter as its README describes, with plain nodes and with the Compose cluster."""

import os
import re
import signal
import uuid
from contextlib import contextmanager

import pytest

from install.commands import run, succeeds
from install.conftest import ensure_base_image
from prove.logs import NO_QUORUM_LOGS
from prove.ports import free_port
from prove.runner import REPO_ROOT

from .programs import Programs, examples, get, steady_calls
from .support import TIMEOUT_S, eventually

pytestmark = pytest.mark.expected_logs(NO_QUORUM_LOGS)

COMPOSE_FILE = REPO_ROOT / "cluster/docker-compose.yml"


def run_example(programs, stop_cluster):
    commands = re.findall(r"python3 (\S+) \d+ &", examples("examples/greeter/README.md")["start"])
    first_port, second_port, front_port = ports = [free_port() for _ in commands]
    first, _, front = (programs.start(REPO_ROOT / path, port) for path, port in zip(commands, ports, strict=True))

    def call():
        return get(front_port, "/Ada")

    def wait_for_answers(*ports):
        eventually(lambda: {call(), call()}, {f"Hello, Ada, from port {port}\n" for port in ports})

    wait_for_answers(first_port, second_port)
    with steady_calls(call):
        first.signal(signal.SIGTERM)
        first.wait(TIMEOUT_S)
    first = programs.start(REPO_ROOT / commands[0], first_port)
    wait_for_answers(first_port, second_port)
    first.kill()
    with steady_calls(call):
        stop_cluster()
    assert "Traceback" not in front.output()


@pytest.mark.full
def test_example_survives_the_loss_of_instances_and_nodes(harness):
    cluster = harness.new_cluster("single", size=1).start()
    run_example(Programs(harness, cluster.endpoints), cluster["n1"].kill)


@contextmanager
def compose_cluster(directory):
    """Starts the Compose cluster with an image of the binary under test. Provides its endpoints and the command."""
    ensure_base_image(directory, os.environ["ROSTER_BIN"])
    program = next((it for it in (["docker", "compose"], ["docker-compose"]) if succeeds(*it, "version")), None)
    if program is None:
        pytest.skip("needs Docker Compose")
    name = f"roster-test-{uuid.uuid4().hex}"
    script = 'for library in env say image; do . "scripts/lib/$library.sh"; done; build_image "$1" "$2"'
    run("bash", "-ec", script, "-", name, directory, cwd=REPO_ROOT, ROSTER_BIN=os.environ["ROSTER_BIN"])
    ports = {it: str(free_port()) for it in re.findall(r"\$\{(ROSTER_\w+_PORT)", COMPOSE_FILE.read_text())}

    def compose(*arguments):
        return run(*program, "--project-name", name, "--file", COMPOSE_FILE, *arguments, ROSTER_IMAGE=name, **ports)

    try:
        compose("up", "--detach", "--no-build")
        yield ",".join(f"127.0.0.1:{ports[f'ROSTER_N{number}_PORT']}" for number in (1, 2, 3)), compose
    finally:
        compose("down", "--volumes", "--timeout", "0")
        run("docker", "image", "rm", name)


@pytest.mark.alone
def test_example_runs_with_the_compose_cluster(harness):
    with compose_cluster(harness.new_dir("image")) as (endpoints, compose):
        run_example(Programs(harness, endpoints), lambda: compose("stop"))
