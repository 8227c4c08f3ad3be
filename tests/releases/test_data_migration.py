"""Interrupts the migration of a data directory of release 9021821, and makes it fail."""

import shutil
import signal
from collections import Counter

import pytest

from prove.checks import poll
from prove.cluster import START_TIMEOUT_S
from stored_data import (
    UPGRADE_LOGS,
    data_files,
    raised_contents,
    registry_contents,
    released_cluster,
    stored_state,
    wait_for_raise,
)

FIXTURE = "9021821/snapshot-and-log"
STAGING = "log-migration"
CALLS_THAT_CHANGE_FILES = "/^(mkdir|rename|unlink|rmdir|open|write|pwrite|ftruncate|fallocate|fsync|fdatasync)"

needs_strace = pytest.mark.skipif(not shutil.which("strace"), reason="strace isn't installed")

pytestmark = pytest.mark.expected_logs(UPGRADE_LOGS)


def start_traced(server, *options):
    """Traces the main thread, which runs the migration. Returns the path of the trace."""
    trace = server.cluster.root / "trace"
    server.spawn(["strace", "-D", "-y", "-o", trace, *options, *server.command()])
    return trace


def migration_calls(harness, calls):
    """Returns the migration's system calls, each as its name, its number among those of that name, and its text."""
    with released_cluster(harness, FIXTURE) as (cluster, _):
        trace = start_traced(cluster["n1"], f"--trace={calls}")
        poll("the migration ends", lambda: "data directory migrated" in cluster["n1"].output(), START_TIMEOUT_S)
    counts = Counter()
    found = []
    for line in trace.read_text().splitlines():
        name = line.partition("(")[0]
        counts[name] += 1
        if STAGING in line:
            found.append((name, counts[name], line))
    return found


def swap_calls(harness):
    """Returns the four renames that swap the files, and the first deletion of an old file."""
    calls = migration_calls(harness, "/^(rename|unlink)")
    renames = [call for call in calls if call[0].startswith("rename")]
    return [*renames[-4:], next(call for call in calls if call[0].startswith("unlink") and "/old-" in call[2])]


def kill_before(server, call):
    name, number, text = call
    print("killing before", text)
    start_traced(server, f"--trace={name}", f"--inject={name}:signal=KILL:when={number}")
    assert server.wait(START_TIMEOUT_S) == -signal.SIGKILL


def assert_opens_whole(cluster, expected):
    server = cluster["n1"]
    assert stored_state(server, "9021821") == expected["states"]["n1"]
    wait_for_raise(cluster.start())
    assert registry_contents(server.node) == raised_contents(expected)
    assert not (server.data_dir / STAGING).exists()


def assert_survives_kills(harness, calls):
    assert calls
    for call in calls:
        with released_cluster(harness, FIXTURE) as (cluster, expected):
            kill_before(cluster["n1"], call)
            assert_opens_whole(cluster, expected)
        shutil.rmtree(cluster["n1"].data_dir)


@needs_strace
def test_migration_survives_kill_during_the_swap(harness):
    assert_survives_kills(harness, swap_calls(harness))


@pytest.mark.full
def test_migration_survives_kill_at_every_system_call(harness):
    assert_survives_kills(harness, migration_calls(harness, CALLS_THAT_CHANGE_FILES))


@needs_strace
def test_full_disk_leaves_the_old_files(harness):
    name, number, _ = [call for call in migration_calls(harness, "fdatasync") if ".log>" in call[2]][-1]
    with released_cluster(harness, FIXTURE) as (cluster, expected):
        server = cluster["n1"]
        before = data_files(server.data_dir)
        start_traced(server, f"--trace={name}", f"--inject={name}:error=ENOSPC:when={number}")
        assert server.wait(START_TIMEOUT_S) > 0
        assert "cannot migrate" in server.output()
        assert "No space left on device" in server.output()
        assert data_files(server.data_dir) == before
        assert_opens_whole(cluster, expected)


def damage_snapshot(server):
    (path,) = server.data_dir.glob("snapshots/*")
    path.write_bytes(path.read_bytes().replace(b"10.0.0.1", b"10.0.0.2", 1))


def link_log(server):
    log = server.data_dir / "log"
    log.symlink_to(log.rename(server.data_dir / "elsewhere"))


def misname_node(server):
    server.flags.update(name="other", initial_cluster=None)


@pytest.mark.parametrize(
    ("prepare", "cause"),
    [(damage_snapshot, "checksum mismatch"), (link_log, "symbolic link"), (misname_node, "belongs to node n1")],
)
def test_refused_migration_leaves_the_old_files(prepare, cause, harness):
    with released_cluster(harness, FIXTURE) as (cluster, _):
        server = cluster["n1"]
        prepare(server)
        before = data_files(server.data_dir)
        server.expect_start_failure(cause)
        assert data_files(server.data_dir) == before


def test_missing_snapshot_is_not_migrated(harness):
    with released_cluster(harness, "9021821/three-nodes") as (cluster, expected):
        server = cluster[expected["with_snapshot"]]
        shutil.rmtree(server.data_dir / "snapshots")
        server.expect_start_failure("no snapshot covers it")
