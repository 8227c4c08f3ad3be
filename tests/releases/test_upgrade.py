"""Upgrades a cluster of an earlier release node by node under load, and rolls one node back."""

import os
import re
from contextlib import ExitStack

import pytest

from prove.checks import poll
from prove.client import list_all, new_instance, register, select_services
from prove.logs import NO_QUORUM_LOGS
from prove.stubs import pb
from prove.workload import Workload
from stored_data import UPGRADE_LOGS
from write_data import release_binary

KEPT_ENTRIES = 100
TTL_S = 10

pytestmark = [pytest.mark.expected_logs(UPGRADE_LOGS), pytest.mark.expected_logs(NO_QUORUM_LOGS)]


def snapshot_index(server):
    return max((int(path.name[:20]) for path in server.data_dir.glob("snapshots/*.snapshot")), default=0)


def purge_logs(servers, index):
    """Rewrites a large record, which grows the log but not the state, until `index` is purged on all `servers`."""
    filler = new_instance("filler", "a", metadata={"padding": "x" * 4000})
    if servers[0].node.cluster.GetSettings(pb.GetSettingsRequest()).format >= 2:
        filler.annotations["test"] = "needs format 2"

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
@pytest.mark.parametrize(("release", "log_format"), [("967fb615", 1), ("21ca797e", 2)])
def test_rolling_upgrade_and_rollback_lose_nothing(harness, release, log_format):
    cluster = harness.new_cluster("upgraded")
    cluster.binary = old_binary = release_binary(release)
    with ExitStack() as cleanup:
        for server in cluster:
            server.flags.update(snapshot_after_bytes=4096, log_kept_entries=KEPT_ENTRIES)
        cluster.start().cli("cluster", "settings", f"format-max={log_format}")
        assert cluster.leader().node.cluster.GetSettings(pb.GetSettingsRequest()).format == log_format
        workload = Workload(cluster, TTL_S)
        cleanup.callback(workload.stop)
        workload.start().wait_for_writes(20)
        register(cluster["n1"].node, new_instance("unrenewed", "a"), ttl=TTL_S)

        for server in cluster:
            replace_binary(server, harness.binary, workload)
        replace_binary(cluster.leader(), old_binary, workload)

        # This expiry shows that the workload's leases only survived because of their renewals.
        poll("a lease expires", lambda: not list_all(cluster["n1"].node, select_services("unrenewed"))[1], 60)
        workload.measure().assert_harmless()
