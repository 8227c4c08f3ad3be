"""Runs drivers: small programs that wrap a client library, so that one table of scenarios tests all libraries.

A driver takes its configuration from ROSTER_ENDPOINTS, ROSTER_NAMESPACE, ROSTER_CA, ROSTER_TOKEN, ROSTER_TOKEN_FILE and
ROSTER_REGISTER, and uses one client for everything. It reads one JSON object per line from stdin, answers each with one
line on stdout, logs to stderr, and exits with 0 at the end of its input.

Each request has an `op`, and the `name` by which the test refers to a registration or discovery. `?` marks optional
fields, which default to the library's defaults.

    op        further fields of the request                       response
    register  service, port, id?, ttl_ms?, weight?, zone?,        {"id": ID}, once the instance is registered
              address?
    update    weight?, status? ("up" or "down")                   {}; the change may still be on its way
    state                                                         {"state": STATE, "reason": REASON or null}
    drain                                                         {}, once the library's drain has returned
    discover  service, policy?, zone?, port_name?, cache_file?,   {}, once there is a list
              empty_grace_ms?, datacenter?, tags?, version?,
              metadata?
    view                                                          {"ids": [ID, …] sorted, "age_ms": NUMBER or null}
    origin                                                        {"datacenter": NAME or null}
    pick      count, then? ("hold" or "refuse")                   {"addresses": ["HOST:PORT", …]}
    release                                                       {}, after ending all picks that are held
    close                                                         {}, after deregistering, or ending the discovery
    fail, panic                                                   only in Rust: {} after `fail`; no response

STATE is "registering", "registered", "lost" or "failed". REASON is that of a failed registration, such as "FENCED". The
policies are "round_robin", "weighted" and "least_load". A pick ends before the next one, unless it is held as a call in
flight. "refuse" reports it as refusing connections. A discovery selects the instances that have all of `tags` (a list),
the `version`, and all entries of `metadata` (an object).

If the library returns an error, the response is {"error": TEXT}. The text contains the node's reason, if there is one,
and the name of the service if there is no instance to pick.
"""

import json
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from prove.cluster import child_env
from prove.runner import REPO_ROOT

from . import go_tools

TIMEOUT_S = 60
LIBRARY = REPO_ROOT / "clients/python/src"
PYTHON_DRIVER = Path(__file__).with_name("python_driver.py")
TARGET_DIR = Path(os.environ.get("CARGO_TARGET_DIR", REPO_ROOT / "target"))
COMMANDS = {
    "sync": [sys.executable, PYTHON_DRIVER, "sync"],
    "asyncio": [sys.executable, PYTHON_DRIVER, "asyncio"],
    "rust": [TARGET_DIR / "debug/examples/library-driver"],
    "go": [TARGET_DIR / "go/library-driver"],
}
# The default tier installs no Go.
KINDS = ["asyncio", "rust", pytest.param("go", marks=pytest.mark.full)]
# Python's synchronous API only wraps the one for asyncio, so it runs the scenarios that reach each of its methods.
SYNC = pytest.param("sync", marks=pytest.mark.full)
with_sync = pytest.mark.parametrize("start_driver", [SYNC, *KINDS], indirect=True)


class DriverError(Exception):
    """The library has returned an error."""


def library_env(**variables) -> dict:
    """Returns the environment of a program that imports the Python library from the checkout."""
    return child_env(**{"PYTHONPATH": str(LIBRARY), **{name: str(value) for name, value in variables.items()}})


class Driver:
    """A running driver. `driver.OP(name, **fields)` sends a request and returns the response."""

    def __init__(self, kind: str, log: Path, prefix=(), **variables):
        self.log = log
        if kind == "go":
            go_tools.build_driver(*COMMANDS[kind])
            variables = {**go_tools.RUN_VARIABLES, **variables}
        with log.open("ab") as stderr:
            self.process = subprocess.Popen(
                [*prefix, *COMMANDS[kind]],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                env=library_env(**variables),
                text=True,
            )

    def __getattr__(self, op: str):
        return lambda name, **fields: self.request({"op": op, "name": name, **fields})

    def request(self, request: dict) -> dict:
        print(json.dumps(request, default=str), file=self.process.stdin, flush=True)
        assert select.select([self.process.stdout], [], [], TIMEOUT_S)[0], f"no response to {request}"
        line = self.process.stdout.readline()
        assert line, f"the driver has exited: {self.log.read_text()}"
        response = json.loads(line)
        if "error" in response:
            raise DriverError(response["error"])
        return response

    def ids(self, name: str) -> list:
        return self.view(name)["ids"]

    def ports(self, name: str, count: int, **fields) -> list:
        """Picks `count` times, and returns the port numbers."""
        addresses = self.pick(name, count=count, **fields)["addresses"]
        return [int(address.rpartition(":")[2]) for address in addresses]

    def pause(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()
        log = self.log.read_text()
        assert not go_tools.CRASH.search(log), log
