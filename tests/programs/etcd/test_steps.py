"""`next_revision` divides a transaction into steps, each with a revision of its own."""


import pytest

from programs.etcd.client import Client, error_of

NEXT = {"next_revision": {}}

pytestmark = pytest.mark.full


def put(key, **fields):
    return {"request_put": {"key": key, **fields}}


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
