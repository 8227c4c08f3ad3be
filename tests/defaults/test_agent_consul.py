"""An agent without flags keeps Consul's registrations, and lists its node as Consul does."""

import pytest

from clients.agent import Agent
from clients.redis.support import connect
from libraries.support import eventually
from programs.consul_support import Api
from prove.cluster import child_env
from prove.ports import free_port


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
