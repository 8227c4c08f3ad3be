"""Writes what log format 4 added, and reads it back."""

from typing import Any

import second_format
import third_format
from clients.agent import Agent
from history import api_support as history
from programs.consul_kv.client import Client as ConsulKeys
from prove.client import instance_key, new_instance, register
from prove.cluster import Cluster
from prove.stubs import pb
from third_format import ROUNDS, first_node, to_dicts

FAILURE = "exit status 1"


def write_failure_and_deployment(cluster: Cluster, name: str) -> None:
    """Logs writes that are also valid in format 3, but are applied differently there."""
    node = first_node(cluster)
    register(node, new_instance(f"{name}-failed", "a"), permanent=True)
    node.registry.Deregister(pb.DeregisterRequest(key=instance_key(f"{name}-failed", "a"), failure=FAILURE))
    for version in ("1", "2"):
        register(node, new_instance(f"{name}-deployed", version, version=version), permanent=True)
    key = instance_key(f"{name}-deployed", "1")
    node.registry.Drain(pb.DrainRequest(key=key))
    node.registry.Undrain(pb.UndrainRequest(key=key))
    for _ in range(2):
        cluster.cli("kv", "put", f"config/{name}/unchanged", "same")


def write(cluster: Cluster, agent: Agent, name: str) -> None:
    third_format.write(cluster, agent, name)
    write_failure_and_deployment(cluster, name)
    cluster.create_token(f"{name}-backups", "--backups")
    assert ConsulKeys(agent.address("consul")).put(f"config/{name}/flagged?flags=7", "value")
    puts = [{"request_put": {"key": f"config/{name}/steps".encode(), "value": value}} for value in (b"1", b"2")]
    second_format.call_etcd(cluster, "Txn", success=[puts[0], {"next_revision": {}}, puts[1]])


def assert_kept(cluster: Cluster, expected: dict[str, Any]) -> None:
    """Compares `read` with its result in 0.4.0, which had no endpoints, another order, and a kind for deployments."""
    actual = read(cluster)
    rows = [{name: value for name, value in row.items() if name != "endpoints"} for row in actual["timeline"]]
    old_rows = [row | {"kind": row["kind"].replace("DEPLOYED", "DEREGISTERED")} for row in expected["timeline"]]
    assert sorted(rows, key=repr) == sorted(old_rows, key=repr)
    assert actual | {"timeline": None} == expected | {"timeline": None}


def read(cluster: Cluster) -> dict[str, Any]:
    """Returns what the cluster reports about the data of `write`. `third_format.read` has the tokens."""
    node = first_node(cluster)
    keys = [f"config/{name}/{kind}" for name in ROUNDS for kind in ("unchanged", "flagged", "steps")]
    return {
        "timeline": to_dicts(history.timeline(node)),
        "failures": {name: to_dicts(history.explain(node, f"{name}-failed").events) for name in ROUNDS},
        "versions": {key: to_dicts(history.list_versions(node, key.encode()).versions) for key in keys},
    }
