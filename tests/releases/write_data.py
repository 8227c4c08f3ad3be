"""Writes the fixtures of the last release to `data/`, with that release's binary.

    PYTHONPATH=tests python tests/releases/write_data.py three-nodes pinned import

Add fixtures for each release. Existing ones must keep opening, so never rewrite one to make a test pass. Those of
earlier releases come from earlier versions of this file.
"""

import argparse
import json
import shutil
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import fourth_format
import imported_keys
import second_format
import third_format
from last_release import RELEASE, release_binary
from programs.importing import EtcdClient
from prove.checks import poll
from prove.client import NodeClient, batch_register, expect_error, grant_lease, new_instance, register
from prove.cluster import Cluster, Server
from prove.runner import Harness
from prove.stubs import pb
from stored_data import DATA, fixture_cluster, load_stubs, registry_contents, released_cluster, stored_state

TTL_S = 3600.25
TIMEOUT_S = 60
KEPT_ENTRIES = 100
Expected = dict[str, Any]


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
    batch_register(node, [instance("shared", address="10.0.0.2"), instance("moved")], lease=shared)
    batch_register(node, [instance("permanent", address="10.0.0.3"), instance("fenced", incarnation=7)])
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


def take_snapshot(server: Server) -> None:
    """Writes until a snapshot allows purging all commands. The node takes no further snapshots."""
    cluster = server.cluster
    node = client(server)
    goal = node.status().log_index + KEPT_ENTRIES + 5
    server.terminate()
    server.start(snapshot_after_bytes=100, log_kept_entries=KEPT_ENTRIES)
    cluster.wait_ready([server.name])

    def is_covered() -> bool:
        node.leases.Renew(pb.RenewRequest(lease_ids=lease_ids(node)[:1]))
        # A node waits until its log has outgrown the last snapshot.
        if node.status().log_index > goal:
            second_format.write_large_value(cluster)
        return any(int(file.name[:20]) > goal for file in server.data_dir.glob("snapshots/*.snapshot"))

    poll("a snapshot covers all commands", is_covered, TIMEOUT_S, 0)
    server.terminate()
    server.start()
    cluster.wait_ready([server.name])


def client(server: Server) -> NodeClient:
    assert server.node is not None
    return server.node


def record_and_kill(cluster: Cluster) -> Expected:
    contents = registry_contents(client(cluster["n1"]))
    for server in cluster:
        server.kill()
    return {"contents": contents, "states": {server.name: stored_state(server, RELEASE) for server in cluster}}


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


def write_with_agent(harness: Harness, cluster: Cluster) -> Expected:
    """Writes the additions of formats 2 to 4, both before and after a snapshot. Keeps the agent's files."""
    expected: Expected = {}
    with second_format.agent_with_keys(harness, cluster) as agent:
        second_format.write_etcd(cluster, "first")
        second_format.write_through_agent(agent, "first")
        fourth_format.write(cluster, agent, "first")
        take_snapshot(cluster["n2"])
        write_commands(client(cluster["n2"]), "second")
        cluster.cli("kv", "put", "config/color", "green")
        expected["compacted"] = second_format.write_etcd(cluster, "second")
        second_format.write_through_agent(agent, "second")
        fourth_format.write(cluster, agent, "second")
        second_format.write_local_services(agent, cluster)
        expected["agent"] = second_format.read_through_agent(agent)
    shutil.copytree(agent.data_dir, cluster.root / "agent")

    def has_only_long_leases() -> bool:
        leases = client(cluster["n1"]).leases.ListLeases(pb.ListLeasesRequest()).leases
        return all(lease.ttl.seconds > TIMEOUT_S for lease in leases)

    poll("the agent's leases expire", has_only_long_leases, TIMEOUT_S, 0.5)
    return expected


def record_with_backup(cluster: Cluster) -> Expected:
    expected = {"keys": second_format.read_keys(cluster), "third_format": third_format.read(cluster)}
    backup = cluster.root / "roster.backup"
    backup.unlink(missing_ok=True)
    cluster.cli("snapshot", "save", backup)
    return expected | record_and_kill(cluster)


@contextmanager
def three_nodes(harness: Harness) -> Iterator[tuple[Cluster, Expected]]:
    """Three nodes with all kinds of data in both a snapshot and a log, a backup, and an agent's files."""
    with fixture_cluster(harness, 3) as cluster:
        write_commands(client(cluster.start().leader()), "first")
        expected = write_keys_tokens_and_drains(cluster) | write_with_agent(harness, cluster)
        expected["fourth_format"] = fourth_format.read(cluster)
        yield cluster, expected | record_with_backup(cluster)


@contextmanager
def pinned(harness: Harness) -> Iterator[tuple[Cluster, Expected]]:
    """The nodes of 0.3.0, to which the release has added a snapshot, a log and a backup in format 3."""
    with released_cluster(harness, "18740b0c/three-nodes") as (cluster, expected):
        cluster.start().cli("cluster", "settings", "format-max=3")
        fourth_format.write_failure_and_deployment(cluster, "first")
        take_snapshot(cluster["n3"])
        fourth_format.write_failure_and_deployment(cluster, "second")
        write_commands(client(cluster["n3"]), "third")
        yield cluster, expected | record_with_backup(cluster)


@contextmanager
def imported(harness: Harness) -> Iterator[tuple[Cluster, Expected]]:
    """A node with copies of etcd's keys, some of which a program has changed since, and the import's journal."""
    with fixture_cluster(harness, 1) as cluster:
        source = imported_keys.start_source(harness)
        job = imported_keys.new_import(harness, cluster.start())
        job.run()
        source.delete("k/deleted-early")
        job.run()
        roster = EtcdClient(cluster["n1"].client_address)
        roster.put("k/changed-in-roster", "moved")
        roster.delete("k/deleted-in-roster")
        roster.put("k/own", "moved")
        yield cluster, record_and_kill(cluster)


FIXTURES = {"three-nodes": three_nodes, "pinned": pinned, "import": imported}


def archive_member(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Omits the test's own files, RocksDB's diagnostic logs, and reserved space."""
    name = Path(member.name).name
    if name in ("logs", "reserve", "stopped.backup") or name.startswith("LOG"):
        return None
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def write_fixture(name: str, root: Path) -> None:
    load_stubs(root)
    with FIXTURES[name](Harness(release_binary(), root, seed=1)) as (cluster, expected):
        (cluster.root / "expected.json").write_text(json.dumps(expected, indent=1))
    path = DATA / RELEASE / f"{name}.tar.xz"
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
