"""Upgrades a cluster of release 967fb615 node by node under load, and rolls one node back."""

import os
import re
from contextlib import ExitStack, closing

import pytest

from prove.checks import poll
from prove.client import list_all, new_instance, register, select_services
from prove.cluster import Cluster
from prove.workload import Workload
from stored_data import load_stubs
from write_data import release_binary

BINARY = os.environ["ROSTER_BIN"]
KEPT_ENTRIES = 100
TTL_S = 10


def snapshot_index(server):
    return max((int(path.name[:20]) for path in server.data_dir.glob("snapshots/*.snapshot")), default=0)


def purge_logs(servers, index):
    """Rewrites a large record, which grows the log but not the state, until `index` is purged on all `servers`."""
    filler = new_instance("filler", "a", metadata={"padding": "x" * 4000})

    def is_purged():
        register(servers[0].node, filler, permanent=True)
        return min(map(snapshot_index, servers)) > index + 2 * KEPT_ENTRIES

    poll("the logs are purged", is_purged, 120, 0)


def replace_binary(server, binary, workload):
    """Restarts a node once it needs a snapshot to catch up. Then lets it follow, and lead."""
    cluster = server.cluster
    assert server.terminate()[0] == 0
    last_index = cluster.leader().node.status().log_index
    purge_logs(cluster.others(server.name), last_index)
    cluster.binary = binary
    server.start()
    cluster.wait_ready()
    assert os.path.samefile(f"/proc/{server.pid}/exe", binary)
    workload.wait_for_writes(20)
    assert int(re.findall(r"snapshot installed.* index=(\d+)", server.output())[-1]) > last_index
    cluster.cli("cluster", "transfer", server.name)
    workload.wait_for_writes(20)
    workload.measure().assert_harmless()
    cluster.assert_same_state()


@pytest.mark.full
def test_rolling_upgrade_and_rollback_lose_nothing(tmp_path):
    old_binary = release_binary("967fb615")
    load_stubs(tmp_path)
    with closing(Cluster(old_binary, tmp_path)) as cluster, ExitStack() as cleanup:
        for server in cluster:
            server.flags.update(snapshot_after_bytes=4096, log_kept_entries=KEPT_ENTRIES)
        cluster.start().cli("cluster", "settings", "format-max=1")
        workload = Workload(cluster, TTL_S)
        cleanup.callback(workload.stop)
        workload.start().wait_for_writes(20)
        register(cluster["n1"].node, new_instance("unrenewed", "a"), ttl=TTL_S)

        for server in cluster:
            replace_binary(server, BINARY, workload)
        replace_binary(cluster.leader(), old_binary, workload)

        # This expiry shows that the workload's leases only survived because of their renewals.
        poll("a lease expires", lambda: not list_all(cluster["n1"].node, select_services("unrenewed"))[1], 60)
        workload.measure().assert_harmless()
