"""Upgrades a cluster of an earlier release node by node under load, rolls one node back, and finishes the upgrade."""

import os
import re
from contextlib import ExitStack
from functools import partial

import grpc
import pytest

from history import api_support as history
from prove.checks import poll
from prove.client import expect_error, instance_key, list_all, new_instance, register, select_services
from prove.cluster import run_cli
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


def put_config(harness, server, token, name, value):
    result = run_cli(harness.binary, server.client_address, "kv", "put", f"config/{name}", value, token=token)
    assert result.returncode == 0, result.stderr


def write_with_token(harness, cluster, token):
    """Sends each node the writes that have an author in format 3."""
    for server in cluster:
        node = server.node.with_token(token)
        put_config(harness, server, token, "mixed", server.name)
        register(node, new_instance("authored", "a"), permanent=True)
        # Before format 4, a failure is a plain deregistration, and a drain has no author.
        node.registry.Drain(pb.DrainRequest(key=instance_key("authored", "a")))
        node.registry.Undrain(pb.UndrainRequest(key=instance_key("authored", "a")))
        request = pb.DeregisterRequest(key=instance_key("authored", "a"), failure="exit status 1")
        deregister = partial(node.registry.Deregister, request, metadata=(("roster-on-behalf-of", "team"),))
        try:
            deregister()
        except grpc.RpcError as refusal:
            # A node of an earlier release refuses the field, and the libraries then omit it.
            assert not os.path.samefile(f"/proc/{server.pid}/exe", harness.binary)
            assert "does not support field 6" in refusal.details()
            request.ClearField("failure")
            deregister()
        assert not list_all(node, select_services("authored"))[1]
    cluster.assert_same_state()


def assert_history_is_inactive(node):
    for call in (
        lambda: history.explain(node, "authored"),
        lambda: history.list_lost(node),
        lambda: history.list_versions(node, b"config/old"),
        lambda: history.dismiss(node, "authored"),
    ):
        expect_error(call, "FAILED_PRECONDITION", "FORMAT_NOT_ACTIVE")


def assert_switch_starts_history(harness, cluster, token):
    def has_switched():
        return all(node.cluster.GetSettings(pb.GetSettingsRequest()).format == 3 for node in cluster.nodes)

    cluster.cli("cluster", "settings", "format-max=3")
    poll("format 3", has_switched, 180, 1)
    put_config(harness, cluster.follower(), token, "old", "after")
    write_with_token(harness, cluster, token)
    for node in cluster.nodes:
        assert history.versions(node, b"config/old") == [(b"before", ""), (b"after", "deploy")]
        assert history.story(node, "authored") == 3 * [("DEREGISTERED", "team via deploy")]
        assert not history.story(node, "unrenewed")


def assert_switch_starts_timeline(harness, cluster, token):
    def has_switched():
        return all(node.cluster.GetSettings(pb.GetSettingsRequest()).format == 4 for node in cluster.nodes)

    expect_error(lambda: history.timeline(cluster["n1"].node), "FAILED_PRECONDITION", "FORMAT_NOT_ACTIVE")
    cluster.cli("cluster", "settings", "format-max=auto")
    poll("format 4", has_switched, 180, 1)
    write_with_token(harness, cluster, token)
    for node in cluster.nodes:
        assert history.failure_of(node, "authored") == "exit status 1"
        assert history.versions(node, b"config/old") == [(b"before", "deploy")]
        assert ("DRAINED", "authored", "deploy") in history.changes(node)
        assert node.history.ListTimeline(pb.ListTimelineRequest()).HasField("complete_since")


def assert_history_is_complete(cluster, removals):
    for node in cluster.nodes:
        assert history.versions(node, b"config/old") == [(b"before", "deploy")]
        assert history.story(node, "authored") == removals * [("DEREGISTERED", "team via deploy")]
        assert history.story(node, "unrenewed") == [("EXPIRED", "")]


@pytest.mark.full
@pytest.mark.parametrize(("release", "log_format"), [("967fb615", 1), ("21ca797e", 2), ("18740b0c", 3)])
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
        token = cluster.create_token("deploy", "--write", "authored", "--write-keys", "config/*")
        put_config(harness, cluster["n1"], token, "old", "before")

        for server in cluster:
            replace_binary(server, harness.binary, workload)
            write_with_token(harness, cluster, token)
            if log_format < 3:
                assert_history_is_inactive(server.node)
        rolled_back = cluster.leader()
        replace_binary(rolled_back, old_binary, workload)
        write_with_token(harness, cluster, token)

        # This expiry shows that the workload's leases only survived because of their renewals.
        poll("a lease expires", lambda: not list_all(cluster["n1"].node, select_services("unrenewed"))[1], 60)
        workload.measure().assert_harmless()

        replace_binary(rolled_back, harness.binary, workload)
        if log_format < 3:
            assert_switch_starts_history(harness, cluster, token)
        else:
            # Each node removed the instance after each of the three upgrades, and after the rollback.
            assert_history_is_complete(cluster, removals=3 * 4)
            assert_switch_starts_timeline(harness, cluster, token)
        workload.measure().assert_harmless()
