"""Runs the programs `consul_*.py` with the oldest and the newest libraries, all at the same time."""

from __future__ import annotations

import json
import os
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

from prove.checks import assert_equal, check, poll, require
from prove.cluster import Process

from ..agent import Agent
from .support import (
    TIMEOUT_S,
    add_instance,
    env_without_proxy,
    instances,
    own_agent,
    wait_for,
    wait_for_statuses,
)

PROGRAMS = Path(__file__).parents[1] / "programs"


def printed(process: Process) -> list:
    """Returns the JSON values that a program has printed."""
    lines = process.output().splitlines(keepends=True)
    return [json.loads(line) for line in lines if line[0] in '["' and line.endswith("\n")]


def last_printed(process: Process):
    require(values := printed(process), f"the program printed only {process.output()[-300:]!r}")
    return values[-1]


class Variant:
    """One program with one version of its libraries. It runs two servers and a watcher of its own service."""

    def __init__(self, harness, stack: ExitStack, agent: Agent, style: str, version: str):
        python = sys.executable if version == "newest" else Path(os.environ["ROSTER_OLD_VENV"], "bin", "python")
        self.service = f"{style}-{version}"
        self._harness, self._stack, self._agent = harness, stack, agent
        self._command = [python, PROGRAMS / f"consul_{style}.py", "127.0.0.1"]
        self.watcher = self.start("consul", "watch")
        self.tcp = self.start("consul", "serve", f"{self.service}-tcp", "127.0.0.2", "tcp")
        self.http = self.start("consul", "serve", f"{self.service}-http", "127.0.0.3", "http")

    def start(self, protocol: str, command: str, *arguments) -> Process:
        process = self._harness.new_process(f"{self.service}-{command}")
        arguments = [self._agent.ports[protocol], command, self.service, *arguments]
        process.spawn([*self._command, *arguments], env_without_proxy())
        self._stack.callback(process.kill)
        return process

    def endpoints(self) -> list[str]:
        """Returns the `address:port` of both servers."""
        return [poll("a server has registered", lambda: last_printed(p), TIMEOUT_S) for p in (self.tcp, self.http)]

    def wait_for_watcher(self, *endpoints: str) -> None:
        wait_for(f"the watcher of {self.service}", lambda: last_printed(self.watcher), sorted(endpoints))


@check("programs")
def programs_work_and_survive_a_killed_agent(harness):
    cluster, native = harness.healthy_cluster(), "10.0.0.1:8080"
    with own_agent(harness, cluster, name="apps") as agent, ExitStack() as stack:
        variants = [Variant(harness, stack, agent, s, v) for s in ("sync", "asyncio") for v in ("oldest", "newest")]
        for variant in variants:
            variant.wait_for_watcher(*variant.endpoints())
            records = instances(cluster, variant.service).values()
            listed = sorted(f"{record['address']}:{record['ports'][0]['number']}" for record in records)
            assert_equal(listed, variant.endpoints(), f"endpoints of {variant.service} in Roster")

        # This change happens while the watchers have no agent.
        agent.close()
        seen = [len(printed(variant.watcher)) for variant in variants]
        for variant in variants:
            add_instance(cluster, f"{variant.service}/native", "10.0.0.1")
        agent.start()
        for variant, count, resolver in zip(variants, seen, [variant.start("dns", "resolve") for variant in variants]):
            expected = [native, *variant.endpoints()]
            variant.wait_for_watcher(*expected)
            assert_equal(printed(variant.watcher)[count:], [expected], f"lists of {variant.service} after the restart")
            resolver.wait(TIMEOUT_S)
            assert_equal(last_printed(resolver), expected, f"pairs of A and SRV records of {variant.service}")

        for variant in variants:
            variant.tcp.kill()
            variant.http.signal(signal.SIGTERM)
        for variant in variants:
            assert_equal(variant.http.wait(TIMEOUT_S), 0, f"exit code of {variant.service}")
            wait_for_statuses(cluster, variant.service, {"native": "UP", f"{variant.service}-tcp:apps": "DOWN"})
            variant.wait_for_watcher(native)
    return "sync and asyncio, oldest and newest: register, watch, resolve, crash and deregister"
