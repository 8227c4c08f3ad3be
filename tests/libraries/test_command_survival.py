"""`roster run` and the agent, with twins and new addresses; warnings for input that is easily misread."""

import json
import signal
import sys
import urllib.request

import pytest

from clients.mesh import kill_group
from clients.mounted import OUTAGE_LOGS
from prove.client import new_instance
from prove.cluster import child_env, run_cli
from prove.ports import free_port
from prove.stubs import pb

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
@pytest.mark.expected_logs(OUTAGE_LOGS)
def test_agent_follows_the_hosts_address(harness, tmp_path):
    (tmp_path / "agent.toml").write_text(AGENT_CONFIG)
    arguments = ["agent", "--config", tmp_path / "agent.toml", "--data-dir", tmp_path / "data"]
    with moving_host(harness) as network:

        def wait_for_address(address):
            network.wait_until_serving({"configured:h": address, "registered:h": address, "fixed:h": OLD})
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


def test_lists_and_files_in_arguments_keep_their_meaning_but_warn(cluster, service):
    def warnings(*arguments):
        result = run_cli(cluster.binary, cluster.endpoints, *arguments)
        assert result.returncode == 0, result.stderr
        return [line for line in result.stderr.splitlines() if "warning" in line]

    name, lists = f"{service.name}/a", ["--tag", "a,b", "--meta", "a=1,b=2"]
    for command in (
        ["register", name, *lists],
        ["list", service.name, *lists],
        ["run", service.name, *lists, "--", "true"],
        ["update", name, "--tag", "+a,b", *lists[2:]],
    ):
        tag, metadata = warnings(*command)
        assert "repeat --tag" in tag and "repeat --meta" in metadata
    record = service.records()["a"]
    assert (record.tags, record.metadata) == (["a,b"], {"a": "1,b=2"})
    assert warnings("register", name, "--tag", "traefik.entrypoints=web,secure", "--meta", "zones=a,b") == []

    assert "standard input" in warnings("kv", "put", name, "@app.toml")[0]
    assert cluster.cli("kv", "get", name).strip() == "@app.toml"
    assert warnings("kv", "put", name, "me@example.com") == []


@pytest.mark.expected_logs({"ignoring an output-only field": "the test sets one"})
def test_node_warns_of_a_ttl_in_the_instance(harness):
    server = harness.new_cluster("single", size=1).start()["n1"]
    response = server.node.registry.Register(
        pb.RegisterRequest(instance=new_instance("web", "a", ttl={"seconds": 300}))
    )
    assert response.instance.ttl.seconds == 15
    eventually(lambda: "own_lease.ttl" in server.output())


@pytest.mark.expected_logs({"a setting has no effect": "the test has two"})
def test_agent_warns_of_settings_without_effect(harness, cluster, service, tmp_path, request):
    (tmp_path / "agent.toml").write_text(
        f'dns-ttl = "5s"\n[[services]]\nname = "{service.name}"\ncheck-interval = "1s"'
    )
    agent = harness.new_process("agent")
    agent.spawn(
        [cluster.binary, "agent", "--config", tmp_path / "agent.toml"], child_env(ROSTER_ENDPOINTS=cluster.endpoints)
    )
    request.addfinalizer(lambda: kill_group(agent))
    wait_for_output(agent, "check-interval needs a check")
    wait_for_output(agent, "--dns-ttl needs --dns")
    eventually(lambda: list(service.statuses().values()), ["UP"])
