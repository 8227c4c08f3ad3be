"""Runs the checks and prints one line for each."""

from __future__ import annotations

import argparse
import atexit
import os
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

import grpc

from .checks import CHECKS, CheckFailed, CheckSkipped
from .client import parse_error
from .load import stop_background_clients
from .logs import LogScanner, format_unexpected_lines
from .stubs import generate_stubs

REPO_ROOT = Path(__file__).resolve().parents[2]
DEFAULT_SEED = 1


class Harness:
    """State shared by all checks: the binary, a working directory, the seed and reusable clusters."""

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


def main() -> int:
    """Runs the checks selected on the command line and returns the exit code."""
    arguments = _parse_arguments()
    from . import import_check_modules

    import_check_modules()
    if arguments.list:
        print("\n".join(check.name for check in CHECKS))
        return 0
    selected = select_checks(arguments.only)
    if selected is None:
        return 2
    if arguments.self_test:
        from . import self_test

        return self_test.main()

    harness = new_harness("prove", arguments.seed)
    harness.threads = arguments.threads
    print(f"# seed {harness.seed}, binary {harness.binary}", flush=True)
    return run_all(harness, selected, arguments)


def new_harness(name: str, seed: int | None = None) -> Harness:
    """Creates a harness in a temporary directory. Its processes are killed when this program exits."""
    binary = os.environ.get("ROSTER_BIN") or str(REPO_ROOT / "bin" / "roster")
    if not os.access(binary, os.X_OK):
        print(f"{name}: {binary} not found; run scripts/build or set ROSTER_BIN", file=sys.stderr)
        sys.exit(2)
    root = Path(tempfile.mkdtemp(prefix=f"roster-{name}-"))
    root.chmod(0o755)
    generate_stubs(REPO_ROOT / "proto", root / "stubs")
    harness = Harness(os.path.realpath(binary), root, DEFAULT_SEED if seed is None else seed)
    atexit.register(harness.close)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    signal.signal(signal.SIGALRM, raise_time_limit_exceeded)
    return harness


def run_all(harness: Harness, selected, arguments) -> int:
    started_at = time.monotonic()
    passed = failed = skipped = 0
    try:
        for check in selected:
            verdict, summary = _run_check(harness, check)
            unexpected_logs = harness.unexpected_logs(check.expected_logs)
            if verdict == "PASS" and unexpected_logs:
                verdict, summary = "FAIL", _one_line(format_unexpected_lines(unexpected_logs))
            passed += verdict == "PASS"
            failed += verdict == "FAIL"
            skipped += verdict == "SKIP"
            print(verdict, check.name, summary, flush=True)
    except KeyboardInterrupt:
        failed += 1
        print("FAIL interrupted", flush=True)
    harness.close()
    # Catch unexpected log lines written during shutdown.
    unexpected_logs = harness.unexpected_logs({})
    if unexpected_logs:
        failed += 1
        print("FAIL logs-at-the-end", _one_line(format_unexpected_lines(unexpected_logs)), flush=True)
    print(f"# {time.monotonic() - started_at:.0f} s")
    if arguments.keep or failed:
        print(f"# data and logs: {harness.root}")
    else:
        shutil.rmtree(harness.root, ignore_errors=True)
    print(f"{passed} passed, {failed} failed" + (f", {skipped} skipped" if skipped else ""))
    return 1 if failed or not passed else 0


def _run_check(harness: Harness, check) -> tuple:
    started_at = time.monotonic()
    try:
        signal.alarm(check.timeout_s)
        try:
            summary = check.run(harness)
        finally:
            signal.alarm(0)
            stop_background_clients()
    except CheckSkipped as reason:
        return "SKIP", str(reason)
    except CheckFailed as failed:
        _save_traceback(harness, check.name)
        return "FAIL", _one_line(str(failed))
    except grpc.RpcError as error:
        _save_traceback(harness, check.name)
        try:
            text = str(parse_error(error))
        except CheckFailed as failed:
            text = str(failed)
        return "FAIL", _one_line(f"RPC failed: {text}")
    except TimeLimitExceeded:
        _save_traceback(harness, check.name)
        return "FAIL", f"timed out after {check.timeout_s} s"
    except Exception as error:  # noqa: BLE001 - the other checks must still run
        _save_traceback(harness, check.name)
        return "FAIL", _one_line(f"{type(error).__name__}: {error}")
    return "PASS", _one_line(f"{summary or 'ok'} [{time.monotonic() - started_at:.1f} s]")


def _one_line(text: str) -> str:
    """Collapses `text` to a single line and truncates it to 400 characters."""
    text = " ".join(text.split())
    return text if len(text) <= 400 else text[:397] + "..."


def _save_traceback(harness: Harness, name: str) -> None:
    """Writes the traceback of a failure next to the logs."""
    directory = harness.root / "failures"
    directory.mkdir(exist_ok=True)
    (directory / f"{name}.txt").write_text(traceback.format_exc())


def select_checks(only) -> list | None:
    if not only:
        return list(CHECKS)
    selected = []
    for pattern in only:
        matching = [check for check in CHECKS if check.name == pattern or check.name.startswith(pattern + "-")]
        if not matching:
            print(f"prove: unknown check {pattern}; use --list to see all checks", file=sys.stderr)
            return None
        selected += [check for check in matching if check not in selected]
    return [check for check in CHECKS if check in selected]


def _parse_arguments():
    parser = argparse.ArgumentParser(prog="scripts/prove", description="Tests Roster against real processes.")
    parser.add_argument("--only", nargs="+", metavar="NAME", help="run only these checks; NAME may also be a prefix")
    parser.add_argument("--list", action="store_true", help="print the names of all checks and exit")
    parser.add_argument("--seed", type=int, help=f"random seed (default: {DEFAULT_SEED})")
    parser.add_argument("--keep", action="store_true", help="keep data and logs even if all checks pass")
    parser.add_argument("--threads", type=int, help="the number of threads with which each node serves clients")
    parser.add_argument("--self-test", action="store_true", help="test the harness itself; needs no server")
    return parser.parse_args()
