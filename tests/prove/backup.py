"""Checks for backups, restores, and the recovery from a permanent loss of the quorum."""

from __future__ import annotations

import hashlib
import os
import select
import signal
import socket
import stat
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from .checks import assert_equal, check, poll, require
from .client import WatchStream, grant_lease, list_all, new_instance, register, renew_and_wait, select_all, to_seconds
from .cluster import run_cli
from .load import BackgroundWriter, register_many
from .logs import NO_QUORUM_LOGS
from .operations import assert_records, inspect, inspect_records, restore, save_under_load, stop
from .stubs import pb
from .view import View, describe_difference
from .workload import Workload

TTL_S = 120.0
# The part of its TTL that a lease has used up when the backup is saved.
LEASE_AGE_S = 5.0
LATER_LEASES = 5
# The interrupted download receives this much, which is more than one message and less than the backup.
PARTIAL_DOWNLOAD_BYTES = 3 << 19
DISASTER_LOGS = {
    **NO_QUORUM_LOGS,
    "timed out waiting for calls in flight": "the survivor is stopped while it holds writes that can't be committed",
}


@dataclass
class Backup:
    """A backup that was saved under load, and what the clients of its cluster knew afterwards."""

    file: Path
    revision: int
    records: dict
    aged_lease: int
    later_leases: list  # granted after the backup
    later_position: object  # a watcher's position after the backup
    summary: str

    def close(self) -> None:
        """Does nothing, because the cluster is already gone."""


def remaining_s(node, lease: int) -> float:
    """Returns the time until a lease expires."""
    return to_seconds(node.leases.GetLease(pb.GetLeaseRequest(lease_id=lease)).lease.remaining)


def create_backup(harness) -> Backup:
    """Saves a backup under load, continues to use the cluster, and then destroys it."""
    cluster = harness.new_cluster("backup").start()
    node, file = cluster.nodes[0], harness.new_dir("backups") / "roster.backup"
    workload = Workload(cluster, TTL_S).start()
    try:
        fields = {"tags": ["a", "b"], "metadata": {"k": "v"}, "zone": "z", "weight": 7, "incarnation": 3}
        aged_lease = register(node, new_instance("aged", "x", "other", **fields), ttl=TTL_S).instance.lease_id
        poll("a lease ages", lambda: remaining_s(node, aged_lease) < TTL_S - LEASE_AGE_S, 30, interval_s=0.2)
        revision, records = save_under_load(workload, file)
        later_leases = [grant_lease(node, TTL_S).lease.lease_id for _ in range(LATER_LEASES)]
        workload.wait_for_writes(10)
        impact = workload.measure().assert_harmless()
        position = workload.watchers[0].view.position()
    finally:
        workload.stop()
        cluster.close()
    summary = inspect(cluster, file)
    described = (summary["clusterId"], int(summary["revision"]), int(summary["instances"]))
    assert_equal(described, (position.cluster_id, revision, len(records)), "output of `snapshot inspect`")
    assert_equal(describe_difference(inspect_records(cluster, file), records), "", "`snapshot inspect --list`")
    return Backup(file, revision, records, aged_lease, later_leases, position, str(impact))


def shared_backup(harness) -> Backup:
    """Returns the backup that the checks share, saving it on first use."""
    return harness.fixture("backup", lambda: create_backup(harness))


@check("backup-is-saved-under-load")
def backup_is_saved_under_load(harness):
    """A backup holds exactly the records at its revision, is private, and doesn't disturb clients."""
    backup = shared_backup(harness)
    assert_equal(oct(stat.S_IMODE(backup.file.stat().st_mode)), "0o600", "mode of the backup")
    assert_equal(os.listdir(backup.file.parent), [backup.file.name], "files next to the backup")
    return f"{len(backup.records)} instances at revision {backup.revision}; {backup.summary}"


def check_restore(harness, size: int) -> str:
    """A restored cluster has the records of the backup, and isn't confused by the clients of the old cluster."""
    backup = shared_backup(harness)
    cluster = harness.new_cluster(f"restored-{size}", size=size)
    try:
        started_at = time.monotonic()
        node = restore(cluster, backup.file).nodes[-1]
        remaining, elapsed = remaining_s(node, backup.aged_lease), time.monotonic() - started_at
        require(remaining >= TTL_S - elapsed, f"{remaining:.1f} s of {TTL_S:g} s left after {elapsed:.1f} s")
        assert_records(cluster, backup.records)
        assert_old_watcher_is_reset(node, backup)
        assert_old_renewals_are_harmless(node, backup)

        written = register(node, new_instance("after-restore", "x"), permanent=True).instance
        require(written.mod_revision > backup.later_position.revision, f"revision {written.mod_revision} was reused")
        first = cluster["n1"]
        stop(first)
        first.start()  # still with --restore
        cluster.wait_ready()
        assert_records(cluster, {**backup.records, ("default", "after-restore", "x"): written})
        cluster.assert_same_state()
    finally:
        cluster.close()
    return (
        f"{len(backup.records)} equal records, watcher reset, {LATER_LEASES} later leases not found, "
        f"lease back from under {TTL_S - LEASE_AGE_S:g} s to {remaining:.1f} s"
    )


for _size, _name in ((1, "one-node"), (3, "three-nodes"), (5, "five-nodes")):
    check(f"backup-restores-to-{_name}")(lambda harness, size=_size: check_restore(harness, size))


def assert_old_watcher_is_reset(node, backup: Backup) -> None:
    """Verifies that a watcher of the old cluster gets a snapshot, which drops the writes after the backup."""
    view = View()
    with WatchStream(node, select_all(), after=backup.later_position) as stream:
        while view.revision is None:
            view.apply(stream.next())
    assert_equal(view.resets, ["OTHER_CLUSTER"], "resets of an old watcher")
    require(view.cluster_id != backup.later_position.cluster_id, "the restored cluster has the old cluster id")
    assert_equal(describe_difference(view.records, backup.records), "", "the old watcher's new snapshot")


def assert_old_renewals_are_harmless(node, backup: Backup) -> None:
    """Verifies that the leases in the backup can be renewed, and that later ones don't match any new lease."""

    def outcomes(leases):
        return {result.outcome for result in renew_and_wait(node, leases).results}

    for _ in range(2 * LATER_LEASES):
        grant_lease(node, TTL_S)
    assert_equal(outcomes(backup.later_leases), {pb.RenewResult.NOT_FOUND}, "renewals of leases from after the backup")
    saved_leases = [record.lease_id for record in backup.records.values() if record.lease_id]
    assert_equal(outcomes(saved_leases), {pb.RenewResult.RENEWED}, "renewals of the leases in the backup")


def forward_partially(listener: socket.socket, port: int) -> None:
    """Forwards one connection to `port`, and stalls it after `PARTIAL_DOWNLOAD_BYTES` of responses."""
    with suppress(OSError), listener.accept()[0] as client, socket.create_connection(("127.0.0.1", port)) as server:
        received = 0
        while True:
            sources = [client, server] if received < PARTIAL_DOWNLOAD_BYTES else [client]
            source = select.select(sources, [], [])[0][0]
            if not (data := source.recv(1 << 16)):
                return
            (server if source is client else client).sendall(data)
            received += len(data) if source is server else 0


def interrupt_save(harness, server, file: Path) -> int:
    """Sends SIGINT to `snapshot save` in the middle of its download. Returns the number of bytes it had written."""
    process = harness.new_process("save")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=forward_partially, args=(listener, server.client_port), daemon=True).start()
        endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
        process.spawn([harness.binary, "snapshot", "save", file, "--endpoints", endpoint])

        def written_bytes():
            require(process.alive, f"the command exited: {process.output()!r}")
            return sum(path.stat().st_size for path in file.parent.iterdir() if path != file)

        written = poll("a part of the backup is written", written_bytes, 20, interval_s=0.01)
        process.signal(signal.SIGINT)
        require(process.wait(10) > 0, f"got exit code {process.popen.returncode}, want a positive one")
    require("interrupted" in process.output(), f"the error omits the cause: {process.output()!r}")
    return written


@check("backup-leaves-no-file-after-sigint")
def backup_leaves_no_file_after_sigint(harness):
    """Ctrl-C during a download leaves no partial file, keeps an earlier backup, and doesn't block the next one."""
    cluster = harness.new_cluster("interrupted", size=1).start()
    server, directory = cluster["n1"], harness.new_dir("backups")
    file = directory / "roster.backup"
    try:
        instances = [new_instance("large", f"{i}", metadata={"k": os.urandom(2000).hex()}) for i in range(1500)]
        register_many(server.node, instances)
        written = interrupt_save(harness, server, file)
        assert_equal(os.listdir(directory), [], "files after an interrupted save")
        cluster.cli("snapshot", "save", file)
        complete = file.read_bytes()
        require(written < len(complete), "inconclusive: the download was complete before the interruption")
        register(server.node, new_instance("large", "later"), permanent=True)
        interrupt_save(harness, server, file)
        assert_equal(os.listdir(directory), [file.name], "files after an interrupted save over a backup")
        require(file.read_bytes() == complete, "the earlier backup has changed")
    finally:
        cluster.close()
    return f"interrupted after {written >> 10} of {len(complete) >> 10} KiB: no file left, earlier backup unchanged"


def fingerprint(directory: Path) -> dict:
    """Returns the hash of each regular file below a directory."""
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in directory.rglob("*") if path.is_file()}


def last_entry(cluster, server) -> tuple:
    """Returns the last term and index in the data directory of a stopped node."""
    summary = inspect(cluster, server.data_dir)
    return int(summary["lastTerm"]), int(summary["lastIndex"])


def check_disaster(harness, leader_survives: bool) -> str:
    """Loses two nodes under load, one after the other. Each write in between needs the survivor for its quorum, so the
    restored cluster must have all acknowledged writes, even those that the survivor doesn't know to be committed."""
    cluster, restored = harness.new_cluster("disaster").start(), harness.new_cluster("recovered")
    file = harness.new_dir("backups") / "survivor.backup"
    try:
        leader = cluster.leader()
        lost_first, follower = cluster.others(leader.name)
        survivor, lost_last = (leader, follower) if leader_survives else (follower, leader)
        writers = [BackgroundWriter([leader.node, follower.node], "disaster", f"w{i}") for i in range(3)]
        for writer in writers:
            writer.start()
        for server in (lost_first, lost_last):
            target = max(len(writer.acknowledged) for writer in writers) + 50
            poll("writes are acknowledged", lambda t=target: min(len(w.acknowledged) for w in writers) >= t, 30)
            server.kill()
        for writer in writers:
            writer.stop()

        result = run_cli(harness.binary, cluster.endpoints, "snapshot", "save", file, "--timeout", "1s")
        require(result.returncode > 0 and "--data-dir" in result.stderr, f"save without a quorum: {result.stderr!r}")
        stop(survivor)
        files = fingerprint(survivor.data_dir)
        newest, outdated = last_entry(cluster, survivor), last_entry(cluster, lost_first)
        require(newest > outdated, f"`snapshot inspect` ranks the survivor at {newest}, an older node at {outdated}")
        cluster.cli("snapshot", "save", file, "--data-dir", survivor.data_dir)
        require(fingerprint(survivor.data_dir) == files, "reading the data directory has changed it")

        restore(restored, file)
        assert_records(restored, inspect_records(cluster, survivor.data_dir))
        records = list_all(restored.nodes[-1])[1]
        for writer in writers:
            writer.assert_none_missing(records)
        restored.assert_same_state()
    finally:
        cluster.close()
        restored.close()
    total = sum(len(writer.acknowledged) for writer in writers)
    return f"{total} acknowledged, 0 missing, {len(records) - total} unacknowledged writes included"


@check("disaster-leaves-only-a-follower", expected_logs=DISASTER_LOGS)
def disaster_leaves_only_a_follower(harness):
    """The data directory of a follower is enough to recover."""
    return check_disaster(harness, leader_survives=False)


@check("disaster-leaves-only-the-leader", expected_logs=DISASTER_LOGS)
def disaster_leaves_only_the_leader(harness):
    """The data directory of the leader is enough to recover."""
    return check_disaster(harness, leader_survives=True)
