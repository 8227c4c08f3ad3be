"""Checks how a cluster behaves when a node's log output or API threads are blocked."""

from __future__ import annotations

import os
import threading
import time

from .checks import CheckFailed, check, poll, require
from .client import list_all, new_instance, register
from .disk import delay_syscalls, disk_cluster
from .failures import MAX_OUTAGE_MS, max_write_gap_ms
from .load import BackgroundWriter

WRITE_DURATION_S = 5.0
# The time to wait for a new leader. The watchdog transfers leadership after 2 s.
TRANSFER_TIMEOUT_S = 6.0
# The time to wait for the blocked node to exit. The watchdog terminates the process after 10 s.
EXIT_TIMEOUT_S = 25.0
# Long enough to keep the threads blocked for the whole check.
BLOCK_DURATION_S = 90.0
DROPPED_LINES_METRIC = "roster_log_lines_dropped_total"
API_STUCK_MESSAGE = "the threads that serve clients were unresponsive"


def create_full_pipe() -> tuple:
    """Creates a pipe whose buffer is full. Returns both ends."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    try:
        while os.write(writer, b"\n" * 4096):
            pass
    except BlockingIOError:
        pass
    os.set_blocking(writer, True)
    return reader, writer


@check("unread-log-output-blocks-no-node")
def full_log_pipe_does_not_block_nodes(harness):
    """Every node's stderr is a full pipe. The nodes still start and commit writes, but drop log lines. Once the pipe is
    drained, the log reports how many lines were dropped."""
    cluster = harness.new_cluster("unread", log_level="roster=trace,h2=debug")
    pipes = {}
    try:
        for server in cluster:
            pipes[server.name], server.stderr = create_full_pipe()
        cluster.start()
        leader = cluster.leader()
        writers = [BackgroundWriter([server.node], "unread", server.name) for server in cluster]
        for writer in writers:
            writer.start()
        poll("log lines are dropped", lambda: leader.metric(DROPPED_LINES_METRIC) > 0, 60)
        poll("each node commits writes", lambda: all(writer.acknowledged_at for writer in writers), 20)
        started_at = time.monotonic()
        poll("writes continue", lambda: min(w.acknowledged_at[-1] for w in writers) > started_at + WRITE_DURATION_S, 30)
        for writer in writers:
            writer.stop()
        gap = max_write_gap_ms(writers)
        require(gap < MAX_OUTAGE_MS, f"no write for {gap:.0f} ms")
        dropped = leader.metric(DROPPED_LINES_METRIC)
        reader = PipeReader(pipes[leader.name])
        poll("the log reports dropped lines", lambda: "log lines were dropped" in reader.text(), 10)
        total = sum(len(writer.acknowledged) for writer in writers)
        code, _ = leader.terminate()
        require(code == 0, f"SIGTERM: exit code {code}")
        poll("the shutdown message is logged", lambda: "roster::server: stopped" in reader.text(), 5)
        return f"gap {gap:.0f} ms, {total} acknowledged, {dropped} lines dropped"
    finally:
        cluster.close()
        for server in cluster:
            if server.name in pipes:
                os.close(pipes[server.name])
                os.close(server.stderr)


class PipeReader:
    """Reads a pipe on a separate thread."""

    def __init__(self, pipe: int):
        self._buffer = b""
        self._pipe = os.dup(pipe)
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        with open(self._pipe, "rb", buffering=0) as pipe:
            while data := pipe.read(65536):
                self._buffer += data

    def text(self) -> str:
        """Returns everything that was read so far."""
        return self._buffer.decode(errors="replace")


@check(
    "leader-with-stuck-api-threads-is-replaced",
    timeout_s=150,
    expected_logs={
        "request handling has stalled": "the check blocks the API threads",
        "stopping after a fatal error": "the check blocks the API threads, so the node exits",
    },
)
def leader_with_stuck_api_threads_is_replaced(harness):
    """The leader's API threads are blocked while its Raft threads keep running. Another node must take over, and the
    old leader must then exit."""
    cluster = disk_cluster(harness)
    leader = cluster.leader()
    others = cluster.others(leader.name)
    register(leader.node, new_instance("stuck", "before"), permanent=True)
    writers = [BackgroundWriter([server.node], "stuck", server.name) for server in others]
    for writer in writers:
        writer.start()
    poll("the initial writes are acknowledged", lambda: min(len(w.acknowledged) for w in writers) >= 20, 20)
    tracer = delay_syscalls(harness, leader, "epoll_wait,epoll_pwait,futex", BLOCK_DURATION_S, thread="api")
    started_at = time.monotonic()
    try:
        names = [server.name for server in others]
        poll(
            "a new leader is elected",
            lambda: cluster.leader(among=names, timeout_s=0.5).name != leader.name,
            TRANSFER_TIMEOUT_S,
        )
        transfer_s = time.monotonic() - started_at
        poll("the process logs the cause", lambda: API_STUCK_MESSAGE in leader.output(), EXIT_TIMEOUT_S)
        exit_s = time.monotonic() - started_at
    finally:
        # The process can't exit while strace is delaying its threads.
        tracer.kill()
    code = leader.wait(10)
    require(code != 0, "the stuck leader exited with 0")
    for writer in writers:
        writer.stop()
    gap = max_write_gap_ms(writers)
    cluster.heal()
    for server in cluster:
        records = list_all(server.node)[1]
        for writer in writers:
            writer.assert_none_missing(records)
    if not transfer_s < exit_s:
        raise CheckFailed("the process exited before the leadership was transferred")
    return f"new leader after {transfer_s:.1f} s, gap {gap:.0f} ms, exit {code} after {exit_s:.1f} s"
