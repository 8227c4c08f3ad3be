"""The harness, which owns the clusters and other processes of a test."""

from __future__ import annotations

import atexit
import os
import random
import signal
import sys
import tempfile
import traceback
from pathlib import Path

from .logs import INTERRUPTION_LOGS, LAST_NODE_LOGS, MIXED_VERSION_LOGS, LogScanner
from .stubs import generate_stubs

REPO_ROOT = Path(__file__).resolve().parents[2]
DEFAULT_SEED = 1


class Harness:
    """State shared by the checks of a file: the binary, a working directory, the seed and reusable clusters."""

    def __init__(self, binary: str, root: Path, seed: int):
        self.binary = binary
        self.root = root
        self.seed = seed
        self.repo_root = REPO_ROOT
        self.threads: int | None = None  # the value of `--threads` for the nodes of new clusters
        self.rng = random.Random(seed)
        self._clusters: list = []
        self._processes: list = []
        self._fixtures: dict = {}
        self._log_scanner = LogScanner()

    def new_dir(self, name: str) -> Path:
        """Creates a subdirectory for this run, adding a numeric suffix if `name` is taken."""
        path = self.root / name
        number = 1
        while path.exists():
            number += 1
            path = self.root / f"{name}-{number}"
        path.mkdir(parents=True)
        return path

    def new_cluster(self, name: str, **options):
        """Creates a cluster in its own directory, without starting it."""
        from .cluster import Cluster

        cluster = Cluster(self.binary, self.new_dir(name), **options)
        for server in cluster if self.threads else ():
            server.flags["threads"] = self.threads
        self._clusters.append(cluster)
        return cluster

    def unexpected_logs(self, expected: dict) -> list:
        """Returns the unexpected log lines of all processes since the last call."""
        servers = [server for cluster in self._clusters for server in (*cluster, *cluster.removed)]
        if any(server.was_signalled or server.cluster.proxied for server in servers):
            expected = INTERRUPTION_LOGS | expected
        if any(process.was_stopped_without_quorum for process in servers + self._processes):
            expected = LAST_NODE_LOGS | expected
        if any(server.started_binaries - {self.binary} for server in servers):
            expected = MIXED_VERSION_LOGS | expected
        return self._log_scanner.scan([process.log for process in servers + self._processes], expected)

    def new_process(self, name: str):
        """Creates a process without starting it. It is killed when the run finishes."""
        from .cluster import Process

        process = Process(self.root / "processes" / f"{name}-{len(self._processes)}.log")
        self._processes.append(process)
        return process

    def fixture(self, name: str, factory):
        """Returns the fixture called `name`, which checks share. Creates it with `factory` on first use."""
        if name not in self._fixtures:
            self._fixtures[name] = factory()
        return self._fixtures[name]

    def close_fixture(self, name: str) -> None:
        """Closes a shared fixture, so that the next check gets a new one."""
        fixture = self._fixtures.pop(name, None)
        if fixture is not None:
            fixture.close()

    def healthy_cluster(self):
        """Returns the shared three-node cluster. Checks must not inject faults into it."""
        cluster = self.fixture("healthy", lambda: self.new_cluster("healthy").start())
        cluster.heal()
        return cluster

    def close(self) -> None:
        """Stops all processes."""
        for name in list(self._fixtures):
            try:
                self.close_fixture(name)
            except Exception:  # noqa: BLE001 - keep going, so that the remaining processes are stopped
                traceback.print_exc()
        for process in self._processes:
            process.kill()
        for cluster in self._clusters:
            cluster.close()


class TimeLimitExceeded(Exception):
    """Raised when a check exceeds its timeout."""


def raise_time_limit_exceeded(*_):
    raise TimeLimitExceeded


def binary_under_test() -> str:
    return os.path.realpath(os.environ.get("ROSTER_BIN") or REPO_ROOT / "bin" / "roster")


def new_root(name: str) -> Path:
    """Creates a directory for a harness. Its path is short enough for Unix sockets, and other users can enter it."""
    root = Path(tempfile.mkdtemp(prefix=f"roster-{name}-"))
    root.chmod(0o755)
    return root


def new_harness(name: str) -> Harness:
    """Creates a harness for a program other than pytest. Its processes are killed when that program exits."""
    binary = binary_under_test()
    if not os.access(binary, os.X_OK):
        print(f"{name}: {binary} not found; run scripts/build or set ROSTER_BIN", file=sys.stderr)
        sys.exit(2)
    harness = Harness(binary, new_root(name), DEFAULT_SEED)
    generate_stubs(REPO_ROOT / "proto", harness.root / "stubs")
    atexit.register(harness.close)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    signal.signal(signal.SIGALRM, raise_time_limit_exceeded)
    return harness
