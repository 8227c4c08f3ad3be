"""Opens the data that earlier releases wrote."""

import shutil
from functools import partial

import pytest
from kazoo.exceptions import BadArgumentsError

import fourth_format
import imported_keys
import second_format
import third_format
from agent_clients import zookeeper_client
from clients.mounted import OUTAGE_LOGS
from history import api_support as history
from programs.consul_kv.client import Client as ConsulKeys
from programs.consul_support import Api, eventually
from programs.etcd.client import error_of
from programs.importing import EtcdClient, differences
from prove.checks import poll
from prove.client import expect_error, list_all, new_instance, register, select_services
from prove.cluster import run_cli
from prove.logs import REJECTED_CALL_LOGS
from prove.stubs import pb
from stored_data import (
    DATA,
    FORMAT,
    RAISE_TIMEOUT_S,
    UPGRADE_LOGS,
    active_format,
    agent_services,
    data_files,
    raised_contents,
    registry_contents,
    released_cluster,
    running_agent,
    stored_state,
    wait_for_raise,
)

FIXTURES = sorted(str(path.relative_to(DATA)).removesuffix(".tar.xz") for path in DATA.glob("*/*.tar.xz"))

PINNED_WARNING = "not ready: an operator must take a step"

pytestmark = [pytest.mark.expected_logs(UPGRADE_LOGS), pytest.mark.expected_logs(OUTAGE_LOGS)]


def restore_backup(cluster):
    for server in cluster:
        shutil.rmtree(server.data_dir)
    cluster["n1"].flags["restore"] = cluster.root / "roster.backup"
    return cluster.start()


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
    # At another address, only the remembered drain of this id applies.
    drained = register(web, new_instance("web", "permanent", "first", address="10.0.0.9"), permanent=True).instance
    assert drained.status == pb.Instance.DRAINING
    expect_error(lambda: register(web, new_instance("db", "a", "first")), "PERMISSION_DENIED", "NOT_ALLOWED")
    for token in (None, expected["revoked_token"]):
        expect_error(lambda token=token: list_all(node.with_token(token)), "UNAUTHENTICATED", "TOKEN_INVALID")


def assert_backup_is_restored(cluster, expected):
    node = wait_for_raise(cluster).leader().node
    contents = registry_contents(node)
    assert contents["instances"] == expected["contents"]["instances"]
    assert contents["leases"] == expected["contents"]["leases"]
    assert_fences_and_leases_work(node, contents)
    assert_keys_tokens_and_drains_work(cluster, expected)


def assert_second_format_works(harness, cluster, expected):
    assert second_format.read_keys(cluster) == expected["keys"]
    with second_format.agent_with_keys(harness, cluster) as agent:
        assert second_format.read_through_agent(agent) == expected["agent"]
        consul = ConsulKeys(agent.address("consul"))
        for key in ("consul/first/release", "consul/first/delete"):
            assert not consul.put(f"{key}?acquire={consul.session()}")
            consul.destroy(consul.entry(key)["Session"])
        assert "Session" not in consul.entry("consul/first/release")
        assert consul.entry("consul/first/delete") is None
    cluster.assert_same_state()


@pytest.mark.parametrize("name", FIXTURES)
def test_offline_backup_has_the_exact_state(name, harness):
    with released_cluster(harness, name) as (cluster, expected):
        for node, state in expected["states"].items():
            before = data_files(cluster[node].data_dir)
            assert stored_state(cluster[node], name.split("/")[0]) == state
            assert data_files(cluster[node].data_dir) == before


@pytest.mark.parametrize("name", ["log", "snapshot", "snapshot-and-log"])
def test_node_of_9021821_is_migrated_once(name, harness):
    with released_cluster(harness, f"9021821/{name}") as (cluster, expected):
        server = wait_for_raise(cluster.start())["n1"]
        assert registry_contents(server.node) == raised_contents(expected)
        assert_fences_and_leases_work(server.node, expected["contents"])
        grant = pb.GrantLeaseRequest(ttl={"seconds": 3600}, request_id="retried")
        lease = server.node.leases.GrantLease(grant).lease
        contents = registry_contents(server.node)
        assert contents["revision"] == raised_contents(expected)["revision"] + 1

        server.kill()
        cluster.start()
        assert server.node.leases.GrantLease(grant).lease == lease
        assert registry_contents(server.node) == contents
        assert server.output().count("data directory migrated") == 1


@pytest.mark.parametrize("name", ["snapshot-and-log", "received-snapshot"])
def test_backup_of_9021821_is_restored(name, harness):
    """That release saves no backups, so this one comes from a stopped node."""
    with released_cluster(harness, f"9021821/{name}") as (cluster, expected):
        cluster.cli("snapshot", "save", cluster.root / "roster.backup", "--data-dir", list(cluster)[-1].data_dir)
        node = wait_for_raise(restore_backup(cluster)).leader().node
        contents = registry_contents(node)
        assert contents["instances"] == expected["contents"]["instances"]
        assert contents["leases"] == expected["contents"]["leases"]
        assert_fences_and_leases_work(node, contents)


@pytest.mark.parametrize("leader", ["with_log", "with_snapshot"])
def test_diverged_nodes_of_9021821_reach_the_same_state(leader, harness):
    with released_cluster(harness, "9021821/three-nodes") as (cluster, expected):
        assert "uncommitted" in cluster.cli("snapshot", "inspect", cluster[expected["behind"]].data_dir, "--list")
        majority = [expected["behind"], expected[leader]]
        for name in majority:
            cluster[name].start()
        cluster.wait_ready(majority)
        cluster.heal()
        wait_for_raise(cluster)
        for node in cluster.nodes:
            assert registry_contents(node) == raised_contents(expected)
        assert_fences_and_leases_work(cluster.leader().node, expected["contents"])
        cluster.assert_same_state()


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_cluster_and_agent_of_967fb615_open_without_migration(harness):
    with released_cluster(harness, "967fb615/three-nodes") as (cluster, expected):
        for server in wait_for_raise(cluster.start()):
            assert registry_contents(server.node) == raised_contents(expected)
            assert "migrating" not in server.output()
        node = cluster.leader().node
        assert_fences_and_leases_work(node, expected["contents"])
        assert_keys_tokens_and_drains_work(cluster, expected)
        with running_agent(cluster, "--anonymous", "write") as url:
            records = poll("the agent registers", lambda: list_all(node, select_services("billing"))[1], 30)
            assert records["default", "billing", "billing:host"].address == "10.0.0.7"
            assert agent_services(url) == expected["agent"]
        cluster.assert_same_state()


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_backup_of_967fb615_is_restored(harness):
    with released_cluster(harness, "967fb615/three-nodes") as (cluster, expected):
        assert_backup_is_restored(restore_backup(cluster), expected)


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
@pytest.mark.parametrize("release", ["21ca797e", "18740b0c", "62c64fe1"])
def test_cluster_and_agent_with_keys_open_without_migration(harness, release):
    with released_cluster(harness, f"{release}/three-nodes") as (cluster, expected):
        for server in wait_for_raise(cluster.start()):
            assert registry_contents(server.node) == raised_contents(expected)
            assert "migrating" not in server.output()
        code, _ = error_of(second_format.call_etcd, cluster, "Range", key=b"large", revision=expected["compacted"] - 1)
        assert code == "OUT_OF_RANGE"
        assert_fences_and_leases_work(cluster.leader().node, expected["contents"])
        assert_keys_tokens_and_drains_work(cluster, expected)
        assert_second_format_works(harness, cluster, expected)


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_backup_of_21ca797e_is_restored(harness):
    with released_cluster(harness, "21ca797e/three-nodes") as (cluster, expected):
        assert_backup_is_restored(restore_backup(cluster), expected)
        assert_second_format_works(harness, cluster, expected)


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
@pytest.mark.parametrize("release", ["18740b0c", "62c64fe1"])
def test_tokens_and_histories_are_kept(harness, release):
    with released_cluster(harness, f"{release}/three-nodes") as (cluster, expected):
        assert third_format.read(wait_for_raise(cluster.start())) == expected["third_format"]
        if "fourth_format" in expected:
            fourth_format.assert_kept(cluster, expected["fourth_format"])
        # The agent's file says to which token each service belongs.
        with second_format.agent_with_keys(harness, cluster) as agent:
            consul = Api.of(agent)
            eventually(lambda: sorted(consul.ids("owned")), ["first", "second"])
            cluster.cli("auth", "token", "revoke", "first-owner", "--deregister")
            eventually(lambda: {"first", "second"} & set(consul.get("agent/services")), {"second"})


@pytest.mark.full
@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
@pytest.mark.parametrize("release", ["18740b0c", "62c64fe1"])
def test_histories_are_in_the_timeline_of_format_5(harness, release):
    with released_cluster(harness, f"{release}/three-nodes") as (cluster, expected):
        cluster.start()
        poll("format 5", lambda: all(active_format(it) == 5 for it in cluster.nodes), 60 + RAISE_TIMEOUT_S, 1)
        assert third_format.read(cluster) == expected["third_format"]
        if "fourth_format" in expected:
            fourth_format.assert_kept(cluster, expected["fourth_format"])
        for service, events in expected["third_format"]["events"].items():
            rows = history.timeline(cluster["n1"].node, service=service)
            assert sum(row.count for row in rows) == len(events) > 0
        cluster.assert_same_state()


def restored_third_format(expected):
    """The cutoff of a name that no token has taken again ends with the backup."""
    after_backup = int(expected["contents"]["revision"]) + 1
    cutoffs = [min(cutoff, after_backup) for cutoff in expected["third_format"]["cutoffs"]]
    return expected["third_format"] | {"cutoffs": cutoffs}


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
@pytest.mark.parametrize("release", ["18740b0c", "62c64fe1"])
def test_backup_with_histories_is_restored(harness, release):
    with released_cluster(harness, f"{release}/three-nodes") as (cluster, expected):
        restore_backup(cluster)
        if "fourth_format" in expected:
            fourth_format.assert_kept(cluster, expected["fourth_format"])
        assert_backup_is_restored(cluster, expected)
        assert third_format.read(cluster) == restored_third_format(expected)
        assert_second_format_works(harness, cluster, expected)


def is_ready(server):
    result = run_cli(server.cluster.binary, server.client_address, "health", "--ready", token=server.cluster.token)
    return result.returncode == 0


def assert_only_reads_and_renewals_work(cluster, expected):
    assert second_format.read_keys(cluster) == expected["keys"]
    renewal = pb.RenewRequest(lease_ids=[int(lease["leaseId"]) for lease in expected["contents"]["leases"]])
    for server in cluster:
        node = server.node
        assert {result.outcome for result in node.leases.Renew(renewal).results} == {pb.RenewResult.RENEWED}
        refused = run_cli(cluster.binary, server.client_address, "kv", "put", "refused", "1", token=cluster.token)
        assert "roster cluster settings format-max=auto" in refused.stderr
        write = partial(register, node, new_instance("refused", "a"), permanent=True)
        expect_error(write, "FAILED_PRECONDITION", "FORMAT_NOT_ACTIVE")
        contents = registry_contents(node)
        assert contents["instances"] == expected["contents"]["instances"]
        assert contents["leases"] == expected["contents"]["leases"]
        assert active_format(node) == 3
        # That stops a rolling upgrade at its first node.
        assert not is_ready(server)
        poll("the node names the step", lambda server=server: PINNED_WARNING in server.output(), RAISE_TIMEOUT_S)


@pytest.mark.expected_logs(REJECTED_CALL_LOGS | {PINNED_WARNING: "the format is pinned"})
@pytest.mark.parametrize("source", ["directories", "backup"])
def test_pinned_cluster_refuses_writes_until_it_is_unpinned(harness, source):
    with released_cluster(harness, "62c64fe1/pinned") as (cluster, expected):
        if source == "backup":
            assert third_format.read(restore_backup(cluster)) == restored_third_format(expected)
        else:
            assert third_format.read(cluster.start()) == expected["third_format"]
            assert registry_contents(cluster["n1"].node) == expected["contents"]
        assert_only_reads_and_renewals_work(cluster, expected)

        cluster.cli("cluster", "settings", "format-max=auto")
        node = wait_for_raise(cluster).leader().node
        poll("all nodes are ready", lambda: all(map(is_ready, cluster)), RAISE_TIMEOUT_S)
        assert_fences_and_leases_work(node, expected["contents"])
        assert_keys_tokens_and_drains_work(cluster, expected)
        assert_second_format_works(harness, cluster, expected)
        fourth_format.write_failure_and_deployment(cluster, "raised")
        assert history.failure_of(node, "raised-failed") == fourth_format.FAILURE
        # Format 3 applied the same request as a plain deregistration.
        assert history.failure_of(node, "second-failed") == ""


@pytest.mark.full
@pytest.mark.expected_logs(REJECTED_CALL_LOGS | {"the cluster is too old": "the format is pinned"})
def test_stored_nodes_are_read_only_until_format_5(harness):
    with released_cluster(harness, "62c64fe1/three-nodes") as (cluster, expected):
        cluster.start().cli("cluster", "settings", "format-max=4")
        with second_format.agent_with_keys(harness, cluster) as agent, zookeeper_client(agent) as zookeeper:
            with pytest.raises(BadArgumentsError):
                zookeeper.create("/queue/item-", sequence=True)
            poll("the agent names the step", lambda: "format-max=auto" in agent.process.output(), RAISE_TIMEOUT_S)
            cluster.cli("cluster", "settings", "format-max=auto")
            poll("format 5", lambda: all(active_format(node) == 5 for node in cluster.nodes), 60 + RAISE_TIMEOUT_S)
            assert zookeeper.create("/queue/item-", sequence=True) > "/queue/" + max(expected["agent"]["zookeeper"])
        cluster.assert_same_state()


def test_old_format_is_raised_while_a_member_is_down(harness):
    with released_cluster(harness, "18740b0c/three-nodes") as (cluster, expected):
        for server in cluster.others("n3"):
            server.start()
        cluster.wait_ready(["n1", "n2"])
        node = wait_for_raise(cluster)["n1"].node
        assert registry_contents(node) == raised_contents(expected)
        register(node, new_instance("web", "new"), permanent=True)
        cluster.heal()
        assert active_format(cluster["n3"].node) == FORMAT
        cluster.assert_same_state()


@pytest.mark.full
def test_import_continues_with_the_journal_of_62c64fe1(harness):
    with released_cluster(harness, "62c64fe1/import") as (cluster, _):
        source = imported_keys.start_source(harness)
        source.delete("k/deleted-early")
        source.put("k/changed", "new")
        source.delete("k/deleted")
        # Without the journal, these two changes would conflict with the copies.
        report = imported_keys.new_import(harness, cluster.start()).run(code=1)
        assert differences(report) == {
            "k/changed-in-roster": "changed in Roster",
            "k/deleted-in-roster": "changed in Roster",
            "k/own": "only in Roster",
        }
        values = EtcdClient(cluster["n1"].client_address).values("k/")
        assert values == {"k/kept": "old", "k/changed": "new", "k/changed-in-roster": "moved", "k/own": "moved"}
