"""Starts, pauses and stops clusters of real `roster server` processes.

Each node has its own data directory and log file under the run directory. All waits poll with a deadline.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import tempfile
import threading
import time
from pathlib import Path

import grpc

from .checks import CheckFailed, assert_equal, http_get, poll, require
from .client import ApiError, NodeClient, list_all, new_instance, parse_error, register
from .peer_proxy import PeerProxy
from .ports import free_port
from .stubs import pb

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 15.0
# Keeps the default data directories of agents out of the user's home.
STATE_HOME = tempfile.TemporaryDirectory(prefix="roster-state-")


def child_env(**extra) -> dict:
    """Returns the environment for a child process, with inherited ROSTER_* variables removed."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("ROSTER_")}
    clean.pop("STATE_DIRECTORY", None)
    return {**clean, "RUST_BACKTRACE": "1", "XDG_STATE_HOME": STATE_HOME.name, **extra}


def run_cli(
    binary: str, endpoints: str, *args, timeout_s: float = 20.0, token: str | None = None
) -> subprocess.CompletedProcess:
    """Runs the `roster` CLI and waits for it to exit."""
    return subprocess.run(
        [binary, *map(str, args)],
        env=child_env(ROSTER_ENDPOINTS=endpoints, ROSTER_TOKEN=token or ""),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )


class Process:
    """A process that writes its output to a file."""

    def __init__(self, log: Path):
        self.log = log
        self.was_stopped_without_quorum: bool = False
        self.stderr: int = subprocess.STDOUT  # a check may replace this with a file descriptor
        self.popen: subprocess.Popen | None = None
        self.was_signalled: bool = False

    def spawn(self, command: list, env: dict | None = None, cwd=None) -> None:
        """Starts the process. Its output is appended to the log."""
        self.log.parent.mkdir(parents=True, exist_ok=True)
        with open(self.log, "ab") as out:
            self.popen = subprocess.Popen(
                [str(part) for part in command],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=self.stderr,
                env=child_env() if env is None else env,
                # Not a new session: Linux would give it as much CPU time as all tests together, whatever its priority.
                process_group=0,
                cwd=cwd,
            )

    @property
    def pid(self) -> int:
        return self.popen.pid

    @property
    def alive(self) -> bool:
        """Returns True if the process is running or paused."""
        return self.popen is not None and self.popen.poll() is None

    def signal(self, number: int) -> None:
        """Sends a signal, if the process is still running."""
        if self.alive:
            self.was_signalled |= number != signal.SIGCONT
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Kills the process with SIGKILL and waits for it to exit."""
        if self.alive:
            self.signal(signal.SIGKILL)
            self.popen.wait(10)

    def wait(self, timeout_s: float) -> int:
        """Waits for the process to exit and returns its exit code, or -N if signal N killed it."""
        try:
            return self.popen.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise CheckFailed(f"{self.log.stem} is still running after {timeout_s:g} s") from None

    def resident_mib(self, peak: bool = False) -> float:
        """Returns the resident memory of the process, or its highest value so far."""
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(re.search(rf"{'VmHWM' if peak else 'VmRSS'}:\s+(\d+)", status)[1]) / 1024

    def cpu_seconds(self) -> float:
        """Returns the CPU time that the process has used so far."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(") ")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def output(self) -> str:
        """Returns everything that the process has written to its log file."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""


class Server(Process):
    """One node of a cluster."""

    def __init__(self, cluster: "Cluster", name: str):
        super().__init__(cluster.root / "logs" / f"{name}.log")
        self.cluster = cluster
        self.name = name
        self.data_dir = cluster.root / name
        self.client_port = free_port()
        self.peer_port = free_port()
        self.advertised_port = free_port() if cluster.proxied else self.peer_port
        self.flags: dict = {}  # overrides for every start; see `command`
        self.env: dict = {}  # additional environment variables
        self.started_binaries: set[str] = set()
        self.node: NodeClient | None = None

    @property
    def client_address(self) -> str:
        """Returns the host:port on which the node serves clients."""
        return f"127.0.0.1:{self.client_port}"

    @property
    def peer_address(self) -> str:
        """Returns the host:port at which the other nodes reach the node."""
        return f"127.0.0.1:{self.advertised_port}"

    def metric(self, name: str) -> int:
        """Returns the value of an integer metric."""
        with http_get(f"http://{self.client_address}/metrics") as page:
            match = re.search(rf"^{name} (\d+)$", page.read().decode(), re.MULTILINE)
        require(match, f"{self.name} doesn't report {name}")
        return int(match.group(1))

    def command(self, **overrides) -> list:
        """Returns the command line. `overrides` replaces flags by name (`data_dir=…`); a value of None removes the
        flag."""
        flags = {
            "name": self.name,
            "data_dir": self.data_dir,
            "client_addr": self.client_address,
            "peer_addr": f"127.0.0.1:{self.peer_port}",
            "peer_advertise_addr": self.peer_address if self.cluster.proxied else None,
            "initial_cluster": self.cluster.initial_cluster,
            **self.flags,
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
        self.started_binaries.add(self.cluster.binary)
        self.spawn(self.command(**overrides), child_env(ROSTER_LOG=self.cluster.log_level, **self.env))
        self.connect()
        return self

    def connect(self) -> None:
        """Creates the node's client, or replaces it if the address, the trusted CAs or the token have changed."""
        ca = self.cluster.client_ca and self.cluster.client_ca.read_bytes()
        if self.node is None or (self.node.address, self.node.ca) != (self.client_address, ca):
            # Background clients may still use the previous client, so it stays open until the cluster is closed.
            self.node = NodeClient(self.name, self.client_address, ca)
            self.cluster.clients.append(self.node)
        self.node = self.node.with_token(self.cluster.token)

    def admin_cli(self, *args) -> str:
        """Runs a `roster` command that must succeed on the admin socket, and returns its output."""
        result = run_cli(self.cluster.binary, self.client_address, *args, "--data-dir", self.data_dir)
        require(result.returncode == 0, f"`roster {args[0]}` exited with {result.returncode}: {result.stderr.strip()}")
        return result.stdout.strip()

    def expect_start_failure(self, *keywords: str, timeout_s: float = 20.0, **overrides) -> str:
        """Starts the node and asserts that it exits with an error. Returns the last output line that contains one of
        `keywords`, ignoring case."""
        before = len(self.output())
        self.start(**overrides)
        try:
            code = self.wait(timeout_s)
        finally:
            self.kill()
        text = self.output()[before:]
        require(code > 0, f"got exit code {code}, want a positive one: {text[-300:]!r}")
        require("panicked at" not in text, f"panicked: {text[-300:]!r}")
        for line in reversed(text.splitlines()):
            if any(keyword.lower() in line.lower() for keyword in keywords):
                return line.strip()
        raise CheckFailed(f"node exited with {code}, but its output contains none of {keywords}: {text[-300:]!r}")

    def terminate(self) -> tuple:
        """Stops the node with SIGTERM. Returns the exit code and the duration in seconds."""
        running = [server.alive for server in self.cluster]
        self.was_stopped_without_quorum |= 2 * sum(running) <= len(running)
        started_at = time.monotonic()
        self.signal(signal.SIGTERM)
        code = self.wait(STOP_TIMEOUT_S)
        return code, time.monotonic() - started_at

    def move(self) -> None:
        """Gives the node new ports, which it uses from its next start. The cluster must not be proxied."""
        self.client_port = free_port()
        self.peer_port = self.advertised_port = free_port()

    def pause(self) -> None:
        """Pauses the node with SIGSTOP. That takes effect asynchronously, so wait until no thread can answer a call."""
        self.signal(signal.SIGSTOP)

        def is_stopped() -> bool:
            try:
                stats = [path.read_text() for path in Path(f"/proc/{self.pid}/task").glob("*/stat")]
            except (FileNotFoundError, ProcessLookupError):
                return False  # a thread has just exited
            return all(stat.rpartition(") ")[2][0] not in "RS" for stat in stats)

        poll(f"{self.name} stops", is_stopped, START_TIMEOUT_S, 0.001)

    def resume(self) -> None:
        """Resumes a paused node with SIGCONT."""
        self.signal(signal.SIGCONT)


class Cluster:
    """A cluster of nodes named n1, n2, and so on."""

    def __init__(self, binary: str, root: Path, size: int = 3, proxied: bool = False, log_level: str = "info"):
        self.binary = binary
        self.root = root
        self.proxied = proxied
        self.log_level = log_level
        self.servers = {f"n{i}": Server(self, f"n{i}") for i in range(1, size + 1)}
        self.initial_cluster = ",".join(f"{s.name}={s.peer_address}" for s in self.servers.values())
        self.removed: list = []  # the servers that are no longer members
        self.clients: list = []
        self.client_ca: Path | None = None  # if set, clients use TLS and trust the CAs in this file
        self.token: str | None = None  # the admin token that the clients and `cli` send
        self.proxy: PeerProxy | None = None
        if proxied:
            self.proxy = PeerProxy(lambda: {s.name: s.pid for s in self.servers.values() if s.alive})
            for server in self.servers.values():
                self.proxy.add(server.name, server.advertised_port, server.peer_port)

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
        """Returns all servers except the one called `name`."""
        return [server for server in self if server.name != name]

    def cli(self, *args) -> str:
        """Runs a `roster` command that must succeed, and returns its output."""
        tls = ["--ca", self.client_ca] if self.client_ca else []
        result = run_cli(self.binary, self.endpoints, *args, *tls, timeout_s=70, token=self.token)
        command = " ".join(map(str, args))
        require(result.returncode == 0, f"`roster {command}` exited with {result.returncode}: {result.stderr.strip()}")
        return result.stdout.strip()

    def trust(self, ca: Path) -> None:
        """Makes the clients use TLS, and trust the CAs that the file contains now."""
        self.client_ca = ca
        for server in self:
            server.connect()

    def create_token(self, name: str, *grants: str) -> str:
        """Creates a token with the flags of `roster auth token create`, and returns its secret."""
        return self.cli("auth", "token", "create", name, *grants)

    def create_admin_token(self) -> None:
        """Creates the first token through an admin socket, and gives it to the clients."""
        first = next(iter(self))
        poll(f"{first.name} is ready", lambda: first.admin_cli("health", "--ready"), START_TIMEOUT_S)
        self.token = first.admin_cli("auth", "token", "create", "admin", "--admin")
        for server in self:
            server.connect()

    def add(self, name: str) -> Server:
        """Adds a server without starting it. See `join`."""
        self.servers[name] = Server(self, name)
        return self[name]

    def join(self, server: Server) -> Server:
        """Starts a node that has no data with `--join`, and waits until it serves reads as a learner."""
        server.flags.update(initial_cluster=None, join=",".join(s.peer_address for s in self.others(server.name)))
        server.start()
        self.wait_ready([server.name])
        return server

    def forget(self, server: Server) -> None:
        """Stops treating a server as a member. Its log is still scanned."""
        self.removed.append(self.servers.pop(server.name))

    def members(self) -> dict:
        """Returns the members according to the leader, by name."""
        return {m.name: m for m in self.leader().node.cluster.ListMembers(pb.ListMembersRequest()).members}

    def wait_for_addresses(self) -> None:
        """Waits until the configuration holds the current addresses of all nodes."""
        expected = {server.name: (server.peer_address, server.client_address) for server in self}

        def is_current():
            actual = {name: (member.peer_address, member.client_address) for name, member in self.members().items()}
            assert_equal(actual, expected, "addresses")
            return True

        poll("the configuration holds the nodes' addresses", is_current, START_TIMEOUT_S)

    def start(self) -> "Cluster":
        """Starts all nodes, and waits until each serves linearizable reads. With TLS, that needs a token."""
        for server in self:
            server.start()
        if self.client_ca and not self.token:
            self.create_admin_token()
        self.wait_ready()
        return self

    def heal(self) -> None:
        """Reconnects, resumes or restarts all nodes, and waits until each serves linearizable reads."""
        if self.proxy:
            self.proxy.heal()
        for server in self:
            server.resume()
            if not server.alive:
                server.start()
        self.wait_ready()

    def wait_ready(self, names=None, timeout_s: float = START_TIMEOUT_S) -> float:
        """Waits until the named nodes (default: all) serve linearizable reads. Returns the elapsed seconds."""
        started_at = time.monotonic()
        for server in self:
            if names is None or server.name in names:
                poll(f"{server.name} serves a linearizable read", lambda s=server: self._serves_reads(s), timeout_s)
        return time.monotonic() - started_at

    @staticmethod
    def _serves_reads(server: Server) -> bool:
        if not server.alive:
            raise CheckFailed(f"{server.name} has exited: {server.output()[-300:]!r}")
        try:
            server.node.registry.ListNamespaces(pb.ListNamespacesRequest(page_size=1), timeout=2)
        except grpc.RpcError as error:
            raise CheckFailed(str(parse_error(error))) from None
        return True

    def leader(self, among=None, timeout_s: float = 10.0) -> Server:
        """Waits until a majority, including the leader itself, agrees on the leader and term. Returns the leader."""

        def agreed_leader():
            reports: dict = {}
            for server in self:
                if (among is None or server.name in among) and server.alive:
                    try:
                        status = server.node.status(timeout=1)
                    except grpc.RpcError as error:
                        if among is None:
                            continue
                        raise CheckFailed(str(parse_error(error))) from None
                    reports.setdefault((status.header.term, status.leader), set()).add(server.name)
            for (_, leader), reporters in sorted(reports.items(), reverse=True):
                if leader in reporters and len(reporters) * 2 > len(self.servers):
                    return self[leader]
            raise CheckFailed(f"nodes by reported (term, leader): {reports}")

        return poll("the nodes agree on a leader", agreed_leader, timeout_s)

    def follower(self) -> Server:
        """Returns any follower."""
        return self.others(self.leader().name)[0]

    def assert_same_state(self, timeout_s: float = 20.0) -> int:
        """Asserts that all nodes have the same state hash at the same log index, and returns that index. The index is
        chosen slightly ahead of the log, and small writes are issued until it is reached."""
        deadline = time.monotonic() + timeout_s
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
                register(writer, new_instance("prove-hash", "filler", "prove", **fields), permanent=True)
                time.sleep(0.02)
            try:
                responses = [call.result() for call in calls]
            except grpc.RpcError as error:
                last_error = str(parse_error(error))
            else:
                for response in responses:
                    assert_equal(response.applied_index, index, f"applied_index of {response.header.node}")
                hashes = {response.header.node: response.hash.hex()[:16] for response in responses}
                require(len(set(hashes.values())) == 1, f"state hashes at index {index} differ: {hashes}")
                require(responses[0].hash, "the state hash is empty")
                return index
            if time.monotonic() > deadline:
                break
        raise CheckFailed(f"failed to get state hashes at a common index within {timeout_s:g} s ({last_error})")

    def assert_same_lists(self) -> tuple:
        """Verifies that all nodes return the same list at one revision. Returns the revision and the records."""

        def common_list():
            responses = [list_all(server.node) for server in self if server.alive]
            return responses[0] if all(response == responses[0] for response in responses) else None

        return poll("all nodes return the same list at one revision", common_list, 10)

    def close(self) -> None:
        """Kills all nodes and closes all connections."""
        while self.clients:
            self.clients.pop().close()
        for server in (*self, *self.removed):
            server.node = None
            server.kill()
        if self.proxy:
            self.proxy.close()
            self.proxy = None


def call_in_parallel(servers, call) -> list:
    """Calls `call(server)` for all servers in parallel. Errors are returned, not raised."""
    servers = list(servers)
    results: list = [None] * len(servers)

    def worker(index, server):
        try:
            results[index] = call(server)
        except grpc.RpcError as error:
            results[index] = parse_error(error)
        except CheckFailed as failed:
            results[index] = failed

    threads = [threading.Thread(target=worker, args=(i, s), daemon=True) for i, s in enumerate(servers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    return results


def is_unavailable(response, *reasons: str) -> bool:
    """Returns True if `response` is an UNAVAILABLE error with one of the given reasons."""
    return isinstance(response, ApiError) and response.code == "UNAVAILABLE" and response.reason in reasons
