"""Transactions with steps wait for log format 4, and agents do without them until then."""

from contextlib import closing

import pytest

from clients.agent import Agent
from programs.etcd.client import Client, error_of
from programs.zookeeper.wire import OPEN_ACL, SEQUENTIAL, Session
from prove.checks import poll
from stored_data import UPGRADE_LOGS, released_cluster

NEXT = {"next_revision": {}}
CREATES = 200

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(UPGRADE_LOGS)]


def put(key, **fields):
    return {"request_put": {"key": key, **fields}}


def test_steps_start_with_format_4(harness):
    def entries_for_creates():
        before = cluster["n1"].metric("roster_applied_index")
        replies = session.pipeline([("create2", "/item", b"", OPEN_ACL, SEQUENTIAL)] * CREATES)
        assert len({reply.fields[-1].czxid for reply in replies}) == CREATES
        return cluster["n1"].metric("roster_applied_index") - before

    with released_cluster(harness, "18740b0c/three-nodes") as (cluster, _):
        cluster.start().cli("cluster", "settings", "format-max=3")
        cluster.cli("auth", "anonymous", "admin")
        cluster.assert_same_state()
        code, message = error_of(Client(cluster["n1"].client_address).call, "Txn", success=[put(b"a"), NEXT, put(b"a")])
        assert code == "FAILED_PRECONDITION" and "log format 4" in message
        with closing(Session(Agent(harness, cluster.endpoints, "--keys").start().address("zookeeper"))) as session:
            assert entries_for_creates() > CREATES / 2
            cluster.cli("cluster", "settings", "format-max=4")
            poll("the creates share log entries", lambda: entries_for_creates() < CREATES / 4, 120)
        cluster.assert_same_state()


def test_steps_are_applied_together_or_refused(harness):
    cluster = harness.new_cluster("single", size=1)
    cluster["n1"].flags["config"] = harness.repo_root / "cluster" / "mounts.toml"
    etcd = Client(cluster.start()["n1"].client_address)
    written = etcd.call("Txn", success=[put(b"a", value=b"1"), NEXT, put(b"a", value=b"2")])
    last = written.header.revision
    assert len(written.responses) == 3
    assert [etcd.call("Range", key=b"a", revision=it).kvs[0].value for it in (last - 1, last)] == [b"1", b"2"]

    for rest, cause in [
        ([put(b"c", lease=99)], "lease not found"),
        ([put(b"c"), put(b"c")], "duplicate key"),
        ([put(b"c", prev_kv=True)], "must not have a range or a prev_kv"),
        ([{"request_range": {"key": b"b"}}], "must not have a range or a prev_kv"),
    ]:
        assert cause in error_of(etcd.call, "Txn", success=[put(b"b"), NEXT, *rest])[1]
    in_mount = [put(b"/services/web/10.0.0.1:80", value=b'{"host": "10.0.0.1", "port": 80}'), NEXT]
    assert "several steps" in error_of(etcd.call, "Txn", success=in_mount)[1]
    assert etcd.call("Range", key=b"b").header.revision == last
