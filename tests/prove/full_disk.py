"""Fills the nodes' disks. The nodes must keep running and renewing leases, and must accept registrations again once
space is freed."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import grpc

from .checks import CheckFailed, CheckSkipped, assert_equal, check, poll, require
from .client import (
    batch_register,
    grant_lease,
    instance_key,
    list_all,
    new_instance,
    parse_error,
    register,
    select_services,
)
from .disk import run_command
from .failures import max_write_gap_ms
from .load import BackgroundWriter, LeaseRenewer, stop_background_clients
from .logs import NO_QUORUM_LOGS
from .stubs import pb

DISK_MIB = 256
# With 32 KB per instance, a batch of this size stays below the 2 MiB request limit.
BATCH_SIZE = 40
# The TTL must exceed the time that the nodes need to detect a full disk and stop the lease clock.
TTL_S = 10.0
# Rejections must last this long before the disks are considered full, because a log purge can briefly free space.
REJECTION_PERIOD_S = 4.0
FILL_TIMEOUT_S = 90.0
RECOVERY_TIMEOUT_S = 30.0
# The longest acceptable write outage while a leader with a full disk transfers leadership.
MAX_OUTAGE_MS = 3000
STARTUP_WAIT_MESSAGE = "disk full: waiting for space before starting"
EXPECTED_LOGS = {
    **NO_QUORUM_LOGS,
    STARTUP_WAIT_MESSAGE: "the check starts a node on a full disk",
    "low disk space: free up space": "the check fills the disks",
    "disk full: log writes are paused": "the check fills a disk to the last byte",
    "no space for a snapshot": "the check fills the disks",
    "snapshot deferred: not enough disk space": "the check fills the disks",
    "cannot send snapshot": "the snapshot doesn't fit on the follower's disk",
    "low disk space: transferring leadership": "the leader's disk is full, and another node has space",
}


def mount_small_disk(disk: Path, cleanup: ExitStack) -> Path:
    """Mounts a small tmpfs at a new directory, until `cleanup` is closed. Skips the check if that isn't possible."""
    if os.geteuid() != 0:
        raise CheckSkipped("mounting small file systems needs root")
    disk.mkdir()
    try:
        run_command("mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m,mode=0700", "tmpfs", disk)
    except CheckFailed as failed:
        raise CheckSkipped(f"tmpfs can't be mounted here: {failed}") from None
    cleanup.callback(run_command, "umount", disk)
    return disk


class SmallDiskCluster:
    """A running three-node cluster. The named nodes keep their data on small tmpfs mounts."""

    def __init__(self, harness, names):
        self.cluster = harness.new_cluster("small-disks")
        self.mounted: dict = {}
        self._cleanup = ExitStack()
        try:
            for name in names:
                self.mounted[name] = mount_small_disk(self.cluster.root / f"{name}-disk", self._cleanup)
                self.cluster[name].data_dir = self.mounted[name] / "data"
            self._cleanup.callback(self.cluster.close)
            self.cluster.start()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Stops the nodes and unmounts their disks. Continues even if a step fails."""
        self._cleanup.close()

    def free_mib(self) -> list:
        """Returns the free space of each small disk."""
        stats = [os.statvfs(disk) for disk in self.mounted.values()]
        return [stat.f_bavail * stat.f_frsize >> 20 for stat in stats]

    def assert_all_alive(self) -> None:
        """Fails if a node has exited."""
        exited = [f"{server.name}: {server.output()[-300:]!r}" for server in self.cluster if not server.alive]
        require(not exited, f"nodes exited: {exited}")


@contextmanager
def small_disk_cluster(harness, *names: str):
    """Starts a cluster on small disks, and removes it after the check."""
    try:
        yield harness.fixture("small-disks", lambda: SmallDiskCluster(harness, names))
    finally:
        stop_background_clients()
        harness.close_fixture("small-disks")


def random_metadata() -> dict:
    """Returns 32 KB of random metadata, so that compression saves little disk space."""
    return {f"filler-{i}": os.urandom(2000).hex() for i in range(8)}


def register_until_full(cluster) -> int:
    """Registers instances until all requests fail with DISK_FULL. Returns the number of registered instances."""
    registered, rejected_since = 0, None
    deadline = time.monotonic() + FILL_TIMEOUT_S
    while rejected_since is None or time.monotonic() < rejected_since + REJECTION_PERIOD_S:
        require(time.monotonic() < deadline, f"the disks are not full after {registered} instances")
        instances = [
            new_instance("large", f"{registered + i:06}", metadata=random_metadata()) for i in range(BATCH_SIZE)
        ]
        try:
            batch_register(cluster.nodes[registered // BATCH_SIZE % 3], instances)
        except grpc.RpcError as error:
            api_error = parse_error(error)
            require(api_error.reason == "DISK_FULL", f"expected DISK_FULL, got {api_error}")
            rejected_since = rejected_since or time.monotonic()
            time.sleep(0.1)
            continue
        rejected_since = None
        registered += BATCH_SIZE
    return registered


def fill_and_recover(disks: SmallDiskCluster) -> str:
    """Fills the disks, removes most instances, and waits until registrations are accepted again."""
    cluster = disks.cluster
    lease = grant_lease(cluster.nodes[0], 5.0).lease.lease_id
    register(cluster.nodes[0], new_instance("kept", "alive"), lease=lease)
    renewer = LeaseRenewer(cluster.nodes, [lease], 5.0)
    renewer.start()
    small = cluster[next(iter(disks.mounted))]
    poll("usable disk space is reported", lambda: small.metric("roster_disk_usable_bytes") > 100 << 20, 5)
    registered = register_until_full(cluster)
    require(small.metric("roster_disk_usable_bytes") < 64 << 20, "roster_disk_usable_bytes is too high for a full disk")
    free = disks.free_mib()
    disks.assert_all_alive()

    removed = registered * 9 // 10
    calls = [
        cluster.nodes[i % 3].registry.Deregister.future(
            pb.DeregisterRequest(key=instance_key("large", f"{i:06}")), timeout=20
        )
        for i in range(removed)
    ]
    for call in calls:
        call.result()
    removed_at = time.monotonic()

    def try_register():
        try:
            return register(cluster.nodes[1], new_instance("after", "x"), permanent=True)
        except grpc.RpcError as error:
            raise CheckFailed(str(parse_error(error))) from None

    poll("registrations are accepted again", try_register, RECOVERY_TIMEOUT_S)
    recovery_s = time.monotonic() - removed_at
    disks.assert_all_alive()
    renewer.stop().assert_none_lost()

    def count_remaining():
        try:
            return len(list_all(cluster.nodes[2], select_services("large"), page_size=20)[1])
        except grpc.RpcError as error:
            # The call can fail while leadership moves to a node with free space. `poll` retries it.
            raise CheckFailed(str(parse_error(error))) from None

    assert_equal(
        poll("the remaining instances are listed", count_remaining, RECOVERY_TIMEOUT_S),
        registered - removed,
        "remaining instances",
    )
    cluster.assert_same_state()
    return f"{registered} instances of 32 KB, {free} MiB free; accepted {recovery_s:.1f} s after removing {removed}"


@check("full-disks-on-all-nodes", timeout_s=160, expected_logs=EXPECTED_LOGS)
def full_disks_on_all_nodes(harness):
    """All disks fill up with instances. No node exits, leases are still renewed, and registrations succeed again
    after instances are deregistered."""
    with small_disk_cluster(harness, "n1", "n2", "n3") as disks:
        return fill_and_recover(disks)


@check("full-disks-on-followers", timeout_s=160, expected_logs=EXPECTED_LOGS)
def full_disks_on_followers(harness):
    """Two of three disks fill up. Registrations are rejected even if the leader has space, because a commit needs space
    on a majority of nodes."""
    with small_disk_cluster(harness, "n2", "n3") as disks:
        return fill_and_recover(disks)


@check("full-disk-of-leader-filled-by-others", timeout_s=90, expected_logs=EXPECTED_LOGS)
def full_disk_of_leader_filled_by_others(harness):
    """Another program completely fills the leader's disk. Writes continue, and the node recovers once space is
    freed."""
    with small_disk_cluster(harness, "n1", "n2", "n3") as disks:
        cluster = disks.cluster
        writers = [BackgroundWriter(cluster.nodes[i:] + cluster.nodes[:i], "others", f"w{i}") for i in range(2)]
        for writer in writers:
            writer.start()
        poll("the initial writes are acknowledged", lambda: min(len(w.acknowledged) for w in writers) >= 50, 20)
        leader = cluster.leader()
        ballast = disks.mounted[leader.name] / "ballast"
        for _ in range(2):  # a full disk makes the node release its reserved space, so fill the disk twice
            fill_disk(ballast)
            filled_at = time.monotonic()
            poll("writes continue", lambda f=filled_at: all(w.acknowledged_at[-1] > f + 3.0 for w in writers), 20)
        disks.assert_all_alive()
        ballast.unlink()
        cluster.wait_ready()
        for writer in writers:
            writer.stop()
        gap = max_write_gap_ms(writers)
        require(gap < MAX_OUTAGE_MS, f"no write for {gap:.0f} ms")
        for server in cluster:
            records = list_all(server.node)[1]
            for writer in writers:
                writer.assert_none_missing(records)
        cluster.assert_same_state()
        total = sum(len(writer.acknowledged) for writer in writers)
        return f"gap {gap:.0f} ms, {total} acknowledged, 0 missing"


@check("full-disks-on-all-nodes-filled-by-others", timeout_s=90, expected_logs=EXPECTED_LOGS)
def full_disks_on_all_nodes_filled_by_others(harness):
    """Other programs completely fill all disks. At first, the nodes use their reserved space for renewals and
    removals. Once that runs out, writes stop, leases stop expiring, and a restarted node waits for space. When space
    is freed, the cluster recovers without losing any leases."""
    with small_disk_cluster(harness, "n1", "n2", "n3") as disks:
        cluster = disks.cluster
        lease = grant_lease(cluster.nodes[0], TTL_S).lease.lease_id
        register(cluster.nodes[0], new_instance("kept", "alive"), lease=lease)
        register(cluster.nodes[0], new_instance("gone", "x"), permanent=True)
        renewer = LeaseRenewer(cluster.nodes, [lease], TTL_S)
        renewer.start()
        assert_equal(registration_error(cluster.nodes[0]), None, "the error of a registration while there is space")
        ballast = [disk / "ballast" for disk in disks.mounted.values()]
        for file in ballast:
            fill_disk(file)
        poll("registrations are rejected", lambda: registration_error(cluster.nodes[0], "DISK_FULL"), 10)
        cluster.nodes[1].registry.Deregister(pb.DeregisterRequest(key=instance_key("gone", "x")), timeout=5)
        renewed_at = renewer.acknowledged_at[-1]
        poll("leases are renewed", lambda: renewer.acknowledged_at[-1] > renewed_at + 1.0, 10)

        def fill_until_writes_fail():
            for file in ballast:
                fill_disk(file)
            return not any(grow_logs_with_deregistrations(cluster.nodes))

        # Check twice, because a single failed round could just be a timeout.
        poll("all writes fail", lambda: fill_until_writes_fail() and fill_until_writes_fail(), 60)
        filled_at = time.monotonic()
        poll("more than a TTL passes", lambda: time.monotonic() > filled_at + TTL_S * 1.5, TTL_S * 2)
        require(renewer.acknowledged_at[-1] < filled_at, "a lease was renewed although all disks were full")
        restarted = cluster["n1"]
        restarted.kill()
        restarted.start()
        poll("a restarted node waits for space", lambda: STARTUP_WAIT_MESSAGE in restarted.output(), 10)
        disks.assert_all_alive()
        for file in ballast:
            file.unlink()
        freed_at = time.monotonic()
        poll("registrations are accepted again", lambda: not registration_error(cluster.nodes[2]), 20)
        recovery_s = time.monotonic() - freed_at
        cluster.wait_ready()
        poll("leases are renewed again", lambda: renewer.acknowledged_at[-1] > freed_at + 2.0, 20)
        renewer.stop().assert_none_lost()
        require(("default", "kept", "alive") in list_all(cluster.nodes[1])[1], "the instance is missing")
        cluster.assert_same_state()
        return f"registrations accepted again after {recovery_s:.1f} s, no lease lost"


def grow_logs_with_deregistrations(nodes) -> list:
    """Grows each node's log by nearly 1 MB by deregistering nonexistent instances. Returns whether each call
    succeeded."""
    keys = [instance_key(*(os.urandom(126).hex() for _ in range(3))) for _ in range(1000)]
    calls = [
        nodes[i % len(nodes)].registry.Deregister.future(pb.DeregisterRequest(key=unknown), timeout=4)
        for i, unknown in enumerate(keys)
    ]
    return [call.exception() is None for call in calls]


def registration_error(node, *reasons: str):
    """Tries to register an instance. Returns the error, or None if the call succeeds. If `reasons` are given, an error
    with any other reason is ignored and also yields None."""
    try:
        # A full cluster still accepts an instance that it already has.
        register(node, new_instance("others", str(time.monotonic_ns())), permanent=True, timeout=4)
    except grpc.RpcError as error:
        api_error = parse_error(error)
        return api_error if not reasons or api_error.reason in reasons else None
    return None


def fill_disk(file: Path) -> None:
    """Appends to a file until the disk is full."""
    with open(file, "ab", buffering=0) as ballast:
        for size in (1 << 20, 4 << 10):
            try:
                while ballast.write(b"\1" * size) == size:
                    pass
            except OSError:
                pass
