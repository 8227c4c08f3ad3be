"""Runs the commands that a user would type."""

import os
import re
import subprocess
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
# Long enough for Cargo to compile RocksDB.
TIMEOUT_S = 3600
COLOR = re.compile(r"\x1b\[[0-9;]*m")


def run(*command: str | Path, cwd: Path | None = None, **variables: str | Path) -> str:
    """Runs a command that must succeed, with additional environment variables. Returns its stdout and stderr."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("ROSTER_", "COMPOSE_"))}
    result = subprocess.run(
        command,
        cwd=cwd,
        env={**inherited, **variables},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert result.returncode == 0, f"{command} exited with {result.returncode}:\n{result.stdout[-6000:]}"
    return COLOR.sub("", result.stdout).strip()


def succeeds(*command: str | Path) -> bool:
    """Returns True if the program exists and exits with 0."""
    try:
        return subprocess.run(command, capture_output=True, timeout=TIMEOUT_S).returncode == 0
    except FileNotFoundError:
        return False


def copy_checkout(destination: Path) -> Path:
    """Copies the checkout, with its uncommitted changes but without ignored files."""
    destination.mkdir(parents=True, exist_ok=True)
    names = run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=CHECKOUT).split("\0")
    files = [name for name in names if (CHECKOUT / name).is_file()]
    run("cp", "--archive", "--parents", *files, destination, cwd=CHECKOUT)
    return destination
