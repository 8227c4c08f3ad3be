"""Writes what log format 3 added, and reads it back."""

from dataclasses import replace
from typing import Any

from google.protobuf.json_format import MessageToDict

from access.token_support import token_names
from agent_clients import TIMEOUT_S
from clients.agent import Agent
from history import api_support as history
from programs.consul_support import Api
from prove.checks import poll
from prove.client import NodeClient, instance_key, new_instance, register
from prove.cluster import Cluster
from prove.stubs import pb

# One round of writes goes before the snapshot, and one after it.
ROUNDS = ("first", "second")
# A token expires by the wall clock, so those of a fixture have the longest lifetime.
LIFETIME = "36500d"


def first_node(cluster: Cluster) -> NodeClient:
    node = cluster["n1"].node
    assert node is not None
    return node


def write_tokens(cluster: Cluster, agent: Agent, name: str) -> None:
    """Logs a lifetime, an expiry and two cutoffs, and lets the agent store a service that belongs to a token."""
    secret = cluster.create_token(f"{name}-owner", "--write", "owned", "--valid-for", LIFETIME)
    owner = replace(Api.of(agent), headers={"X-Consul-Token": secret})
    owner.register("owned", ID=name, Address="10.0.0.9")
    for token in (f"{name}-stolen", f"{name}-reused"):
        cluster.create_token(token, "--write", "web")
        cluster.cli("auth", "token", "revoke", token, "--deregister")
    cluster.create_token(f"{name}-reused", "--write", "web")
    cluster.create_token(f"{name}-expired", "--read", "web", "--valid-for", "1s")
    poll("the token expires", lambda: f"{name}-expired" not in token_names(cluster), TIMEOUT_S, 0.5)


def write_histories(cluster: Cluster, name: str) -> None:
    """Logs versions of a key, and removals, returns and dismissals of services."""
    node = first_node(cluster)
    history.set_versioned_keys(node, b"config/", b"flags/")
    cluster.cli("kv", "put", f"flags/{name}", "old")
    cluster.cli("kv", "delete", f"flags/{name}")
    cluster.cli("kv", "put", f"flags/{name}", "leased", "--ttl", "1h")

    history.lose(node, f"{name}-lost", f"{name}-dismissed", f"{name}-returned")
    history.dismiss(node, f"{name}-dismissed")
    register(node, new_instance(f"{name}-returned", "a"), permanent=True)
    request = pb.DeregisterRequest(key=instance_key(f"{name}-returned", "a"))
    node.registry.Deregister(request, metadata=(("roster-on-behalf-of", "team"),))


def write(cluster: Cluster, agent: Agent, name: str) -> None:
    write_tokens(cluster, agent, name)
    write_histories(cluster, name)


def read(cluster: Cluster) -> dict[str, Any]:
    """Returns what the cluster reports about the data of `write`."""
    node = first_node(cluster)
    tokens = [f"{name}-{kind}" for name in ROUNDS for kind in ("stolen", "reused")]
    services = [f"{name}-{kind}" for name in ROUNDS for kind in ("lost", "dismissed", "returned")]
    keys = ["config/color", *(f"flags/{name}" for name in ROUNDS)]
    settings = node.cluster.GetSettings(pb.GetSettingsRequest()).settings
    return {
        "tokens": to_dicts(node.auth.ListTokens(pb.ListTokensRequest()).tokens),
        "cutoffs": list(node.auth.GetTokenCutoffs(pb.GetTokenCutoffsRequest(names=tokens)).revisions),
        "events": {service: to_dicts(history.explain(node, service).events) for service in services},
        "lost": [it.service for it in history.list_lost(node).services if it.service in services],
        "versioned_keys": MessageToDict(settings.versioned_keys),
        "versions": {key: to_dicts(history.list_versions(node, key.encode()).versions) for key in keys},
    }


def to_dicts(messages: Any) -> list[dict[str, Any]]:
    return [MessageToDict(message) for message in messages]
