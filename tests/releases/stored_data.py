"""Opens the fixtures in `data/`, which `write_data.py` creates with the binaries of earlier releases.

A fixture is an archive of data directories. Its `expected.json` holds what the release itself reported about them.
"""

import fnmatch
import hashlib
import json
import socket
import tarfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from google.protobuf.json_format import MessageToDict

from prove.checks import http_get, poll, require
from prove.client import NodeClient, list_all
from prove.cluster import START_TIMEOUT_S, Cluster, Process, Server, child_env, free_port, run_cli
from prove.runner import Harness
from prove.stubs import generate_stubs, pb

DATA = Path(__file__).parent / "data"
PROTO = Path(__file__).parents[2] / "proto"
# A node calls the addresses in its log, so the fixtures have fixed ports. `free_port` never returns these.
FIRST_CLIENT_PORT = 14_401
FIRST_PEER_PORT = 14_501
PORT_LOCK_TIMEOUT_S = 900
SNAPSHOT_FOOTER_BYTES = 24
# `StateItem.max_remembered_requests = 250000`, the only part of the state that release 9021821 doesn't have.
DEDUP_LIMIT_FIELD = bytes.fromhex("5090a10f")
# The format to which older data is raised at once. The newest one follows a minute later.
FORMAT = 4
# Less than the minute for which a leader waits before it raises a format in which it can write.
RAISE_TIMEOUT_S = 30
UPGRADE_LOGS = {
    "alarm raised kind=UPGRADE_INCOMPLETE": "the cluster has an old node or an old log format",
    "log format upgrade is waiting for an unreachable member": "the cluster has an old log format",
}


def try_lock_ports(lock: socket.socket) -> bool:
    try:
        lock.bind("\0roster-test-fixture-ports")
    except OSError:
        return False
    return True


def load_stubs(directory: Path) -> None:
    if not pb.files:
        generate_stubs(PROTO, directory / "stubs")


@contextmanager
def fixture_cluster(harness: Harness, size: int) -> Iterator[Cluster]:
    """Yields a stopped cluster with the fixtures' ports, once no other test uses them.

    Stops all processes of the harness before it gives up the ports, so that no agent calls another test's nodes.
    """
    with socket.socket(socket.AF_UNIX) as lock, closing(harness):
        poll("other tests release the fixtures' ports", lambda: try_lock_ports(lock), PORT_LOCK_TIMEOUT_S)
        cluster = harness.new_cluster("fixture", size=size)
        for number, server in enumerate(cluster.servers.values()):
            server.client_port = FIRST_CLIENT_PORT + number
            server.peer_port = server.advertised_port = FIRST_PEER_PORT + number
        cluster.initial_cluster = ",".join(f"{name}={it.peer_address}" for name, it in cluster.servers.items())
        yield cluster


@contextmanager
def released_cluster(harness: Harness, name: str) -> Iterator[tuple[Cluster, dict[str, Any]]]:
    """Unpacks a fixture. Yields its stopped cluster, and the contents of `expected.json`."""
    with (
        tarfile.open(DATA / f"{name}.tar.xz") as archive,
        fixture_cluster(harness, len(fnmatch.filter(archive.getnames(), "n?"))) as cluster,
    ):
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)
        archive.extractall(cluster.root)
        expected = json.loads((cluster.root / "expected.json").read_text())
        cluster.token = expected.get("admin_token")
        yield cluster, expected


@contextmanager
def running_agent(cluster: Cluster, *more_flags: str) -> Iterator[str]:
    """Runs an agent with the data directory `agent`, and yields the URL of its Consul API."""
    address = f"127.0.0.1:{free_port()}"
    flags = ["--name", "host", "--consul", address, "--data-dir", cluster.root / "agent"]
    agent = Process(cluster.root / "logs" / "agent.log")
    env = child_env(ROSTER_ENDPOINTS=cluster.endpoints, ROSTER_TOKEN=cluster.token)
    agent.spawn([cluster.binary, "agent", *flags, *more_flags], env)
    try:
        poll("the agent is ready", lambda: " ready" in agent.output(), START_TIMEOUT_S)
        yield f"http://{address}/v1"
    finally:
        agent.kill()


def agent_services(url: str) -> dict[str, Any]:
    with http_get(f"{url}/agent/services") as services, http_get(f"{url}/agent/checks") as checks:
        return {"services": json.load(services), "checks": sorted(json.load(checks))}


def registry_contents(node: NodeClient) -> dict[str, Any]:
    """Returns what a node serves, without the fields that change as time passes."""
    revision, records = list_all(node)
    response = node.leases.ListLeases(pb.ListLeasesRequest())
    for lease in response.leases:
        lease.ClearField("remaining")
        # Earlier releases didn't count them. Other checks compare the keys themselves.
        lease.ClearField("keys")
    return {
        "cluster_id": response.header.cluster_id,
        "revision": revision,
        "instances": [MessageToDict(record) for record in records.values()],
        "leases": [MessageToDict(lease) for lease in response.leases],
    }


def stored_state(server: Server, release: str) -> dict[str, Any]:
    """Backs up a stopped node. Returns its last log index, and the hash of its state as `release` computes it.

    The hash covers everything, including the deadlines of leases and fences, and the next lease id.
    """
    backup = server.cluster.root / "stopped.backup"
    arguments = ["snapshot", "save", backup, "--data-dir", server.data_dir, "-o", "json"]
    result = run_cli(server.cluster.binary, server.client_address, *arguments)
    require(result.returncode == 0, result.stderr)
    file = backup.read_bytes()
    items = file[4 + int.from_bytes(file[:4], "little") : -SNAPSHOT_FOOTER_BYTES]
    if release == "9021821":
        items = without_dedup_limit(items)
    return {"index": int(json.loads(result.stdout)["lastIndex"]), "hash": hashlib.sha256(items).hexdigest()}


def without_dedup_limit(items: bytes) -> bytes:
    """Edits the first item, which starts with one byte each for its length, its tag and the length of `StateItem`."""
    end = 1 + items[0]
    require(items[:end].endswith(DEDUP_LIMIT_FIELD), "the deduplication table doesn't have its default limit")
    state = items[3:end].removesuffix(DEDUP_LIMIT_FIELD)
    return bytes([len(state) + 2, items[1], len(state)]) + state + items[end:]


def data_files(data_dir: Path) -> dict[Path, bytes]:
    """Returns the contents of all files but the lock, which holds a process id."""
    return {path: path.read_bytes() for path in data_dir.rglob("*") if path.is_file() and path.name != "lock"}


def active_format(node):
    return node.cluster.GetSettings(pb.GetSettingsRequest()).format


def wait_for_raise(cluster):
    poll(f"format {FORMAT}", lambda: all(active_format(node) >= FORMAT for node in cluster.nodes), RAISE_TIMEOUT_S)
    return cluster


def raised_contents(expected):
    """Raising the format takes one revision. A fixture in format 4 isn't raised at once."""
    contents = expected["contents"]
    return contents if "fourth_format" in expected else contents | {"revision": contents["revision"] + 1}
