"""Starts `roster agent`, and clusters with mounts."""

from __future__ import annotations

import re
from pathlib import Path

from prove.checks import poll, require
from prove.cluster import Cluster, child_env, free_port

PROTOCOLS = ("consul", "dns", "redis", "zookeeper")


class Agent:
    """An agent that serves `protocols`, and optionally Eureka. It keeps its ports and its data across restarts."""

    def __init__(
        self,
        harness,
        endpoints: str,
        *flags,
        name: str = "host1",
        config: str | None = None,
        eureka=False,
        protocols=PROTOCOLS,
        binary: Path | None = None,
    ):
        self.name = name
        self.ports = {protocol: free_port() for protocol in protocols}
        if eureka:
            self.ports["eureka"] = free_port()
        self.process = harness.new_process("agent")
        directory = harness.new_dir("agent")
        self._command = [binary or harness.binary, "agent", "--endpoints", endpoints, *flags]
        self.data_dir = directory / "data"
        self._command += ["--data-dir", self.data_dir]
        for protocol in self.ports:
            self._command += [f"--{protocol}", self.address(protocol)]
        if config is not None:
            (directory / "agent.toml").write_text(config)
            self._command += ["--config", directory / "agent.toml"]

    def address(self, protocol: str) -> str:
        """Returns the `host:port` of a protocol."""
        return f"127.0.0.1:{self.ports[protocol]}"

    def start(self, wait: bool = True) -> "Agent":
        """Starts the agent, and waits until it has loaded the registry."""
        offset = len(self.process.output())
        self.process.spawn([*self._command, "--name", self.name], child_env())

        def is_ready():
            output = self.process.output()[offset:]
            require(self.process.alive, f"the agent exited: {output[-300:]}")
            return re.search(r"INFO .*: ready\b", output)

        if wait:
            poll("the agent is ready", is_ready, 20)
        return self

    def close(self) -> None:
        """Kills the agent with SIGKILL."""
        self.process.kill()


def start_cluster(harness, name: str, mounts: Path | None = None, **options) -> Cluster:
    """Starts a cluster whose nodes serve the etcd mounts in the file `mounts`, by default cluster/mounts.toml."""
    cluster = harness.new_cluster(name, **options)
    for server in cluster:
        server.flags["config"] = mounts or harness.repo_root / "cluster" / "mounts.toml"
    return cluster.start()


def shared_agent(harness) -> Agent:
    """Returns an agent of the shared cluster, with the default mounts. Checks must not inject faults into either."""
    return harness.fixture("agent", lambda: Agent(harness, harness.healthy_cluster().endpoints).start())
