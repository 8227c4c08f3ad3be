"""Clusters of real processes whose disks and links can be slowed down."""

import subprocess

import pytest

from operating import slow_down_syncs
from prove.runner import REPO_ROOT


@pytest.fixture(scope="session")
def slow_sync_library(tmp_path_factory):
    library = tmp_path_factory.mktemp("slow-sync") / "slow_sync.so"
    subprocess.run(["cc", "-shared", "-fPIC", REPO_ROOT / "tests/harness/slow_sync.c", "-o", library], check=True)
    return library


@pytest.fixture
def new_cluster(harness, slow_sync_library):
    """Returns a function that starts a cluster. As in the manual, both lists of each node name all initial nodes."""

    def start(flags=(), sync_ms=0, **options):
        cluster = harness.new_cluster("cluster", **options)
        cluster.root.mkdir(parents=True, exist_ok=True)
        for server in cluster:
            server.flags.update({"join": ",".join(other.peer_address for other in cluster), **dict(flags)})
            server.env = {"LD_PRELOAD": str(slow_sync_library), "SLOW_SYNC_FILE": f"{server.data_dir}.sync-ms"}
            slow_down_syncs([server], sync_ms)
            server.start()
        # Creating a data directory takes many syncs.
        cluster.wait_ready(timeout_s=120)
        return cluster

    return start
