"""Replays the requests of go-zero, Hertz and etcd's resolver."""

import json
import socket

import grpc
import pytest
import redis

from clients.agent import Agent, start_cluster
from clients.mounted import add_instance, call, records
from clients.support import lock_out_anonymous_callers
from history.cli_support import Cli
from prove.logs import REJECTED_CALL_LOGS

from ..consul_support import Api, eventually
from ..etcd.client import Client, under
from ..importing import EtcdClient

pytestmark = pytest.mark.full

MOUNTS = "".join(f'[[mounts]]\npreset = "{name}"\n' for name in ("go-zero", "etcd-resolver", "hertz"))


@pytest.fixture(scope="module")
def config(module_harness):
    path = module_harness.new_dir("mounts") / "mounts.toml"
    path.write_text(MOUNTS)
    return path


@pytest.fixture(scope="module")
def cluster(module_harness, config):
    return start_cluster(module_harness, "go", config, size=1)


@pytest.fixture(scope="module")
def agent(module_harness, cluster):
    return Agent(module_harness, cluster.endpoints, "--keys", config=MOUNTS).start()


@pytest.fixture
def etcd(cluster):
    return EtcdClient(cluster.leader().client_address)


def test_go_zero_leaves_other_keys_alone_even_under_the_name_of_a_service(cluster, agent, etcd):
    cli, consul, lease = Cli(cluster), Api.of(agent), etcd.grant(600)
    etcd.put(f"web/{lease}", "10.0.0.1:80", lease)
    add_instance(cluster, "web", "native", "10.0.0.2:80")
    cli.run("kv", "put", "web/color", "blue")
    etcd.put("web/1", "10.0.0.3:80")
    etcd.put("web/2", "green", lease)
    assert sorted(records(cluster, "web")) == [str(lease), "native"]
    assert len(etcd.values("web/")) == 5
    assert consul.get("kv/web/?keys") == consul.get("kv/?keys") == ["web/1", "web/2", "web/color"]
    assert [it["key"] for it in call(cluster, "GET", "/v1/keys?prefix=web/")["keys"]] == ["web/1", "web/2", "web/color"]
    cli.run("kv", "del", "web/", "--prefix")
    cli.run("lock", "web", "--", "true")
    client = Client(etcd.address)
    assert client.call("Lock", name=b"web", lease=etcd.grant(600)).key.startswith(b"web/")
    assert sorted(records(cluster, "web")) == [str(lease), "native"]
    etcd.delete(f"web/{lease}")
    assert list(records(cluster, "web")) == ["native"]


def test_candidate_with_an_address_is_no_instance(cluster, etcd):
    lease = etcd.grant(600)
    key = f"election/js/{lease}".encode()
    put = {"request_put": {"key": key, "value": b"10.0.0.1:80", "lease": lease}}
    assert Client(etcd.address).call("Txn", compare=[{"key": key, "target": "CREATE"}], success=[put]).succeeded
    assert (etcd.get(key.decode()).lease, records(cluster, "election")) == (lease, {})


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_each_grant_shows_only_its_kind_of_keys(harness, config):
    cluster = lock_out_anonymous_callers(start_cluster(harness, "closed", config, size=1))
    client = Client(cluster.leader().client_address)
    services = [("token", cluster.create_token("services", "--write", "web"))]
    keys = [("token", cluster.create_token("keys", "--write-keys", "web/*"))]
    watches = [client.watch(token, **under(b"web")) for token in (services, keys)]
    lease = client.call("LeaseGrant", services, ttl=600).id
    client.call("Put", keys, key=b"web/1", value=b"secret")
    client.call("Put", services, key=b"web/2", value=b"10.0.0.1:80", lease=lease)
    client.call("Put", keys, key=b"web/3", value=b"secret")
    seen = [[kv.key for kv in client.call("Range", token, **under(b"web")).kvs] for token in (services, keys)]
    assert seen == [[b"web/2"], [b"web/1", b"web/3"]]
    events = [(event.kv.key for response in watch for event in response.events) for watch in watches]
    assert [next(events[0]), next(events[1]), next(events[1])] == [b"web/2", b"web/1", b"web/3"]
    revision = client.call("DeleteRange", keys, key=b"web/3").header.revision - 1
    client.call("Put", services, key=b"web/3", value=b"10.0.0.3:80", lease=lease)
    earlier = {"request_range": {"key": b"web/3", "revision": revision, "sort_target": "MOD"}}
    assert not client.call("Txn", services, success=[earlier]).responses[0].response_range.kvs
    resolver = [("token", cluster.create_token("resolver", "--read", "greeter"))]
    assert client.call("Range", resolver, **under(b"grpc/greeter")).count == 0
    for token, method, fields in [
        (services, "Put", {"key": b"web/1", "value": b"10.0.0.1:80", "lease": lease}),
        (services, "Txn", {"success": [{"request_range": {"key": b"web/1"}}]}),
        (keys, "DeleteRange", {"key": b"web/2"}),
    ]:
        with pytest.raises(grpc.RpcError, match="permission denied"):
            client.call(method, token, **fields)


def test_update_of_the_resolver_changes_several_endpoints(cluster, etcd):
    def put(id, value):
        return {"request_put": {"key": f"grpc/greeter/{id}".encode(), "value": value}}

    client, address = Client(etcd.address), b'{"Op":0,"Addr":"10.0.0.1:80","Metadata":null}'
    assert len(client.call("Txn", success=[put("a", address), put("b", address)]).responses) == 2
    client.call("Txn", success=[{"request_delete_range": {"key": b"grpc/greeter/a"}}, put("c", address)])
    with pytest.raises(grpc.RpcError, match="invalid value"):
        client.call("Txn", success=[put("d", address), put("e", b"no JSON")])
    assert sorted(records(cluster, "greeter")) == ["b", "c"]


class Hertz:
    """Writes its field once, and renews the hash through a new connection each time."""

    def __init__(self, agent, service, address, source):
        host, port = agent.address("redis").rsplit(":", 1)

        class FromHost(redis.Connection):
            def _connect(self):
                return socket.create_connection((host, int(port)), 30, (source, 0))

        self.client = redis.Redis(connection_pool=redis.ConnectionPool(connection_class=FromHost))
        self.key = f"/hertz/{service}/server"
        self.client.hset(self.key, address, json.dumps({"service_name": service, "addr": address, "weight": 10}))
        self.renew_and_list()

    def renew_and_list(self):
        self.client.expire(self.key, 3)
        self.client.connection_pool.disconnect()
        return sorted(field.decode() for field in self.client.hgetall(self.key))


def test_crashed_hertz_server_leaves_and_a_silent_one_returns(agent):
    live, silent = (Hertz(agent, "api", f"{host}:80", host) for host in ("127.0.0.11", "127.0.0.12"))
    eventually(live.renew_and_list, ["127.0.0.11:80"])
    eventually(lambda: silent.renew_and_list() and live.renew_and_list(), ["127.0.0.11:80", "127.0.0.12:80"])


def test_hertz_server_behind_another_address_stays_while_any_renews(agent):
    live = Hertz(agent, "nat", "127.0.0.11:80", "127.0.0.11")
    Hertz(agent, "nat", "10.0.0.1:80", "127.0.0.13")
    Hertz(agent, "nat", "127.0.0.12:80", "127.0.0.12")
    eventually(live.renew_and_list, ["10.0.0.1:80", "127.0.0.11:80"])
