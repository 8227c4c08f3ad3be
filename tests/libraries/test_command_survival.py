"""`roster run` and the agent, with twins and new addresses."""

import json
import signal
import sys
import urllib.request

import pytest

from clients.mesh import kill_group
from clients.mounted import OUTAGE_LOGS
from prove.cluster import child_env
from prove.logs import SAME_NAME_LOGS
from prove.ports import free_port

from .moving_host import NEW, OLD, moving_host
from .programs import wait_for_output
from .support import TIMEOUT_S, eventually

SERVER = [
    sys.executable,
    "-c",
    "import socket, sys\nport = socket.create_server(('', int(sys.argv[1])))\nwhile port.accept(): pass",
]
AGENT_CONFIG = f"""
name = "h"
consul = "127.0.0.1:8500"
[[services]]
name = "configured"
port = 8080
check = "tcp"
check-interval = "200ms"
[[services]]
name = "fixed"
address = "{OLD}"
"""


def test_check_of_a_survivor_still_counts(harness, cluster, service, tmp_path, request):
    broken, port = tmp_path / "broken", free_port()
    arguments = ["run", service.name, "--port", port, "--ttl", "2s", "--allow-open-port"]
    check = ["--check", f"exec:test ! -e {broken}", "--check-interval", "100ms"]
    process = harness.new_process("roster")
    process.spawn(
        [cluster.binary, *arguments, *check, "--", "sleep", "600"], child_env(ROSTER_ENDPOINTS=cluster.endpoints)
    )
    request.addfinalizer(lambda: kill_group(process))
    eventually(service.statuses, {f"127.0.0.1:{port}": "UP"})
    cluster.cli(*arguments, "--require", "--", "true")
    eventually(service.statuses, {f"127.0.0.1:{port}": "UP"})
    broken.touch()
    eventually(service.statuses, {f"127.0.0.1:{port}": "DOWN"})
    process.signal(signal.SIGTERM)
    process.wait(TIMEOUT_S)
    assert service.statuses() == {}


@pytest.mark.full
def test_run_follows_the_hosts_address(harness):
    with moving_host(harness) as network:
        network.start("run", "web", "--port", 8080, "--", *SERVER, 8080)
        checked = network.start(
            "run", "web", "--port", 8081, "--check", "tcp", "--check-interval", "200ms", "--", *SERVER, 8081
        )
        network.start("register", "web/held", "--hold")
        network.start("register", "web/fixed", "--address", OLD, "--hold")
        network.wait_until_serving({f"{OLD}:8080": OLD, f"{OLD}:8081": OLD, "held": OLD, "fixed": OLD})
        network.move_to(NEW)
        wait_for_output(checked, f"{NEW}:8081 passes its check")
        network.wait_until_serving({f"{NEW}:8080": NEW, f"{NEW}:8081": NEW, "held": NEW, "fixed": OLD})


@pytest.mark.full
@pytest.mark.parametrize("options", [[], ["--id", "a"]])
def test_run_is_never_up_at_an_address_that_it_does_not_listen_on(harness, options):
    with moving_host(harness) as network:
        watch = network.start("watch", "web", namespace=network.registry)
        server = [part.replace("''", repr(OLD)) for part in SERVER]
        network.start("run", "web", "--port", 8080, *options, "--", *server, 8080)
        wait_for_output(watch, "UP")
        network.move_to(NEW)
        wait_for_output(watch, NEW)
        assert "STARTING" in next(line for line in watch.output().splitlines() if NEW in line)


def consul(network, path, body=None):
    data, method = (json.dumps(body).encode(), "PUT") if body else (None, "GET")
    request = urllib.request.Request(f"http://127.0.0.1:8500/v1/{path}", data, method=method)
    with network.host.entered(), urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return json.loads(response.read() or "null")


@pytest.mark.full
@pytest.mark.expected_logs(OUTAGE_LOGS | SAME_NAME_LOGS)
def test_agent_follows_the_hosts_address(harness, tmp_path):
    (tmp_path / "agent.toml").write_text(AGENT_CONFIG)
    arguments = ["agent", "--config", tmp_path / "agent.toml", "--data-dir", tmp_path / "data"]
    with moving_host(harness) as network:

        def wait_for_address(address):
            moving = dict.fromkeys(("agent:h", "configured:h", "registered:h"), address)
            network.wait_until_serving(moving | {"fixed:h": OLD})
            eventually(
                lambda: [node["Address"] for node in consul(network, "catalog/nodes") if node["Node"] == "h"], [address]
            )

        network.start("run", "server", "--weight", 0, "--", *SERVER, 8080)
        agent = network.start(*arguments)
        wait_for_output(agent, "ready")
        consul(network, "agent/service/register", {"Name": "registered"})
        wait_for_address(OLD)
        network.move_to(NEW)
        wait_for_address(NEW)

        kill_group(agent)
        network.move_to(OLD)
        network.start(*arguments)
        wait_for_address(OLD)
