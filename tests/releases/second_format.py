"""Writes what log format 2 added, and reads it back through the protocols that show it."""

import hashlib
import json
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from typing import Any

from google.protobuf.json_format import MessageToDict

from agent_clients import TIMEOUT_S, redis_client, zookeeper_client
from clients.agent import Agent
from programs.consul_kv.client import Client as ConsulKeys
from programs.consul_support import PASSING, Api, eventually
from programs.etcd.client import Client as Etcd
from prove.cluster import Cluster
from prove.runner import Harness

WEEK_S = 7 * 86400
LARGE_VALUE = bytes(600 << 10)
# etcd chooses ids in the range from which Roster assigns its own.
IMPORTED_LEASE_ID = 0x694D_0000_0000_0000
JSON_HEADERS = {"Content-Type": "application/json", "Accept": "application/json"}


@contextmanager
def agent_with_keys(harness: Harness, cluster: Cluster) -> Iterator[Agent]:
    """Runs an agent for all protocols, with the cluster's token and a copy of the directory `agent`, if it has one."""
    token_file = harness.new_dir("token") / "token"
    token_file.write_text(cluster.token)
    flags = ["--keys", "--token-file", token_file, "--anonymous", "write"]
    agent = Agent(harness, cluster.endpoints, *flags, name="host", eureka=True)
    if (cluster.root / "agent").exists():
        shutil.copytree(cluster.root / "agent", agent.data_dir)
    with closing(agent):
        yield agent.start()


def call_etcd(cluster: Cluster, method: str, **fields: Any) -> Any:
    with closing(Etcd(cluster["n1"].client_address)) as etcd:
        return etcd.call(method, [("token", cluster.token)], **fields)


def call_eureka(agent: Agent, method: str, path: str, body: Any = None) -> str:
    with closing(HTTPConnection(agent.address("eureka"), timeout=TIMEOUT_S)) as connection:
        connection.request(method, f"/eureka/{path}", body and json.dumps(body), JSON_HEADERS)
        response = connection.getresponse()
        assert response.status < 300, response.read()
        return response.read().decode()


def write_large_value(cluster: Cluster) -> None:
    call_etcd(cluster, "Put", key=b"large", value=LARGE_VALUE)


def write_nested_transaction(cluster: Cluster, name: str) -> None:
    """Creates a key unless it exists. The request has an id, so the state remembers its outcome."""
    key = f"{name}/nested".encode()
    nested = {"compare": [{"key": key}], "success": [{"request_put": {"key": key, "value": b"created"}}]}
    call_etcd(cluster, "Txn", success=[{"request_txn": nested}], request_id=name)


def write_etcd(cluster: Cluster, name: str) -> int:
    """Logs an import, a long TTL, a large value, a nested comparison and a compaction, whose revision it returns."""
    revision = call_etcd(cluster, "Range", key=b"none").header.revision
    lease = call_etcd(cluster, "LeaseGrant", id=IMPORTED_LEASE_ID + revision, ttl=WEEK_S).id
    put = {"key": f"{name}/imported".encode(), "lease": lease, "origin": {"create_revision": 3, "version": 9}}
    imported = call_etcd(cluster, "Txn", success=[{"request_put": put}], min_revision=revision + 10**6)
    write_large_value(cluster)
    write_nested_transaction(cluster, name)
    call_etcd(cluster, "Compact", revision=imported.header.revision + 1)
    return imported.header.revision + 1


def write_through_agent(agent: Agent, name: str) -> None:
    """Stores the keys and annotations in which the agent encodes the data of each protocol."""
    keys = ConsulKeys(agent.address("consul"))
    assert keys.put(f"consul/{name}/flags?flags={2**64 - 1}", "value")
    for behavior in ("release", "delete"):
        session = keys.session(Name=name, TTL="1h", Behavior=behavior, NodeChecks=[])
        assert keys.put(f"consul/{name}/{behavior}?acquire={session}", "held")
    ended = keys.session(TTL="1h", LockDelay="60s", NodeChecks=[])
    assert keys.put(f"consul/{name}/delayed?acquire={ended}")
    keys.destroy(ended)

    service = {"Service": "external", "ID": "a/b", "Port": 5432, "Tags": ["z", "a"]}
    node = {"Node": name, "Address": "10.0.1.1", "NodeMeta": {"rack": "7"}}
    check = {"CheckID": "disk", "Name": "Disk", "Status": "warning", "ServiceID": "a/b"}
    Api.of(agent).put("catalog/register", node | {"Service": service, "Check": check})

    with zookeeper_client(agent) as zookeeper:
        path = zookeeper.create("/queue/item-", b"", sequence=True, makepath=True)
        zookeeper.set(path, name.encode())
    with redis_client(agent, database=3) as redis:
        redis.hset("service:cache", f"{name}:80", json.dumps({"host": name, "port": 80, "extra": [1]}))
        redis.expire("service:cache", 3600)

    instance = {"app": "ORDERS", "instanceId": name, "hostName": name, "ipAddr": "10.0.2.1", "vipAddress": "shop"}
    instance |= {"dataCenterInfo": {"name": "MyOwn"}, "leaseInfo": {"durationInSecs": 3600}, "metadata": {"a/b": "c"}}
    call_eureka(agent, "POST", "apps/ORDERS", {"instance": instance})
    call_eureka(agent, "PUT", f"apps/ORDERS/{name}/status?value=OUT_OF_SERVICE")


def write_local_services(agent: Agent, cluster: Cluster) -> None:
    """Fills the agent's file. The probes call a node, whose port is the same whenever the fixture is opened."""
    consul = Api.of(agent)
    node = cluster["n1"].client_address
    probes = [{"HTTP": f"http://{node}/livez", "Header": {"X-Probe": ["1"]}}, {"TCP": node}, {"GRPC": node}]
    checks = [PASSING | {"Notes": "note", "OutputMaxSize": 99}, *(probe | {"Interval": "1s"} for probe in probes)]
    details = {"Tags": ["z", "a"], "Meta": {"team": "pay"}, "Weights": {"Passing": 3, "Warning": 2}}
    details |= {"TaggedAddresses": {"wan": {"Address": "10.1.0.7", "Port": 443}}, "EnableTagOverride": True}
    consul.register("billing", ID="billing/1", Address="10.0.0.7", Checks=checks, **details)
    consul.register("sidecar", Address="10.0.0.8", Check={"AliasService": "billing/1"})
    consul.put("agent/service/maintenance/sidecar?enable=true&reason=repair")
    consul.put("agent/check/register", PASSING | {"Name": "memory"})


def read_keys(cluster: Cluster) -> list[dict[str, Any]]:
    """Returns all stored keys, with hashes for their values."""
    entries = call_etcd(cluster, "Range", key=b"\0", range_end=b"\0").kvs
    return [MessageToDict(entry) | {"value": hashlib.sha256(entry.value).hexdigest()} for entry in entries]


def read_through_agent(agent: Agent) -> dict[str, Any]:
    """Returns what the agent's clients see once its checks pass, without the output of probes."""
    consul = Api.of(agent)
    # An agent whose services have expired no longer trusts the saved status of a TTL check.
    for check in ("service:billing/1:1", "memory"):
        consul.put(f"agent/check/pass/{check}")
    eventually(lambda: consul.ids("billing?passing"), ["billing/1"])
    eventually(lambda: consul.status("service:sidecar"), "passing")
    paths = ["kv/consul?recurse", "session/list", "health/service/external", "agent/services"]
    seen = {path: consul.get(path) for path in paths}
    seen["checks"] = {name: check | {"Output": ""} for name, check in consul.get("agent/checks").items()}
    with zookeeper_client(agent) as zookeeper:
        nodes = {name: zookeeper.get(f"/queue/{name}") for name in zookeeper.get_children("/queue")}
        seen["zookeeper"] = {name: [data.decode(), *stat] for name, (data, stat) in nodes.items()}
    for database in (0, 3):
        with redis_client(agent, database) as redis:
            seen[f"redis {database}"] = redis.hgetall("service:cache")
    seen["eureka"] = json.loads(call_eureka(agent, "GET", "apps/ORDERS"))
    return seen
