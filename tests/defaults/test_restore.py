"""A node never becomes ready with other data than `--restore` has asked for."""

import shutil

import pytest

from prove.operations import stop

NOT_RESTORED = "the backup was not restored"


@pytest.fixture
def cluster(harness, tmp_path):
    """A stopped node whose key has changed since the backups `first` and `second`."""
    cluster = harness.new_cluster("single", size=1).start()
    for name in "first", "second":
        cluster.cli("kv", "put", "value", name)
        cluster.cli("snapshot", "save", tmp_path / name)
    cluster.cli("kv", "put", "value", "latest")
    stop(cluster["n1"])
    return cluster


def test_node_with_other_data_exits(cluster, tmp_path):
    for name in "first", "misspelled":
        error = cluster["n1"].expect_start_failure(NOT_RESTORED, restore=tmp_path / name)
        assert "move their data directories aside" in error
    assert cluster.start().cli("kv", "get", "value") == "latest"


def test_restored_node_restarts_but_takes_no_other_backup(cluster, tmp_path):
    node = cluster["n1"]
    shutil.rmtree(node.data_dir)
    node.flags["restore"] = tmp_path / "first"
    cluster.start().cli("kv", "put", "later", "1")
    stop(node)
    (tmp_path / "damaged").write_bytes(b"no backup")
    for name in "second", "damaged":
        node.expect_start_failure(NOT_RESTORED, restore=tmp_path / name)

    for _ in "with the file", "without it":
        cluster.start()
        assert [cluster.cli("kv", "get", key) for key in ("value", "later")] == ["first", "1"]
        stop(node)
        node.flags["restore"].unlink(missing_ok=True)
