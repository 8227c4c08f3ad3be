"""Scheduled backups keep the last backups of a cluster that another has replaced."""

import json
import subprocess

import pytest

from clients.keys.support import TIMEOUT_S, environment

pytestmark = pytest.mark.full


def back_up(harness, cluster, directory):
    command = ["sh", harness.repo_root / "cluster/helm/roster/files/back-up.sh"]
    env = environment(cluster) | {"DIRECTORY": str(directory), "KEEP": "2"}
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)


def summary(cluster, path):
    return json.loads(cluster.cli("snapshot", "inspect", path, "-o", "json"))


def key_counts(cluster, directory):
    return sorted(int(summary(cluster, path)["keys"]) for path in directory.rglob("*.backup"))


@pytest.fixture
def old(harness, tmp_path):
    cluster = harness.new_cluster("old", size=1).start()
    for key in "abc":
        cluster.cli("kv", "put", key, "1")
        assert back_up(harness, cluster, tmp_path).returncode == 0
    assert key_counts(cluster, tmp_path) == [2, 3]
    return cluster


def test_empty_replacement_takes_neither_backups_nor_latest(harness, old, tmp_path):
    empty = harness.new_cluster("empty", size=1).start()
    results = [back_up(harness, empty, tmp_path) for _ in range(4)]
    assert key_counts(old, tmp_path) == [0, 0, 2, 3]
    assert summary(old, tmp_path / "latest")["keys"] == "3"
    assert all(result.returncode == 1 and f"rm {tmp_path}/latest" in result.stderr for result in results)

    (tmp_path / "latest").unlink()
    assert back_up(harness, empty, tmp_path).returncode == 0
    assert summary(old, tmp_path / "latest")["keys"] == "0"
    assert key_counts(old, tmp_path) == [0, 0, 2, 3]
    (kept,) = tmp_path.glob("cluster-*")
    assert key_counts(old, kept) == [2, 3]


def test_latest_follows_a_restored_cluster(harness, old, tmp_path):
    restored = harness.new_cluster("restored", size=1)
    restored["n1"].flags["restore"] = min(tmp_path.glob("*.backup"))
    restored.start()
    for _ in range(3):
        assert back_up(harness, restored, tmp_path).returncode == 0
    assert summary(old, tmp_path / "latest")["keys"] == "2"
    assert key_counts(old, tmp_path) == [2, 2, 2, 3]
