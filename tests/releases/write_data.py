"""Writes fixtures to `data/` with the real binaries of earlier releases, which `scripts/build-release` provides.

    PYTHONPATH=tests python tests/releases/write_data.py 9021821/log 967fb615/three-nodes

Add fixtures for each release. Existing ones must keep opening, so never rewrite one to make a test pass.
"""

import argparse
import json
import shutil
import subprocess
import tarfile
import tempfile
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import second_format
import third_format
from clients.agent import Agent
from prove.checks import poll, require
from prove.client import NodeClient, batch_register, expect_error, grant_lease, new_instance, register
from prove.cluster import Cluster, Server
from prove.runner import Harness
from prove.stubs import pb
from stored_data import DATA, agent_services, fixture_cluster, load_stubs, registry_contents, running_agent

BUILD_RELEASE = Path(__file__).parents[2] / "scripts" / "build-release"
TTL_S = 3600.25
TIMEOUT_S = 60
KEPT_ENTRIES = 100
Expected = dict[str, Any]


def release_binary(release: str) -> str:
    return subprocess.check_output([BUILD_RELEASE, release], text=True).strip()


def write_commands(node: NodeClient, namespace: str) -> None:
    """Logs each kind of command and lease, an expiry, and commands that are rejected or change nothing."""

    def instance(name: str, **fields: Any) -> Any:
        return new_instance("web", name, namespace, **fields)

    expiring = register(node, instance("expired", incarnation=5), ttl=1).instance
    ports = [pb.Port(name="dns", number=53, protocol="udp", address="::1"), pb.Port(number=65535)]
    labels = {"region": "eu", "zone": "eu-1", "version": "1.2", "tags": ["a", "ü"], "metadata": {"k": "v", "e": ""}}
    full = instance("full", ports=ports, weight=0, status=pb.Instance.DRAINING, incarnation=2**62, **labels)
    own = register(node, full, ttl=TTL_S, expected_revision=0).instance
    register(node, full, ttl=TTL_S)
    register(node, instance(""), permanent=True)
    shared = grant_lease(node, TTL_S).lease.lease_id
    chosen = grant_lease(node, TTL_S, 2**62 + shared).lease.lease_id
    register(node, instance("chosen"), lease=chosen)
    batch_register(node, [instance("shared"), instance("moved")], lease=shared)
    batch_register(node, [instance("permanent"), instance("fenced", incarnation=7)])
    register(node, instance("moved", incarnation=2), ttl=2 * TTL_S)
    node.registry.Deregister(pb.DeregisterRequest(key=instance("fenced").key, incarnation=7))
    node.registry.Deregister(pb.DeregisterRequest(key=instance("shared").key, lease_id=chosen))
    update = pb.UpdateRequest(key=own.key, status=pb.Instance.UP, weight=7, version="", incarnation=own.incarnation)
    update.MergeFrom(pb.UpdateRequest(add_tags=["b"], remove_tags=["a"], expected_mod_revision=own.mod_revision))
    update.MergeFrom(pb.UpdateRequest(set_metadata={"k": "", "n": "1"}, remove_metadata=["e"]))
    node.registry.Update(update)
    revoked = grant_lease(node, TTL_S).lease.lease_id
    register(node, instance("revoked", incarnation=3), lease=revoked)
    node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=revoked))
    node.leases.Renew(pb.RenewRequest(lease_ids=[own.lease_id, shared, chosen, revoked]))

    expect_error(lambda: register(node, instance("late"), lease=revoked), "NOT_FOUND", "LEASE_NOT_FOUND")
    expect_error(lambda: register(node, instance("fenced", incarnation=7)), "FAILED_PRECONDITION", "FENCED")
    expect_error(lambda: register(node, instance("shared"), expected_revision=0), "ABORTED", "REVISION_MISMATCH")
    expect_error(lambda: grant_lease(node, 5, chosen), "ALREADY_EXISTS", "LEASE_EXISTS")
    too_many_tags = pb.UpdateRequest(key=own.key, add_tags=[f"t{number}" for number in range(64)])
    expect_error(lambda: node.registry.Update(too_many_tags), "INVALID_ARGUMENT", "INVALID_FIELD")
    poll("the lease expires", lambda: expiring.lease_id not in lease_ids(node), TIMEOUT_S)


def lease_ids(node: NodeClient) -> list[int]:
    return [lease.lease_id for lease in node.leases.ListLeases(pb.ListLeasesRequest()).leases]


def take_snapshot(server: Server, grow_log: Callable[[Cluster], None] | None = None, **flags: int) -> None:
    """Renews leases until a snapshot allows purging all commands. The node takes no further snapshots.

    A large state needs `grow_log`, because a node waits until its log has outgrown the last snapshot.
    """
    cluster = server.cluster
    node = client(server)
    goal = node.status().log_index + KEPT_ENTRIES + 5
    server.terminate()
    server.start(snapshot_after_bytes=100, **flags)
    cluster.wait_ready([server.name])

    def is_covered() -> bool:
        node.leases.Renew(pb.RenewRequest(lease_ids=lease_ids(node)[:1]))
        if grow_log and node.status().log_index > goal:
            grow_log(cluster)
        return any(int(file.name[:20]) > goal for file in server.data_dir.glob("snapshots/*.snapshot"))

    poll("a snapshot covers all commands", is_covered, TIMEOUT_S, 0)
    server.terminate()
    server.start()
    cluster.wait_ready([server.name])


def client(server: Server) -> NodeClient:
    assert server.node is not None
    return server.node


def record_and_stop(servers: list[Server], stop: Callable[[Server], object] = Server.kill) -> Expected:
    expected: Expected = {"contents": registry_contents(client(servers[0])), "states": {}}
    # An idle leader logs the time at intervals. Stop right after such an entry, so that it is the last one.
    index = max(client(server).status().log_index for server in servers) + 2
    request = pb.GetStateHashRequest(at_index=index)
    calls = {server.name: client(server).cluster.GetStateHash.future(request, TIMEOUT_S) for server in servers}
    for name, call in calls.items():
        expected["states"][name] = {"index": index, "hash": call.result().hash.hex()}
    for server in servers:
        stop(server)
    return expected


def write_log(cluster: Cluster) -> Expected:
    """A node without a snapshot, after SIGTERM."""
    return record_and_stop([cluster["n1"]], Server.terminate)


def write_snapshot(cluster: Cluster) -> Expected:
    """A node whose log has only renewals, so that only the snapshot shows which release wrote it."""
    take_snapshot(cluster["n1"], log_kept_records=KEPT_ENTRIES)
    return record_and_stop([cluster["n1"]])


def write_snapshot_and_log(cluster: Cluster) -> Expected:
    """A node with commands before and after its snapshot."""
    take_snapshot(cluster["n1"])
    write_commands(client(cluster["n1"]), "second")
    return record_and_stop([cluster["n1"]])


def write_diverged_nodes(cluster: Cluster) -> Expected:
    """A former leader with an uncommitted write, and two nodes with later writes. One of those has a snapshot."""
    behind = cluster.leader()
    with_log, with_snapshot = others = cluster.others(behind.name)
    for server in others:
        server.pause()
    write = pb.RegisterRequest(instance=new_instance("web", "uncommitted"), permanent=True)
    client(behind).registry.Register.future(write).exception()
    for server in (behind, *others):
        server.kill()
    is_logged = any(b"uncommitted" in file.read_bytes() for file in behind.data_dir.glob("log/*.log"))
    require(is_logged, "the leader stepped down before it logged the write")
    for server in others:
        server.start()
    cluster.wait_ready([with_log.name, with_snapshot.name])
    write_commands(with_log.node, "second")
    take_snapshot(with_snapshot, log_kept_records=KEPT_ENTRIES)
    write_commands(with_snapshot.node, "third")
    roles = {"behind": behind.name, "with_log": with_log.name, "with_snapshot": with_snapshot.name}
    return record_and_stop(others) | roles


def write_received_snapshot(cluster: Cluster) -> Expected:
    """Three nodes, one of which has caught up with the leader's snapshot."""
    cluster["n3"].terminate()
    cluster.wait_ready(["n1", "n2"])
    # Entries are purged in batches, so one snapshot may leave those that n3 needs.
    for server in 2 * cluster.others("n3"):
        take_snapshot(server, log_kept_records=KEPT_ENTRIES)
    cluster.heal()
    require(any(cluster["n3"].data_dir.glob("snapshots/*-from-*")), "n3 caught up without a snapshot")
    write_commands(client(cluster["n1"]), "second")
    return record_and_stop(list(cluster.servers.values()))


def write_inherited_snapshot(cluster: Cluster) -> Expected:
    """A node of 9021821 that 967fb615 could open without a migration, and in which it has applied a retry twice."""
    server = cluster["n1"]
    take_snapshot(server, log_kept_records=KEPT_ENTRIES)
    server.terminate()
    cluster.binary = release_binary("967fb615")
    cluster.start()
    for _ in range(2):
        client(server).leases.GrantLease(pb.GrantLeaseRequest(ttl={"seconds": 3600}, request_id="retried"))
    return record_and_stop([server])


def write_keys_tokens_and_drains(cluster: Cluster) -> Expected:
    """Returns the secrets of the tokens."""
    cluster.create_admin_token()
    cluster.cli("auth", "anonymous", "none")
    secrets = {
        "admin_token": cluster.token,
        "web_token": cluster.create_token("web", "--read", "first/*", "--write", "first/web"),
        "revoked_token": cluster.create_token("revoked", "--admin"),
    }
    cluster.cli("auth", "token", "revoke", "revoked")
    cluster.cli("cluster", "settings", "leases=5000", "first:instances=100", "first:expiry-guard=30%")
    cluster.cli("kv", "put", "config/color", "blue")
    cluster.cli("kv", "put", "config/leased", "on", "--ttl", "1h")
    cluster.cli("drain", "web/shared", "--namespace", "first")
    cluster.cli("drain", "web/permanent", "--namespace", "first")
    cluster.cli("deregister", "web/permanent", "--namespace", "first")
    grant_lease(client(cluster["n1"]).with_token(secrets["web_token"]), TTL_S)
    return secrets


def write_all_features(cluster: Cluster) -> Expected:
    """Three nodes with keys, tokens, drains and settings in both a snapshot and a log, a backup, and an agent."""
    secrets = write_keys_tokens_and_drains(cluster)
    agent = write_agent(cluster)
    take_snapshot(cluster["n2"], log_kept_entries=KEPT_ENTRIES)
    write_commands(client(cluster["n2"]), "second")
    cluster.cli("kv", "put", "config/color", "green")
    cluster.cli("snapshot", "save", cluster.root / "roster.backup")
    return record_and_stop(list(cluster.servers.values())) | secrets | {"agent": agent}


def write_agent(cluster: Cluster) -> Expected:
    """Registers a service with an agent, and lets it expire, so that only the agent's file can bring it back."""
    node = client(cluster["n1"])
    leases = lease_ids(node)
    service = {"Name": "billing", "Address": "10.0.0.7", "Port": 8080, "Tags": ["blue"], "Meta": {"team": "pay"}}
    body = json.dumps(service | {"Check": {"TTL": "1h", "Status": "passing"}}).encode()
    with running_agent(cluster) as url:
        request = urllib.request.Request(f"{url}/agent/service/register", body, method="PUT")
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_S).close()
        services = agent_services(url)
    poll("the agent's lease expires", lambda: lease_ids(node) == leases, TIMEOUT_S, 0.5)
    return services


def write_with_agent(cluster: Cluster, write_more: Callable[[Cluster, Agent, str], None] | None = None) -> Expected:
    """Writes the additions of format 2, and calls `write_more`, both before and after a snapshot. Saves a backup."""
    expected = write_keys_tokens_and_drains(cluster)
    with second_format.agent_with_keys(Harness(cluster.binary, cluster.root.parent, seed=1), cluster) as agent:
        second_format.write_etcd(cluster, "first")
        second_format.write_through_agent(agent, "first")
        if write_more:
            write_more(cluster, agent, "first")
        take_snapshot(cluster["n2"], second_format.write_large_value, log_kept_entries=KEPT_ENTRIES)
        write_commands(client(cluster["n2"]), "second")
        cluster.cli("kv", "put", "config/color", "green")
        expected["compacted"] = second_format.write_etcd(cluster, "second")
        second_format.write_through_agent(agent, "second")
        if write_more:
            write_more(cluster, agent, "second")
        second_format.write_local_services(agent, cluster)
        expected["agent"] = second_format.read_through_agent(agent)
    shutil.copytree(agent.data_dir, cluster.root / "agent")

    def has_only_long_leases() -> bool:
        leases = client(cluster["n1"]).leases.ListLeases(pb.ListLeasesRequest()).leases
        return all(lease.ttl.seconds > TIMEOUT_S for lease in leases)

    poll("the agent's leases expire", has_only_long_leases, TIMEOUT_S, 0.5)
    expected["keys"] = second_format.read_keys(cluster)
    cluster.cli("snapshot", "save", cluster.root / "roster.backup")
    return expected


def write_second_format(cluster: Cluster) -> Expected:
    """Like `write_all_features`, with the additions of format 2."""
    return write_with_agent(cluster) | record_and_stop(list(cluster.servers.values()))


def write_third_format(cluster: Cluster) -> Expected:
    """Like `write_second_format`, with the additions of format 3."""
    expected = write_with_agent(cluster, third_format.write)
    expected["third_format"] = third_format.read(cluster)
    return expected | record_and_stop(list(cluster.servers.values()))


# For each fixture: the release that creates the cluster, the number of nodes, and the steps after the first commands.
FIXTURES = {
    "9021821/log": ("9021821", 1, write_log),
    "9021821/snapshot": ("9021821", 1, write_snapshot),
    "9021821/snapshot-and-log": ("9021821", 1, write_snapshot_and_log),
    "9021821/three-nodes": ("9021821", 3, write_diverged_nodes),
    "9021821/received-snapshot": ("9021821", 3, write_received_snapshot),
    "967fb615/inherited-snapshot": ("9021821", 1, write_inherited_snapshot),
    "967fb615/three-nodes": ("967fb615", 3, write_all_features),
    "21ca797e/three-nodes": ("21ca797e", 3, write_second_format),
    "18740b0c/three-nodes": ("18740b0c", 3, write_third_format),
}


def archive_member(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Omits the test's own files, RocksDB's diagnostic logs, and reserved space."""
    name = Path(member.name).name
    if name in ("logs", "reserve") or name.startswith("LOG"):
        return None
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def write_fixture(name: str, root: Path) -> None:
    release, size, write = FIXTURES[name]
    load_stubs(root)
    with fixture_cluster(Harness(release_binary(release), root, seed=1), size) as cluster:
        write_commands(client(cluster.start().leader()), "first")
        (cluster.root / "expected.json").write_text(json.dumps(write(cluster), indent=1))
    path = DATA / f"{name}.tar.xz"
    path.parent.mkdir(exist_ok=True)
    with tarfile.open(path, "w:xz") as archive:
        for child in sorted(cluster.root.iterdir()):
            archive.add(child, child.name, filter=archive_member)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("fixtures", nargs="+", choices=FIXTURES)
    for name in parser.parse_args().fixtures:
        with tempfile.TemporaryDirectory() as root:
            write_fixture(name, Path(root))


if __name__ == "__main__":
    main()
