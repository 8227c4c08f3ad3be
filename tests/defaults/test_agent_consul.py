"""An agent without flags keeps Consul's registrations, and lists its node as Consul does."""

import pytest

from clients.agent import Agent
from clients.redis.support import connect
from libraries.names import holds_for
from libraries.support import eventually
from programs.consul_support import Api
from prove.cluster import child_env
from prove.logs import REJECTED_CALL_LOGS, SAME_NAME_LOGS
from prove.ports import free_port

NARROW_TOKEN_LOGS = ("cannot renew", "cannot update an instance")


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("consul", size=1).start()


def start_without_data_dir(harness, cluster, port, **variables):
    process = harness.new_process("agent")
    command = [harness.binary, "agent", "--endpoints", cluster.endpoints, "--name", f"host-{port}"]
    process.spawn([*command, "--consul", f"127.0.0.1:{port}"], child_env(**variables))
    eventually(lambda: ": ready" in process.output())
    return process, Api(f"127.0.0.1:{port}", "")


@pytest.mark.parametrize("variable", ["XDG_STATE_HOME", pytest.param("STATE_DIRECTORY", marks=pytest.mark.full)])
def test_registrations_outlast_a_restart(harness, cluster, tmp_path, variable):
    ports, variables = [free_port(), free_port()], {variable: str(tmp_path)}
    agents = [start_without_data_dir(harness, cluster, port, **variables) for port in ports]
    for port, (process, api) in zip(ports, agents, strict=True):
        api.register(f"web-{port}")
        process.kill()
    for port in ports:
        _, api = start_without_data_dir(harness, cluster, port, **variables)
        assert list(api.get("agent/services")) == [f"web-{port}"]
    assert len(list(tmp_path.rglob("services.json"))) == 2


@pytest.mark.full
def test_agent_without_a_directory_refuses_to_start(harness, cluster, tmp_path):
    (tmp_path / "file").touch()
    process = harness.new_process("agent")
    command = [harness.binary, "agent", "--endpoints", cluster.endpoints, "--consul", f"127.0.0.1:{free_port()}"]
    process.spawn(command, child_env(XDG_STATE_HOME=str(tmp_path / "file")))
    eventually(lambda: process.alive, False)
    assert "--data-dir" in process.output()


def test_node_is_listed_but_is_no_service(harness, cluster):
    mount = '[[mounts]]\nadapter = "redis-set"\npath = "services"\nvalue = "{service}"'
    agent = Agent(harness, cluster.endpoints, config=mount).start()
    api, reader = Api.of(agent), Api.of(Agent(harness, cluster.endpoints, name="reader").start())
    assert [node["Node"] for node in reader.get("catalog/nodes")] == ["host1", "reader"]
    api.register("web")
    assert "consul.nodes" not in api.get("catalog/services")
    with connect(agent) as client:
        assert client.smembers("services") == {"web"}


@pytest.mark.full
def test_dead_host_is_critical_even_with_a_narrow_token(harness, cluster, tmp_path):
    (tmp_path / "token").write_text(cluster.create_token("host", "--read", "*", "--write", "web"))
    agent = Agent(harness, cluster.endpoints, "--token-file", tmp_path / "token").start()
    reader = Api.of(Agent(harness, cluster.endpoints, name="reader").start())
    Api.of(agent).register("web")
    agent.close()
    eventually(lambda: reader.statuses("state/critical"), {"serfHealth": "critical"}, 60)
    assert (reader.ids("web"), reader.ids("web?passing")) == (["web"], [])


@pytest.mark.full
def test_default_directory_belongs_to_one_cluster_and_namespace(harness, cluster, tmp_path):
    port, variables = free_port(), {"XDG_STATE_HOME": str(tmp_path)}
    process, api = start_without_data_dir(harness, cluster, port, **variables)
    api.register("web")
    process.kill()
    other = harness.new_cluster("other", size=1).start()
    for flags in ["--endpoints", other.endpoints], ["--endpoints", cluster.endpoints, "--namespace", "prod"]:
        process = harness.new_process("agent")
        command = [harness.binary, "agent", "--name", f"host-{port}", "--consul", f"127.0.0.1:{port}", *flags]
        process.spawn(command, child_env(**variables))
        assert process.wait(60) > 0
        assert f"namespace default at {cluster.endpoints}" in process.output()


@pytest.mark.full
@pytest.mark.expected_logs(REJECTED_CALL_LOGS | dict.fromkeys(NARROW_TOKEN_LOGS, "the token lacks a saved service"))
def test_agent_restarts_with_a_narrower_token(harness, cluster, tmp_path):
    token = tmp_path / "token"
    token.write_text(cluster.create_token("wide", "--write", "*"))
    agent = Agent(harness, cluster.endpoints, "--token-file", token).start()
    for name in "web", "forbidden":
        Api.of(agent).register(name)
    agent.close()
    token.write_text(cluster.create_token("narrow", "--read", "*", "--write", "web"))
    api = Api.of(agent.start())
    eventually(lambda: "DOWN" in cluster.cli("list", "consul.nodes"))
    assert api.statuses("node/host1")["serfHealth"] == "passing"
    assert api.ids("web?passing") == ["web"]


@pytest.mark.full
@pytest.mark.expected_logs(SAME_NAME_LOGS)
def test_agents_with_one_name_stop_replacing_each_other(harness, cluster):
    agents = [Agent(harness, cluster.endpoints, "--address", f"10.0.0.{number}").start() for number in (1, 2)]
    eventually(lambda: any("pass --name" in agent.process.output() for agent in agents))
    revision = cluster["n1"].node.status().header.revision
    holds_for(3, lambda: cluster["n1"].node.status().header.revision <= revision + 1)
