"""Starts each shipped setup unchanged, and tries it as a stranger."""

import json
import os
import re
import shlex
import subprocess
import sys
import uuid
from contextlib import ExitStack

import pytest

from clients.mounted import OUTAGE_LOGS
from kubernetes.conftest import terminal  # noqa: F401 - a fixture
from kubernetes.terminal import EXAMPLES
from libraries.moving_host import Namespace
from libraries.support import eventually
from manual.examples import example
from prove.cluster import child_env
from prove.logs import REJECTED_CALL_LOGS

from . import stranger
from .commands import CHECKOUT, run, succeeds
from .test_compose import PLAIN, PORT_VARIABLES, TLS, compose_program  # noqa: F401 - a fixture
from .test_packages import machine, packages  # noqa: F401 - fixtures

ADDRESS, VALUE = "10.9.8.7", "hunter2"
REGISTER = f"register {stranger.SERVICE} --address {ADDRESS} --port 443 --permanent"
OPEN_REQUESTS = {"GET /livez", "GET /readyz", "GET /metrics"}
LOGS = OUTAGE_LOGS | REJECTED_CALL_LOGS
LOGS |= dict.fromkeys(("rejected a connection", "rejecting a DNS query"), "the stranger has no credentials")

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(LOGS)]


def assert_closed(pids, ca, roster):
    """`roster` runs a command line as an admin."""
    roster(REGISTER)
    revision = json.loads(roster(f"kv put {stranger.KEY} {VALUE} -o json"))["revision"]
    for pid in pids:
        command = ["nsenter", f"--net=/proc/{pid}/ns/net", sys.executable, stranger.__file__, str(pid), ca]
        results = json.loads(subprocess.check_output(command))
        served = {request for request, status, _ in results if status == "served"}
        assert "GET /metrics" in served <= OPEN_REQUESTS
        assert any(status == "refused" for _, status, _ in results)
        assert [it for it in results if ADDRESS in it[2] or VALUE in it[2]] == []
    assert int(json.loads(roster("kv put last 1 -o json"))["revision"]) == int(revision) + 1


def test_debian_package_only_listens_on_loopback(machine, packages):  # noqa: F811
    machine.install(packages)
    machine.run("systemctl start roster roster-agent")
    machine.wait_for("curl -f 127.0.0.1:8500/readyz")
    machine.run(f"roster {REGISTER}")
    pid = run("docker", "inspect", "--format", "{{.State.Pid}}", machine.name)
    ports = run("nsenter", f"--net=/proc/{pid}/ns/net", "ss", "-Hlntu").splitlines()
    assert {line.split()[4] for line in ports} == {f"127.0.0.1:{port}" for port in (7400, 7500, 8500, 8600)}


@pytest.fixture
def shell(compose_program, image_for_binary, tmp_path):  # noqa: F811
    """Runs a script in which `docker compose` has a project of its own, and an image of the binary under test."""
    name, binary = f"roster-test-{uuid.uuid4().hex}", os.environ["ROSTER_BIN"]
    variables = dict.fromkeys(PORT_VARIABLES, "0") | {"ROSTER_IMAGE": name, "COMPOSE_PROJECT_NAME": name}
    (tmp_path / "cluster").symlink_to(CHECKOUT / "cluster")
    (tmp_path / "dist").mkdir()
    run("cp", binary, tmp_path / "dist/roster")
    run("cp", CHECKOUT / "LICENSE", CHECKOUT / "cluster/Dockerfile", tmp_path)
    run("docker", "build", "--build-arg", f"BASE={image_for_binary}", "--target", "runtime", "--tag", name, tmp_path)

    def shell(script):
        script = script.replace("docker compose", shlex.join(compose_program))
        return run("bash", "-ec", script, cwd=tmp_path, **variables)

    yield shell
    shell(f"docker compose -f {TLS} down --volumes --timeout 0; docker image rm {name}")


def test_plain_compose_file_only_publishes_on_loopback(shell):
    containers = shell(f"docker compose -f {PLAIN} up -d >/dev/null 2>&1; docker compose -f {PLAIN} ps -q").split()
    roster = "docker", "exec", shell(f"docker compose -f {PLAIN} ps -q n1"), "roster"
    eventually(lambda: succeeds(*roster, *REGISTER.split()))
    published = "\n".join(run("docker", "port", container) for container in containers)
    assert set(re.findall(r"-> (\S+):\d+", published)) == {"127.0.0.1"}


def test_compose_file_with_tls_is_closed(shell, tmp_path):
    # The example's last commands only matter for a cluster that has run without TLS.
    shell(example("docs/operate/containers.md", "compose-tls").partition("\nroster ")[0])
    compose = f"docker compose -f {TLS}"
    eventually(lambda: ": ready" in shell(f"{compose} logs agent"))
    pids = shell(f"docker inspect --format '{{{{.State.Pid}}}}' $({compose} ps -q n1 n2 n3 agent)").split()
    assert len(pids) == 4
    assert_closed(pids, tmp_path / "ca.crt", lambda line: shell(f"{compose} exec -T n1 roster {line}"))


def test_chart_is_closed(terminal):  # noqa: F811
    terminal.follow("install", "agent-namespace", "agent-token", "agent-certificate")
    terminal.set_values(agents=EXAMPLES["agent-values"].replace("count: 2", "count: 1"))
    terminal.run("helm upgrade roster cluster/helm/roster -f values.yaml --wait")
    terminal.run("kubectl rollout status daemonset/roster-agent")
    pids = [pod.process.pid for pod in terminal.host.pods.values() if pod.is_ready]
    assert len(pids) == 3
    assert_closed(pids, terminal.directory / "certs/ca.crt", terminal.roster)


def test_output_of_init_is_closed(harness, tmp_path):
    hosts = {f"n{number}": f"192.0.2.{number}" for number in (1, 2, 3)}
    run(harness.binary, "init", *map("=".join, hosts.items()), cwd=tmp_path)
    with ExitStack() as cleanup:
        nodes = []
        switch = Namespace(cleanup)
        switch.ip("link add br0 up type bridge")
        switch.ip("address add 192.0.2.9/24 dev br0")
        for name, address in hosts.items():
            host = Namespace(cleanup)
            switch.ip(f"link add {name} up master br0 type veth peer name eth0 netns {host.pid}")
            host.ip(f"address add {address}/24 dev eth0")
            host.ip("link set eth0 up")
            nodes.append(harness.new_process(name))
            command = [harness.binary, "server", "--config", f"{name}/roster.toml", "--data-dir", f"data-{name}"]
            nodes[-1].spawn([*host.prefix, *command], child_env(), tmp_path)
        eventually(lambda: all(": ready" in node.output() for node in nodes))

        def roster(line):
            return run(*switch.prefix, "sh", "-c", f'. operator/env; "$0" {line}', harness.binary, cwd=tmp_path)

        assert_closed([node.pid for node in nodes], tmp_path / "operator/certs/ca.crt", roster)
