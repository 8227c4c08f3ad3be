"""A cluster of release 967fb615 uses nothing of log format 2 before that is active."""

import pytest

from clients.mounted import OUTAGE_LOGS
from programs.consul_kv.client import start_agent
from programs.etcd.client import Client, error_of
from prove.checks import poll
from prove.client import expect_error, new_instance, register
from prove.stubs import pb
from stored_data import UPGRADE_LOGS, released_cluster

DAY_S = 86400
NEW_CALLS = [
    ("Put", {"key": b"large", "value": bytes(1 << 20)}),
    ("Put", {"key": b"flags", "attributes": {"flags": 1}}),
    ("Put", {"key": b"origin", "origin": {"create_revision": 1, "version": 1}}),
    ("Txn", {"min_revision": 10**6}),
    ("Txn", {"success": [{"request_txn": {"compare": [{"key": b"a"}], "success": [{"request_put": {"key": b"a"}}]}}]}),
    ("LeaseGrant", {"id": 0x694D_0000_0000_0001, "ttl": 600}),
]

pytestmark = [pytest.mark.expected_logs(UPGRADE_LOGS), pytest.mark.expected_logs(OUTAGE_LOGS)]


@pytest.fixture
def upgraded(harness):
    """Yields the cluster, pinned to format 1, with a client for etcd's API and one for Consul's."""
    with released_cluster(harness, "967fb615/three-nodes") as (cluster, _):
        cluster.start().cli("cluster", "settings", "format-max=1")
        cluster.cli("auth", "anonymous", "admin")
        cluster.assert_same_state()
        yield cluster, Client(cluster["n1"].client_address), start_agent(harness, cluster)[1]


def register_annotated(cluster):
    instance = new_instance("web", "annotated")
    instance.annotations["consul"] = "{}"
    return register(cluster["n1"].node, instance, permanent=True).instance


def test_new_writes_wait_and_old_ones_work(upgraded):
    cluster, etcd, consul = upgraded
    for method, fields in NEW_CALLS:
        code, message = error_of(etcd.call, method, **fields)
        assert code == "FAILED_PRECONDITION" and "log format 2" in message
    expect_error(lambda: register_annotated(cluster), "FAILED_PRECONDITION", "FORMAT_NOT_ACTIVE")
    assert b"log format 2" in consul.call("PUT", "kv/a").body

    assert consul.call("GET", "kv/config/color?raw").body == b"green"
    assert etcd.call("LeaseGrant", ttl=7 * DAY_S).ttl == DAY_S
    written = etcd.call("Txn", success=[{"request_txn": {"success": [{"request_put": {"key": b"b"}}]}}])
    etcd.call("Compact", revision=written.header.revision)
    assert error_of(etcd.call, "Range", key=b"b", revision=written.header.revision - 1)[0] == "OUT_OF_RANGE"


@pytest.mark.full
def test_new_writes_work_after_the_switch(upgraded):
    cluster, etcd, consul = upgraded
    cluster.cli("cluster", "settings", "format-max=2")
    poll("format 2", lambda: cluster["n1"].node.cluster.GetSettings(pb.GetSettingsRequest()).format == 2, 180, 1)
    for method, fields in NEW_CALLS:
        etcd.call(method, **fields)
    assert register_annotated(cluster).annotations == {"consul": "{}"}
    session = consul.session(TTL="1h")
    assert consul.put(f"lock?acquire={session}")
    for server in cluster:
        server.kill()
    cluster.start().assert_same_state()
    assert consul.entry("lock")["Session"] == session
    assert cluster.cli("kv", "get", "config/color") == "green"
