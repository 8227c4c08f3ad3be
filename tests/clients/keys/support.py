"""Commands and lock holders that the checks of keys share."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from pathlib import Path

from prove.checks import assert_equal, poll, require
from prove.cluster import Cluster, Process, child_env

TIMEOUT_S = 20
OLD_PYTHON = Path(os.environ["ROSTER_OLD_VENV"], "bin", "python")
BUSY, LOST = 5, 6


def environment(cluster: Cluster, endpoints: str | None = None) -> dict:
    """Returns an environment in which `roster` and `etcdctl` call the cluster."""
    endpoints = endpoints or cluster.endpoints
    env = child_env(ROSTER_ENDPOINTS=endpoints, ETCDCTL_ENDPOINTS=endpoints, no_proxy="*")
    directory = cluster.root / "bin"
    if not directory.exists():
        directory.mkdir()
        (directory / "roster").symlink_to(cluster.binary)
    return {**env, "PATH": f"{directory}:{env['PATH']}"}


def run(cluster: Cluster, *command, code: int = 0, input: bytes = b"", endpoints: str | None = None):
    """Runs a command, asserts its exit code, and returns the result, with bytes as output."""
    command = [part if isinstance(part, bytes) else str(part) for part in command]
    env = environment(cluster, endpoints)
    result = subprocess.run(command, input=input, env=env, capture_output=True, timeout=TIMEOUT_S, check=False)
    assert_equal(result.returncode, code, f"exit code of {str(command)[:200]} ({result.stderr[-300:]!r})")
    return result


def kv(cluster: Cluster, *arguments, **options) -> dict:
    """Runs `roster kv`, which must succeed, and returns its JSON output."""
    return json.loads(run(cluster, "roster", "-o", "json", "kv", *arguments, **options).stdout)


def put(cluster: Cluster, *arguments, **options) -> int:
    """Runs `roster kv put`, and returns the revision."""
    return int(kv(cluster, "put", *arguments, **options)["revision"])


def fails(cluster: Cluster, code: int, text: str, *arguments, **options) -> None:
    """Asserts that `roster` exits with `code`, prints nothing, and has `text` in its error."""
    result = run(cluster, "roster", *arguments, code=code, **options)
    require(text.encode() in result.stderr and not result.stdout, f"want only an error with {text!r}: {result}"[:600])


def start(harness, cluster: Cluster, *command, endpoints: str | None = None) -> Process:
    """Starts a command in the background."""
    process = harness.new_process(Path(command[0]).name)
    process.spawn(command, environment(cluster, endpoints))
    return process


def wait_for_text(process: Process, text: str) -> None:
    """Waits until a process has printed `text`."""
    poll(
        f"{process.log.stem} prints {text!r}",
        lambda: require(text in (out := process.output()), out[-300:]) or True,
        TIMEOUT_S,
    )


def line(cluster: Cluster, name: str) -> list[dict]:
    """Returns the keys of a lock or an election, the holder's first."""
    return sorted(kv(cluster, "get", "--prefix", f"{name}/")["keys"], key=lambda key: int(key["createRevision"]))


def wait_for_contenders(cluster: Cluster, name: str, length: int) -> list[dict]:
    """Waits until a lock has `length` keys, which must be at least 1, and returns them."""
    return poll(f"{name} has {length} keys", lambda: len(keys := line(cluster, name)) == length and keys, TIMEOUT_S)


def is_running(pid: int) -> bool:
    """Returns True if a process exists and isn't a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


class Holder:
    """Runs `roster lock` or `roster elect` with a command that is hard to stop. The command prints a message on SIGTERM
    but keeps running, and its child ignores the signal. At startup, the command prints `overlap` if the previous
    holder's command is still running."""

    SCRIPT = """
        for pid in $(cat "$2" 2>/dev/null); do grep -qs '^State:.[^Z]' /proc/$pid/status && echo overlap; done
        trap '' TERM; sleep 300 &
        trap 'echo got SIGTERM' TERM; trap 'exit 7' USR1
        echo $$ $! > "$2"; echo $ROSTER_FENCING_TOKEN $$ $! >> "$1"
        while kill -0 $!; do wait $!; done"""

    def __init__(self, harness, cluster: Cluster, name: str, *flags, verb: str = "lock", endpoints: str | None = None):
        self._starts = harness.new_dir("holder") / "starts"
        command = ["sh", "-c", self.SCRIPT, "sh", self._starts, cluster.root / f"{name}.pids"]
        self.process = start(harness, cluster, "roster", verb, name, *flags, "--", *command, endpoints=endpoints)

    def starts(self) -> list[list[int]]:
        """Returns the fencing token and the process ids of each start of the command."""
        text = self._starts.read_text() if self._starts.exists() else ""
        return [list(map(int, row.split())) for row in text.splitlines()]

    def wait_for_start(self, count: int = 1) -> int:
        """Waits until the command has started `count` times, and returns the last fencing token."""
        poll(
            "the command starts", lambda: require(len(self.starts()) >= count, self.process.output()) or True, TIMEOUT_S
        )
        return self.starts()[-1][0]

    def wait_until_waiting(self) -> "Holder":
        wait_for_text(self.process, "waiting for")
        return self

    @property
    def running(self) -> list[int]:
        """Returns the processes of the command that are running."""
        return [pid for _, *pids in self.starts() for pid in pids if is_running(pid)]

    def wait_until_stopped(self, timeout_s: float = TIMEOUT_S) -> None:
        poll("the command's processes are gone", lambda: not self.running, timeout_s, interval_s=0.01)

    def take_over_from(self, token: int) -> int:
        """Asserts that the command starts with a greater token, and only after the previous one has ended."""
        own = self.wait_for_start()
        require(own > token, f"got token {own} after {token}")
        require("overlap" not in self.process.output(), "the command started while the previous one was running")
        return own

    def expect_exit(self, code: int, text: str = "") -> None:
        assert_equal(self.process.wait(TIMEOUT_S), code, f"exit code ({self.process.output()[-300:]!r})")
        require(text in self.process.output(), f"want {text!r} in {self.process.output()[-300:]!r}")
        self.wait_until_stopped(2)

    def finish(self) -> None:
        """Makes the command exit, and asserts that it was still running."""
        self.process.signal(signal.SIGUSR1)
        self.expect_exit(7)
