"""Disks that fill up. No node may exit, leases must be renewed, and deregistering instances must restore the
service."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import grpc

from .checks import Failed, Skipped, check, equal, poll, require
from .client import batch, grant, key, list_all, record, refusal_of, register, select
from .disk import command
from .failures import write_gap_ms
from .load import LeaseRenewer, Registrar, stop_leftovers
from .stubs import pb

DISK_MIB = 256
# 40 instances of 32 KB each make a request close to the size limit.
BATCH_SIZE = 40
# Longer than the nodes need to detect that nothing can be written.
TTL_S = 10.0
# Rejections must last this long before the disks are considered full, because a log purge can briefly free space.
REJECTION_PERIOD_S = 4.0
FILL_TIMEOUT_S = 90.0
RECOVERY_TIMEOUT_S = 30.0
# The longest acceptable write outage while a leader with a full disk transfers leadership.
MAX_GAP_MS = 3000
STARTUP_WAIT_MESSAGE = "disk full: waiting for space before starting"
EXPECTED_LOGS = {
    STARTUP_WAIT_MESSAGE: "the check starts a node on a full disk",
    "low disk space: free up space": "the check fills the disks",
    "disk full: log writes are paused": "the check fills a disk to the last byte",
    "no space for a snapshot": "the check fills the disks",
    "snapshot deferred: not enough disk space": "the check fills the disks",
    "cannot send snapshot": "the snapshot doesn't fit on the follower's disk",
    "low disk space: transferring leadership": "the leader's disk is full, and another node has space",
}


class SmallDisks:
    """A running three-node cluster. The named nodes keep their data on small tmpfs mounts."""

    def __init__(self, world, names):
        if os.geteuid() != 0:
            raise Skipped("mounting small file systems needs root")
        self.cluster = world.cluster("small-disks")
        self.mounted: dict = {}
        self._cleanup = ExitStack()
        try:
            for name in names:
                self._mount(name)
            self._cleanup.callback(self.cluster.close)
            self.cluster.start()
        except BaseException:
            self.close()
            raise

    def _mount(self, name: str) -> None:
        disk = self.cluster.root / f"{name}-disk"
        disk.mkdir()
        try:
            command("mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m,mode=0700", "tmpfs", disk)
        except Failed as failed:
            raise Skipped(f"tmpfs can't be mounted here: {failed}") from None
        self._cleanup.callback(command, "umount", disk)
        self.mounted[name] = disk
        self.cluster[name].data = disk / "data"

    def close(self) -> None:
        """Stops the nodes and unmounts their disks. Continues even if a step fails."""
        self._cleanup.close()

    def free_mib(self) -> list:
        """Returns the free space of each small disk."""
        stats = [os.statvfs(disk) for disk in self.mounted.values()]
        return [stat.f_bavail * stat.f_frsize >> 20 for stat in stats]

    def require_all_alive(self) -> None:
        """Fails if a node has exited."""
        exited = [f"{server.name}: {server.output()[-300:]!r}" for server in self.cluster if not server.alive]
        require(not exited, f"nodes exited: {exited}")


@contextmanager
def small_disks(world, *names: str):
    """Starts a cluster on small disks, and removes it after the check."""
    try:
        yield world.shared("small-disks", lambda: SmallDisks(world, names))
    finally:
        stop_leftovers()
        world.forget("small-disks")


def filler() -> dict:
    """Returns 32 KB of metadata that the log can't compress."""
    return {f"filler-{i}": os.urandom(2000).hex() for i in range(8)}


def fill(cluster) -> int:
    """Registers instances until all requests fail with DISK_FULL. Returns the number of registered instances."""
    registered, rejected_since = 0, None
    deadline = time.monotonic() + FILL_TIMEOUT_S
    while rejected_since is None or time.monotonic() < rejected_since + REJECTION_PERIOD_S:
        require(time.monotonic() < deadline, f"the disks are not full after {registered} instances")
        instances = [record("large", f"{registered + i:06}", metadata=filler()) for i in range(BATCH_SIZE)]
        try:
            batch(cluster.nodes[registered // BATCH_SIZE % 3], instances)
        except grpc.RpcError as error:
            refusal = refusal_of(error)
            require(refusal.reason == "DISK_FULL", f"rejected with {refusal}")
            rejected_since = rejected_since or time.monotonic()
            time.sleep(0.1)
            continue
        rejected_since = None
        registered += BATCH_SIZE
    return registered


def fill_and_recover(disks: SmallDisks) -> str:
    """Fills the disks, removes most instances, and waits until registrations are accepted again."""
    cluster = disks.cluster
    lease = grant(cluster.nodes[0], 5.0).lease.lease_id
    register(cluster.nodes[0], record("kept", "alive"), lease=lease)
    renewer = LeaseRenewer(cluster.nodes, [lease], 5.0)
    renewer.start()
    small = cluster[next(iter(disks.mounted))]
    poll("usable disk space is reported", lambda: small.metric("roster_disk_usable_bytes") > 100 << 20, 5)
    registered = fill(cluster)
    require(small.metric("roster_disk_usable_bytes") < 64 << 20, "a full disk reports usable space")
    free = disks.free_mib()
    disks.require_all_alive()

    removed = registered * 9 // 10
    calls = [
        cluster.nodes[i % 3].registry.Deregister.future(pb.DeregisterRequest(key=key("large", f"{i:06}")), timeout=20)
        for i in range(removed)
    ]
    for call in calls:
        call.result()
    removed_at = time.monotonic()

    def try_register():
        try:
            return register(cluster.nodes[1], record("after", "x"), permanent=True)
        except grpc.RpcError as error:
            raise Failed(str(refusal_of(error))) from None

    poll("registrations are accepted again", try_register, RECOVERY_TIMEOUT_S)
    recovery_s = time.monotonic() - removed_at
    disks.require_all_alive()
    renewer.stop().assert_none_lost()

    def count_remaining():
        try:
            return len(list_all(cluster.nodes[2], select("large"), page_size=20)[1])
        except grpc.RpcError as error:
            # The leadership is being transferred to a node with space.
            raise Failed(str(refusal_of(error))) from None

    equal(
        poll("the rest is listed", count_remaining, RECOVERY_TIMEOUT_S), registered - removed, "instances that are left"
    )
    cluster.assert_same_state()
    return f"{registered} instances of 32 KB, {free} MiB free; accepted {recovery_s:.1f} s after removing {removed}"


@check("full-disks-on-all-nodes", limit_s=160, logs=EXPECTED_LOGS)
def full_disks_on_all_nodes(world):
    """All disks fill up with instances. No node exits, leases are renewed, and deregistering instances restores the
    service."""
    with small_disks(world, "n1", "n2", "n3") as disks:
        return fill_and_recover(disks)


@check("full-disks-on-followers", limit_s=160, logs=EXPECTED_LOGS)
def full_disks_on_followers(world):
    """Two of three disks fill up. Registrations are rejected even if the leader has space, because no quorum does."""
    with small_disks(world, "n2", "n3") as disks:
        return fill_and_recover(disks)


@check("full-disk-of-leader-filled-by-others", limit_s=90, logs=EXPECTED_LOGS)
def full_disk_of_leader_filled_by_others(world):
    """Another program completely fills the leader's disk. Writes continue, and the node recovers once space is
    freed."""
    with small_disks(world, "n1", "n2", "n3") as disks:
        cluster = disks.cluster
        writers = [Registrar(cluster.nodes[i:] + cluster.nodes[:i], "others", f"w{i}") for i in range(2)]
        for writer in writers:
            writer.start()
        poll("writes", lambda: min(len(w.acknowledged) for w in writers) >= 50, 20)
        leader = cluster.leader()
        ballast = disks.mounted[leader.name] / "ballast"
        for _ in range(2):  # the second pass takes the space that the node freed from its reserve
            fill_disk(ballast)
            filled_at = time.monotonic()
            poll("writes continue", lambda f=filled_at: all(w.acknowledged_at[-1] > f + 3.0 for w in writers), 20)
        disks.require_all_alive()
        ballast.unlink()
        cluster.wait_ready()
        for writer in writers:
            writer.stop()
        gap = write_gap_ms(writers)
        require(gap < MAX_GAP_MS, f"no write for {gap:.0f} ms")
        for server in cluster:
            records = list_all(server.node)[1]
            for writer in writers:
                writer.assert_none_missing(records)
        cluster.assert_same_state()
        total = sum(len(writer.acknowledged) for writer in writers)
        return f"gap {gap:.0f} ms, {total} acknowledged, 0 missing"


@check("full-disks-on-all-nodes-filled-by-others", limit_s=90, logs=EXPECTED_LOGS)
def full_disks_on_all_nodes_filled_by_others(world):
    """Other programs completely fill all disks. At first, the nodes use their reserves for renewals and removals. Once
    those run out, writes stop, lease time pauses, and a restarted node waits for space. When space is freed, the
    cluster recovers without losing any leases."""
    with small_disks(world, "n1", "n2", "n3") as disks:
        cluster = disks.cluster
        lease = grant(cluster.nodes[0], TTL_S).lease.lease_id
        register(cluster.nodes[0], record("kept", "alive"), lease=lease)
        register(cluster.nodes[0], record("gone", "x"), permanent=True)
        renewer = LeaseRenewer(cluster.nodes, [lease], TTL_S)
        renewer.start()
        ballast = [disk / "ballast" for disk in disks.mounted.values()]
        for file in ballast:
            fill_disk(file)
        poll("registrations are rejected", lambda: registration_error(cluster.nodes[0], "DISK_FULL"), 10)
        cluster.nodes[1].registry.Deregister(pb.DeregisterRequest(key=key("gone", "x")), timeout=5)
        renewed_at = renewer.acknowledged_at[-1]
        poll("leases are renewed", lambda: renewer.acknowledged_at[-1] > renewed_at + 1.0, 10)

        def exhausted():
            for file in ballast:
                fill_disk(file)
            return not any(deregister_many(cluster.nodes))

        # Check twice, because a single failed round could just be a timeout.
        poll("nothing can be written any more", lambda: exhausted() and exhausted(), 60)
        filled_at = time.monotonic()
        poll("more than a TTL passes", lambda: time.monotonic() > filled_at + TTL_S * 1.5, TTL_S * 2)
        require(renewer.acknowledged_at[-1] < filled_at, "a lease was renewed although nothing can be written")
        restarted = cluster["n1"]
        restarted.kill()
        restarted.start()
        poll("a restarted node waits for space", lambda: STARTUP_WAIT_MESSAGE in restarted.output(), 10)
        disks.require_all_alive()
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
        return f"accepted again after {recovery_s:.1f} s, no lease lost"


def deregister_many(nodes) -> list:
    """Deregisters unknown instances, which adds nearly 1 MB to each log. Returns whether each call succeeded."""
    keys = [key(*(os.urandom(126).hex() for _ in range(3))) for _ in range(1000)]
    calls = [
        nodes[i % len(nodes)].registry.Deregister.future(pb.DeregisterRequest(key=unknown), timeout=4)
        for i, unknown in enumerate(keys)
    ]
    return [call.exception() is None for call in calls]


def registration_error(node, *reasons: str):
    """Attempts a registration and returns its error. Returns None on success, or if `reasons` is given and doesn't
    match."""
    try:
        register(node, record("others", "x"), permanent=True, timeout=4)
    except grpc.RpcError as error:
        refusal = refusal_of(error)
        return refusal if not reasons or refusal.reason in reasons else None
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
