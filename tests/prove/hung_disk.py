"""Makes the leader's disk writes hang. Another node must take over, and the old leader must exit."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

from .checks import CheckSkipped, check, poll, require
from .client import list_all, new_instance, register
from .disk import SYNC_SYSCALLS, delay_syscalls, disk_cluster, power_cut_cluster, run_command
from .failures import MAX_OUTAGE_MS, max_write_gap_ms
from .load import BackgroundWriter

# A node treats a write as hung after 10 s.
HANG_THRESHOLD_S = 10.0
# The extra 5 s allows for detection latency and busy machines.
DETECTION_TIMEOUT_S = HANG_THRESHOLD_S + 5.0
# Longer than the whole check, so from the node's point of view the fsync never returns.
BLOCK_DURATION_S = 90.0
HANG_MESSAGE = "a disk write has been pending for"
EXPECTED_LOGS = {"stopping after a fatal error": "the check blocks the leader's disk, so the leader exits"}


class LeaderUnderLoad:
    """A leader under write load, with all writes sent through its followers."""

    def __init__(self, cluster, service: str):
        self.cluster = cluster
        self.leader = cluster.leader()
        self.others = [server.node for server in cluster.others(self.leader.name)]
        register(self.leader.node, new_instance(service, "before"), permanent=True)
        self.writers = [BackgroundWriter(self.others[i:] + self.others[:i], service, f"w{i}") for i in range(2)]
        for writer in self.writers:
            writer.start()
        poll("the initial writes are acknowledged", lambda: min(len(w.acknowledged) for w in self.writers) >= 20, 20)

    def wait_for_successor(self, since: float) -> float:
        """Waits until a new leader is elected. Returns how long that took."""
        names = [server.name for server in self.cluster.others(self.leader.name)]

        def has_new_leader():
            return self.cluster.leader(among=names, timeout_s=0.5).name != self.leader.name

        poll("a new leader is elected", has_new_leader, max(0.0, since + DETECTION_TIMEOUT_S + 3.0 - time.monotonic()))
        failover_s = time.monotonic() - since
        require(failover_s >= HANG_THRESHOLD_S * 0.9, f"the leader was replaced after only {failover_s:.1f} s")
        return failover_s

    def finish(self) -> str:
        """Stops the writers, heals the cluster, and verifies that no write is missing. Returns a summary."""
        last_write_at = max(timestamp for writer in self.writers for timestamp in writer.acknowledged_at)
        for writer in self.writers:
            poll("writes continue", lambda w=writer: w.acknowledged_at[-1] > last_write_at + 1.0, 20)
            writer.stop()
        self.cluster.heal()
        for server in self.cluster:
            records = list_all(server.node)[1]
            for writer in self.writers:
                writer.assert_none_missing(records)
        self.cluster.assert_same_state()
        gap = max_write_gap_ms(self.writers)
        require(gap < MAX_OUTAGE_MS, f"no write for {gap:.0f} ms")
        total = sum(len(writer.acknowledged) for writer in self.writers)
        return f"gap {gap:.0f} ms, {total} acknowledged, 0 missing"


def main_thread_state(server) -> str:
    """Returns the state of the server's main thread, from /proc. `Z` (zombie) means that the thread has exited."""
    stat = Path(f"/proc/{server.pid}/stat").read_text(encoding="utf-8")
    return stat.rpartition(")")[2].split()[0]


@check("leader-with-hung-sync-is-replaced", timeout_s=150, expected_logs=EXPECTED_LOGS)
def leader_with_hung_sync_is_replaced(harness):
    """The leader's fsyncs hang. It must exit with an error that names the cause, another node must take over, and no
    acknowledged write may be lost."""
    workload = LeaderUnderLoad(disk_cluster(harness), "hung")
    leader = workload.leader
    tracer = delay_syscalls(harness, leader, SYNC_SYSCALLS, BLOCK_DURATION_S)
    blocked_at = time.monotonic()
    try:
        poll("the log names the cause", lambda: HANG_MESSAGE in leader.output(), DETECTION_TIMEOUT_S)
        detection_s = time.monotonic() - blocked_at
        failover_s = workload.wait_for_successor(blocked_at)
    finally:
        # The process can't exit while strace is delaying its threads.
        tracer.kill()
    code = leader.wait(10)
    require(code > 0, f"got exit code {code}, want a positive one")
    return (
        f"cause logged after {detection_s:.1f} s, new leader after {failover_s:.1f} s, exit {code}, {workload.finish()}"
    )


@check("leader-with-frozen-disk-is-replaced", timeout_s=150, expected_logs=EXPECTED_LOGS)
def leader_with_frozen_disk_is_replaced(harness):
    """The leader's file system is frozen. Another node takes over within 15 s, even though the old leader can't finish
    exiting until the file system is thawed."""
    if not shutil.which("fsfreeze"):
        raise CheckSkipped("needs fsfreeze")
    fixture = power_cut_cluster(harness)
    workload = LeaderUnderLoad(fixture.cluster, "frozen")
    leader = workload.leader
    mountpoint = fixture.images[leader.name].mountpoint
    run_command("fsfreeze", "--freeze", mountpoint)
    frozen_at = time.monotonic()
    try:
        failover_s = workload.wait_for_successor(frozen_at)
        require(HANG_MESSAGE in leader.output(), f"the log omits the cause: {leader.output()[-300:]!r}")
        poll("the main thread has exited", lambda: main_thread_state(leader) == "Z", 10)
    finally:
        run_command("fsfreeze", "--unfreeze", mountpoint)
    code = leader.wait(10)
    require(code > 0, f"got exit code {code}, want a positive one")
    summary = workload.finish()
    harness.close_fixture("power")
    return f"new leader after {failover_s:.1f} s, exit {code}, {summary}"
