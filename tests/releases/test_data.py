"""Opens the data that earlier releases wrote."""

import os
import shutil

import pytest

from prove.checks import poll
from prove.client import expect_error, list_all, new_instance, register, select_services
from prove.stubs import pb
from stored_data import DATA, agent_services, data_files, open_fixture, registry_contents, running_agent, stored_state

BINARY = os.environ["ROSTER_BIN"]
FIXTURES = sorted(str(path.relative_to(DATA)).removesuffix(".tar.xz") for path in DATA.glob("*/*.tar.xz"))


def assert_fences_and_leases_work(node, contents):
    for name, incarnation in [("fenced", 7), ("expired", 4), ("revoked", 2)]:
        stale = new_instance("web", name, "first", incarnation=incarnation)
        expect_error(lambda stale=stale: register(node, stale), "FAILED_PRECONDITION", "FENCED")
    renewal = pb.RenewRequest(lease_ids=[int(lease["leaseId"]) for lease in contents["leases"]])
    assert {result.outcome for result in node.leases.Renew(renewal).results} == {pb.RenewResult.RENEWED}


def assert_keys_tokens_and_drains_work(cluster, expected):
    node = cluster["n1"].node
    assert cluster.cli("kv", "get", "config/color") == "green"
    assert cluster.cli("kv", "get", "config/leased") == "on"
    assert node.cluster.GetSettings(pb.GetSettingsRequest()).settings.max_leases == 5000
    web = node.with_token(expected["web_token"])
    drained = register(web, new_instance("web", "permanent", "first"), permanent=True).instance
    assert drained.status == pb.Instance.DRAINING
    expect_error(lambda: register(web, new_instance("db", "a", "first")), "PERMISSION_DENIED", "NOT_ALLOWED")
    for token in (None, expected["revoked_token"]):
        expect_error(lambda token=token: list_all(node.with_token(token)), "UNAUTHENTICATED", "TOKEN_INVALID")


@pytest.mark.parametrize("name", FIXTURES)
def test_offline_backup_has_the_exact_state(name, tmp_path):
    with open_fixture(BINARY, name, tmp_path) as (cluster, expected):
        for node, state in expected["states"].items():
            before = data_files(cluster[node].data_dir)
            assert stored_state(cluster[node], name.split("/")[0]) == state
            assert data_files(cluster[node].data_dir) == before


@pytest.mark.parametrize("name", ["log", "snapshot", "snapshot-and-log"])
def test_node_of_9021821_is_migrated_once(name, tmp_path):
    with open_fixture(BINARY, f"9021821/{name}", tmp_path) as (cluster, expected):
        server = cluster.start()["n1"]
        assert registry_contents(server.node) == expected["contents"]
        assert_fences_and_leases_work(server.node, expected["contents"])
        grant = pb.GrantLeaseRequest(ttl={"seconds": 3600}, request_id="retried")
        lease = server.node.leases.GrantLease(grant).lease
        contents = registry_contents(server.node)
        assert contents["revision"] == expected["contents"]["revision"] + 1

        server.kill()
        cluster.start()
        assert server.node.leases.GrantLease(grant).lease == lease
        assert registry_contents(server.node) == contents
        assert server.output().count("data directory migrated") == 1


@pytest.mark.parametrize("leader", ["with_log", "with_snapshot"])
def test_diverged_nodes_of_9021821_reach_the_same_state(leader, tmp_path):
    with open_fixture(BINARY, "9021821/three-nodes", tmp_path) as (cluster, expected):
        assert "uncommitted" in cluster.cli("snapshot", "inspect", cluster[expected["behind"]].data_dir, "--list")
        majority = [expected["behind"], expected[leader]]
        for name in majority:
            cluster[name].start()
        cluster.wait_ready(majority)
        cluster.heal()
        for node in cluster.nodes:
            assert registry_contents(node) == expected["contents"]
        assert_fences_and_leases_work(cluster.leader().node, expected["contents"])
        cluster.assert_same_state()


def test_cluster_and_agent_of_967fb615_open_without_migration(tmp_path):
    with open_fixture(BINARY, "967fb615/three-nodes", tmp_path) as (cluster, expected):
        for server in cluster.start():
            assert registry_contents(server.node) == expected["contents"]
            assert "migrating" not in server.output()
        node = cluster.leader().node
        assert_fences_and_leases_work(node, expected["contents"])
        assert_keys_tokens_and_drains_work(cluster, expected)
        with running_agent(cluster) as url:
            records = poll("the agent registers", lambda: list_all(node, select_services("billing"))[1], 30)
            assert records["default", "billing", "billing:host"].address == "10.0.0.7"
            assert agent_services(url) == expected["agent"]
        cluster.assert_same_state()


def test_backup_of_967fb615_is_restored(tmp_path):
    with open_fixture(BINARY, "967fb615/three-nodes", tmp_path) as (cluster, expected):
        for server in cluster:
            shutil.rmtree(server.data_dir)
        cluster["n1"].flags["restore"] = tmp_path / "roster.backup"
        node = cluster.start().leader().node
        contents = registry_contents(node)
        assert contents["instances"] == expected["contents"]["instances"]
        assert contents["leases"] == expected["contents"]["leases"]
        assert_fences_and_leases_work(node, contents)
        assert_keys_tokens_and_drains_work(cluster, expected)
