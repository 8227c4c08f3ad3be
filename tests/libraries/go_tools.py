"""Builds the Go library's programs, with the race detector."""

import fcntl
import functools
import re
import shutil
from pathlib import Path

from install.commands import run
from prove.go_client import DEBIAN_GOPATH
from prove.runner import REPO_ROOT

LIBRARY = REPO_ROOT / "clients/go"
MODULE = "roster.invalid/roster"
# Without a proxy, a dependency beyond the standard library fails the build.
BUILD_VARIABLES = {"GO111MODULE": "on", "GOPROXY": "off", "GOFLAGS": "-buildvcs=false", "GOWORK": "off"}
# The tests replace the C library's resolver, which Go's own doesn't call.
RUN_VARIABLES = {"GORACE": "halt_on_error=1 atexit_sleep_ms=0", "GODEBUG": "netdns=cgo"}
CRASH = re.compile(r"^(WARNING: DATA RACE|panic: |fatal error: )", re.MULTILINE)


def go(*arguments, cwd: Path = LIBRARY, **variables) -> str:
    assert shutil.which("go"), "Go is missing: run scripts/setup --full"
    return run("go", *arguments, cwd=cwd, **{**BUILD_VARIABLES, **variables})


@functools.cache
def build_driver(binary: Path) -> None:
    """The first of pytest's workers builds it. For the others, Go finds it up to date."""
    binary.parent.mkdir(parents=True, exist_ok=True)
    with binary.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        go("build", "-race", "-o", binary, "./internal/cmd/driver")


def with_grpc(directory: Path):
    """Returns a function like `go` for a copy of both modules, in GOPATH mode with Debian's grpc-go."""
    copy = shutil.copytree(LIBRARY, directory / "src" / MODULE)
    return functools.partial(go, cwd=copy, GO111MODULE="off", GOPATH=f"{directory}:{DEBIAN_GOPATH}")
