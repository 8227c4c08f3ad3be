"""A preset stores all that its framework may write."""

import json
from urllib.parse import quote

import grpc
import pytest

from clients.agent import Agent, start_cluster
from clients.mounted import records, wait_for
from clients.zookeeper.support import connect

from .importing import EtcdClient

pytestmark = [
    pytest.mark.full,
    pytest.mark.expected_logs({"is stored, but is no instance": "the tests write such data"}),
]

MOUNTS = "".join(
    f'[[mounts]]\npreset = "{it}"\n' for it in ("go-zero", "kratos", "kitex", "dubbo", "spring-cloud-zookeeper")
)


@pytest.fixture
def cluster(harness, tmp_path):
    (tmp_path / "mounts.toml").write_text(MOUNTS)
    return start_cluster(harness, "presets", tmp_path / "mounts.toml", size=1)


def statuses(cluster, service):
    return [record["status"] for record in records(cluster, service).values()]


@pytest.mark.parametrize(
    ("key", "value", "service", "status"),
    [
        ("dev/user.rpc/7", "10.0.0.1:80", "dev", "DOWN"),
        ("/microservices/job/a", '{"id":"a","name":"job","endpoints":null}', "job", "DOWN"),
        ("/microservices/job/a", '{"id":"a","name":"job","endpoints":["http://job.example"]}', "job", "DOWN"),
        ("kitex/registry-etcd/echo/fd00::7:80", '{"network":"tcp","address":"fd00::7:80","weight":10}', "echo", "UP"),
    ],
)
def test_etcd_key_reads_back(cluster, key, value, service, status):
    client, prefix = EtcdClient(cluster.leader().client_address), key.rsplit("/", 1)[0] + "/"
    created = client.put(key, value, client.grant(600))
    assert (client.values(prefix), client.get(key).value.decode(), statuses(cluster, service)) == (
        {key: value},
        value,
        [status],
    )
    assert client.count("/roster/") == (status == "UP")
    client.delete(key)
    assert client.events(prefix, created, key) == [(0, key, value), (1, key, "")]


def test_preset_with_a_prefix_refuses_another_format(cluster):
    with pytest.raises(grpc.RpcError, match="invalid"):
        EtcdClient(cluster.leader().client_address).put("/microservices/job/a", "another format")


def provider(interface, more=""):
    return f"/dubbo/{quote(interface)}/providers/" + quote(
        f"dubbo://10.0.0.1:20880/{interface}?side=provider{more}", safe=""
    )


def test_dubbo_and_spring_share_a_tree(harness, cluster):
    agent = Agent(harness, cluster.endpoints, "--keys", config=MOUNTS).start()
    nodes = {
        provider("shop.Orders"): None,
        provider("shop.Off", "&enabled=false"): None,
        provider("shop.Outer$Api"): None,
        "/services/shop/10.0.0.1:20880": {"name": "shop", "id": "10.0.0.1:20880", "address": "10.0.0.1", "port": 20880},
        "/services/safe/a": {"name": "safe", "id": "a", "address": "10.0.0.1", "port": None, "sslPort": 8443},
    }
    with connect(agent) as client, connect(agent) as reader:
        for path, data in nodes.items():
            client.create(path, json.dumps(data).encode(), ephemeral=True, makepath=True)
        assert {path: json.loads(reader.get(path)[0]) for path in nodes} == nodes
        assert reader.get_children("/services") == ["safe", "shop"]
        assert [statuses(cluster, it) for it in ("shop.Orders", "shop.Off", "shop")] == [["UP"], ["DOWN"], ["UP"]]
        assert records(cluster, "safe")["a"]["ports"][0]["number"] == 8443
        wait_for("the warning", lambda: "shop.Outer" in agent.process.output(), True)
