"""Old values of keys need a write grant, and can be erased."""

from contextlib import closing

import pytest

from history import api_support as history
from programs.etcd.client import Client as Etcd
from programs.etcd.client import error_of
from prove.client import expect_error
from prove.cluster import run_cli
from prove.logs import REJECTED_CALL_LOGS
from prove.stubs import pb

pytestmark = pytest.mark.expected_logs(REJECTED_CALL_LOGS)


@pytest.fixture
def cluster(harness):
    cluster = harness.new_cluster("single", size=1).start()
    cluster.create_admin_token()
    return cluster


@pytest.fixture
def etcd(cluster):
    with closing(Etcd(cluster["n1"].client_address)) as etcd:
        yield etcd


def values(node, key):
    return [value for value, _ in history.versions(node, key)]


def test_reader_gets_no_kept_value(cluster, etcd):
    key = b"config/password"
    revisions = [etcd.call("Put", key=key, value=value).header.revision for value in (b"leaked", b"current")]
    etcd.call("Compact", revision=revisions[1])
    secret = cluster.create_token("reader", "--read-keys", "config/*")
    reader = cluster["n1"].node.with_token(secret)
    writer = reader.with_token(cluster.create_token("writer", "--write-keys", "config/*"))
    assert (values(reader, key), values(writer, key)) == ([b"current"], [b"leaked", b"current"])

    earlier = pb.ListKeysAtRequest(prefix=b"config/", revision=revisions[0])
    expect_error(lambda: reader.history.ListKeysAt(earlier), "PERMISSION_DENIED", "NOT_ALLOWED")
    assert len(writer.history.ListKeysAt(earlier).keys) == 1
    for arguments in ["history"], ["history", "--erase"], ["diff"], ["get", "--rev", revisions[0]]:
        result = run_cli(cluster.binary, cluster.endpoints, "kv", *arguments, key.decode(), token=secret)
        assert "leaked" not in result.stdout + result.stderr

    etcd.call("DeleteRange", key=key)
    assert (values(reader, key), values(writer, key)) == ([None], [b"leaked", b"current", None])


@pytest.mark.parametrize("current", [b"current", None])
def test_erased_values_are_gone_from_every_interface(cluster, etcd, tmp_path, current):
    node, key = cluster["n1"], b"config/password"
    etcd.call("Put", key=b"config/other", value=b"1")
    revision = etcd.call("Put", key=key, value=b"leaked").header.revision
    etcd.call("Put", key=b"config/other", value=b"2")
    etcd.call("Put", key=key, value=current) if current else etcd.call("DeleteRange", key=key)
    cluster.cli("kv", "history", key.decode(), "--erase")

    for _ in "before a restart", "after it":
        assert values(node.node, key) == [current]
        assert "leaked" not in cluster.cli("kv", "history", key.decode())
        with closing(Etcd(node.client_address)) as client:
            assert "compacted" in error_of(client.call, "Range", key=key, revision=revision)[1]
            for start in revision, revision + 2:
                watch = {"key": b"config/", "range_end": b"config0", "start_revision": start, "prev_kv": True}
                responses = client.stream("Watch", [{"create_request": watch}])
                assert "leaked" not in str(next(it for it in responses if it.canceled or it.events))
            assert client.call("Range", key=b"config/other", revision=revision).kvs[0].value == b"1"
        cluster.cli("snapshot", "save", tmp_path / "backup")
        assert b"leaked" not in (tmp_path / "backup").read_bytes()
        node.kill()
        cluster.start()


def test_erasure_outlasts_later_versions(cluster, etcd):
    key = b"config/password"
    revision = etcd.call("Put", key=key, value=b"leaked").header.revision
    etcd.call("Put", key=key, value=b"current")
    cluster.cli("kv", "history", key.decode(), "--erase")
    for number in range(50):
        etcd.call("Put", key=key, value=b"%d" % number)
    assert "compacted" in error_of(etcd.call, "Range", key=key, revision=revision)[1]
