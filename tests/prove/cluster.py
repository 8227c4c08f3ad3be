"""Starts, pauses and stops clusters of real `roster server` processes.

Each node has its own data directory and log file under the run directory. All waits poll with a deadline.
"""

from __future__ import annotations

import os
import random
import re
import signal
import socket
import subprocess
import threading
import time
from pathlib import Path

import grpc

from .checks import Failed, equal, http_get, poll, require
from .client import Node, Refusal, list_all, record, refusal_of, register
from .links import Links
from .stubs import pb

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 15.0
# Stay below the ephemeral port range, so that an outgoing connection can't take a killed node's port.
PORTS = range(15_000, 30_000)
_used_ports: set = set()


def free_port() -> int:
    """Returns a free loopback TCP port. No port is returned twice."""
    for port in random.SystemRandom().sample(PORTS, 500):
        if port in _used_ports:
            continue
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        _used_ports.add(port)
        return port
    raise Failed("no free port")


def environment(**extra) -> dict:
    """Returns the environment for a child process, with inherited ROSTER_* variables removed."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("ROSTER_")}
    return {**clean, "RUST_BACKTRACE": "1", **extra}


class Process:
    """A process that writes its output to a file."""

    def __init__(self, log: Path):
        self.log = log
        self.stderr: int = subprocess.STDOUT  # or a file descriptor
        self.popen: subprocess.Popen | None = None

    def spawn(self, command: list, env: dict | None = None, preexec=None, cwd=None) -> None:
        """Starts the process. Its output is appended to the log."""
        self.log.parent.mkdir(parents=True, exist_ok=True)
        with open(self.log, "ab") as out:
            self.popen = subprocess.Popen(
                [str(part) for part in command],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=self.stderr,
                env=environment() if env is None else env,
                start_new_session=True,
                preexec_fn=preexec,
                cwd=cwd,
            )

    @property
    def pid(self) -> int:
        """Returns the process id."""
        return self.popen.pid

    @property
    def alive(self) -> bool:
        """Returns True if the process is running or paused."""
        return self.popen is not None and self.popen.poll() is None

    def signal(self, number: int) -> None:
        """Sends a signal, if the process is still running."""
        if self.alive:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Kills the process with SIGKILL and waits for it to exit."""
        if self.alive:
            self.signal(signal.SIGKILL)
            self.popen.wait(10)

    def wait(self, within_s: float) -> int:
        """Waits for the process to exit and returns its exit code, or -N if signal N killed it."""
        try:
            return self.popen.wait(within_s)
        except subprocess.TimeoutExpired:
            raise Failed(f"{self.log.stem} is still running after {within_s:g} s") from None

    def output(self) -> str:
        """Returns the whole output."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""


class Server(Process):
    """One node of a cluster."""

    def __init__(self, cluster: "Cluster", name: str):
        super().__init__(cluster.root / "logs" / f"{name}.log")
        self.cluster = cluster
        self.name = name
        self.data = cluster.root / name
        self.client_port = free_port()
        self.peer_port = free_port()
        self.advertised_port = free_port() if cluster.proxied else self.peer_port
        self.node: Node | None = None

    @property
    def client_address(self) -> str:
        """Returns the address for clients."""
        return f"127.0.0.1:{self.client_port}"

    def metric(self, name: str) -> int:
        """Returns the value of an integer metric."""
        with http_get(f"http://{self.client_address}/metrics") as page:
            return int(re.search(rf"^{name} (\d+)$", page.read().decode(), re.MULTILINE).group(1))

    def command(self, **overrides) -> list:
        """Returns the command line. `overrides` replaces flags by name (`data_dir=…`); a value of None removes the
        flag."""
        flags = {
            "name": self.name,
            "data_dir": self.data,
            "client_addr": self.client_address,
            "peer_addr": f"127.0.0.1:{self.peer_port}",
            "peer_advertise_addr": f"127.0.0.1:{self.advertised_port}" if self.cluster.proxied else None,
            "initial_cluster": self.cluster.initial_cluster,
            **overrides,
        }
        command = [self.cluster.binary, "server"]
        for flag, value in flags.items():
            if value is True:
                command.append("--" + flag.replace("_", "-"))
            elif value is not None:
                command += ["--" + flag.replace("_", "-"), str(value)]
        return command

    def start(self, **overrides) -> "Server":
        """Starts the node, and creates a client for it."""
        self.spawn(self.command(**overrides), environment(ROSTER_LOG=self.cluster.log_level))
        if self.node is None:
            self.node = Node(self.name, self.client_address)
        return self

    def expect_start_failure(self, *keywords: str, within_s: float = 20.0, **overrides) -> str:
        """Starts the node and asserts that it exits with an error. Returns the last output line that contains one of
        `keywords`, ignoring case."""
        before = len(self.output())
        self.start(**overrides)
        try:
            code = self.wait(within_s)
        finally:
            self.kill()
        text = self.output()[before:]
        require(code > 0, f"exited with {code} instead of an error: {text[-300:]!r}")
        require("panicked at" not in text, f"panicked: {text[-300:]!r}")
        for line in reversed(text.splitlines()):
            if any(keyword.lower() in line.lower() for keyword in keywords):
                return line.strip()
        raise Failed(f"exited with {code}, but {text[-300:]!r} contains none of {keywords}")

    def terminate(self) -> tuple:
        """Stops the node with SIGTERM. Returns the exit code and the duration in seconds."""
        started_at = time.monotonic()
        self.signal(signal.SIGTERM)
        code = self.wait(STOP_TIMEOUT_S)
        return code, time.monotonic() - started_at

    def pause(self) -> None:
        """Pauses the node with SIGSTOP."""
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resumes a paused node with SIGCONT."""
        self.signal(signal.SIGCONT)


class Cluster:
    """A cluster of the nodes n1, n2, …"""

    def __init__(self, binary: str, root: Path, size: int = 3, proxied: bool = False, log_level: str = "info"):
        self.binary = binary
        self.root = root
        self.proxied = proxied
        self.log_level = log_level
        self.servers = {f"n{i}": Server(self, f"n{i}") for i in range(1, size + 1)}
        self.initial_cluster = ",".join(f"{s.name}=127.0.0.1:{s.advertised_port}" for s in self.servers.values())
        self.links: Links | None = None
        if proxied:
            self.links = Links(lambda: {s.name: s.pid for s in self.servers.values() if s.alive})
            for server in self.servers.values():
                self.links.add(server.name, server.advertised_port, server.peer_port)

    def __getitem__(self, name: str) -> Server:
        return self.servers[name]

    def __iter__(self):
        return iter(self.servers.values())

    @property
    def nodes(self) -> list:
        """Returns the clients of all nodes that were started at least once."""
        return [server.node for server in self if server.node is not None]

    @property
    def endpoints(self) -> str:
        """Returns all client addresses in the format of `--endpoints`."""
        return ",".join(server.client_address for server in self)

    def others(self, name: str) -> list:
        """Returns all other servers."""
        return [server for server in self if server.name != name]

    def start(self) -> "Cluster":
        """Starts all nodes, and waits until each serves linearizable reads."""
        for server in self:
            server.start()
        self.wait_ready()
        return self

    def heal(self) -> None:
        """Reconnects, resumes or restarts all nodes, and waits until each serves linearizable reads."""
        if self.links:
            self.links.heal()
        for server in self:
            server.resume()
            if not server.alive:
                server.start()
        self.wait_ready()

    def wait_ready(self, names=None, within_s: float = START_TIMEOUT_S) -> float:
        """Waits until these nodes serve linearizable reads. Returns how long that took."""
        started_at = time.monotonic()
        for server in self:
            if names is None or server.name in names:
                poll(f"{server.name} serves a linearizable read", lambda s=server: self._serves_reads(s), within_s)
        return time.monotonic() - started_at

    @staticmethod
    def _serves_reads(server: Server) -> bool:
        if not server.alive:
            raise Failed(f"{server.name} has exited: {server.output()[-300:]!r}")
        try:
            server.node.registry.ListNamespaces(pb.ListNamespacesRequest(page_size=1), timeout=2)
        except grpc.RpcError as error:
            raise Failed(str(refusal_of(error))) from None
        return True

    def leader(self, among=None, within_s: float = 10.0) -> Server:
        """Waits until a majority, including the leader itself, agrees on the leader and term. Returns the leader."""

        def agreed_leader():
            votes: dict = {}
            for server in self:
                if (among is None or server.name in among) and server.alive:
                    try:
                        status = server.node.status(timeout=1)
                    except grpc.RpcError as error:
                        if among is None:
                            continue
                        raise Failed(str(refusal_of(error))) from None
                    votes.setdefault((status.header.term, status.leader), set()).add(server.name)
            for (_, leader), voters in sorted(votes.items(), reverse=True):
                if leader in voters and len(voters) * 2 > len(self.servers):
                    return self[leader]
            raise Failed(f"the nodes report {votes}")

        return poll("the nodes agree on a leader", agreed_leader, within_s)

    def follower(self) -> Server:
        """Returns any follower."""
        return self.others(self.leader().name)[0]

    def assert_same_state(self, within_s: float = 20.0) -> int:
        """Asserts that all nodes have the same state hash at the same log index, and returns that index. Issues small
        writes to advance the log to it."""
        deadline = time.monotonic() + within_s
        last_error = "no attempt"
        for attempt in range(100):
            index = max(server.node.status().applied_index for server in self) + 4
            calls = [
                server.node.cluster.GetStateHash.future(pb.GetStateHashRequest(at_index=index), timeout=5)
                for server in self
            ]
            writer = next(iter(self)).node
            count = 0
            while not all(call.done() for call in calls):
                count += 1
                fields = {"metadata": {"count": f"{attempt}.{count}"}}
                register(writer, record("prove-hash", "mover", "prove", **fields), permanent=True)
                time.sleep(0.02)
            try:
                responses = [call.result() for call in calls]
            except grpc.RpcError as error:
                last_error = str(refusal_of(error))
            else:
                for response in responses:
                    equal(response.applied_index, index, f"applied_index of {response.header.node}")
                hashes = {response.header.node: response.hash.hex()[:16] for response in responses}
                require(len(set(hashes.values())) == 1, f"state hashes at index {index} differ: {hashes}")
                require(responses[0].hash, "the state hash is empty")
                return index
            if time.monotonic() > deadline:
                break
        raise Failed(f"no common state hash within {within_s:g} s ({last_error})")

    def assert_same_lists(self) -> tuple:
        """Verifies that all nodes return the same list at one revision. Returns the revision and the records."""

        def common_list():
            responses = [list_all(server.node) for server in self if server.alive]
            return responses[0] if all(response == responses[0] for response in responses) else None

        return poll("all nodes return the same list at one revision", common_list, 10)

    def close(self) -> None:
        """Kills all nodes and closes all connections."""
        for server in self:
            if server.node is not None:
                server.node.close()
                server.node = None
            server.kill()
        if self.links:
            self.links.close()
            self.links = None


def call_all(servers, call) -> list:
    """Calls `call(server)` for all servers in parallel. Errors are returned as Refusal or Failed values."""
    servers = list(servers)
    results: list = [None] * len(servers)

    def worker(index, server):
        try:
            results[index] = call(server)
        except grpc.RpcError as error:
            results[index] = refusal_of(error)
        except Failed as failed:
            results[index] = failed

    threads = [threading.Thread(target=worker, args=(i, s), daemon=True) for i, s in enumerate(servers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    return results


def is_unavailable(response, *reasons: str) -> bool:
    """Returns True if a result of `call_all` is UNAVAILABLE with one of these reasons."""
    return isinstance(response, Refusal) and response.code == "UNAVAILABLE" and response.reason in reasons
