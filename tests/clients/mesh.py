"""Starts gRPC servers, gRPC clients and Envoy around a cluster, for the xDS suite and the demo.

The clients and Envoy use the configuration files in `docs/use`, with different addresses and service names.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from manual.examples import example
from prove.checks import CheckFailed, http_get, poll, require
from prove.cluster import Cluster, Process, child_env, free_port
from prove.runner import REPO_ROOT, Harness

from .support import request

TIMEOUT_S = 20.0
# A client has settled on a set of greeters when this many calls in a row have gone to them.
SETTLED_CALLS = 40


def documented_example(name: str, replacements: dict | None = None) -> str:
    """Returns a code block of the page on xDS, after replacing text that must occur in it exactly once."""
    text = example("docs/use/xds.md", name)
    for old, new in (replacements or {}).items():
        require(text.count(old) == 1, f"the example {name} in docs/use must contain {old!r} exactly once")
        text = text.replace(old, new)
    return text


@dataclass
class Greeter:
    """A gRPC server under `roster run`."""

    name: str
    host: str
    port: int
    process: Process

    @property
    def server_pid(self) -> int:
        """Returns the process id of the server, which is the child of `roster run`."""
        return int(re.search(r"greeter pid (\d+)", self.process.output()).group(1))

    def kill(self) -> None:
        """Kills both the server and `roster run`, as the loss of their machine would."""
        kill_group(self.process)
        poll(f"the port of {self.name} is closed", self._refuses_connections, TIMEOUT_S, interval_s=0.005)

    def _refuses_connections(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((self.host, self.port)) != 0


@dataclass
class Call:
    """A call made by a `Caller`. It has either a `greeter` or an `error`. Times are `time.monotonic` values."""

    started_at: float
    ended_at: float
    greeter: str | None
    error: str | None


class Caller:
    """A process that calls greeters, one call at a time."""

    def __init__(self, name: str, process: Process):
        self.name = name
        self.process = process
        self._calls: list[Call] = []
        self._offset = 0

    def calls(self, since: float = 0.0) -> list[Call]:
        """Returns the finished calls that started at or after `since`."""
        with open(self.process.log, "rb") as log:
            log.seek(self._offset)
            lines = [line for line in log if line.endswith(b"\n")]
        self._offset += sum(map(len, lines))
        self._calls += [Call(**json.loads(line)) for line in lines if line.startswith(b"{")]
        return [call for call in self._calls if call.started_at >= since]

    def failures(self, since: float = 0.0) -> list[Call]:
        """Returns the failed calls that started at or after `since`."""
        return [call for call in self.calls(since) if call.error]

    def next_calls(self, count: int) -> list[Call]:
        """Waits for `count` more calls, and returns them."""
        start = len(self.calls())
        poll(f"{self.name} makes {count} calls", lambda: len(self.calls()) >= start + count, TIMEOUT_S)
        return self.calls()[start : start + count]

    def wait_for_greeters(self, *names: str) -> None:
        """Waits until calls succeed, and go to all of the named greeters and no others."""
        start = len(self.calls())

        def has_settled():
            recent = Counter(call.greeter or call.error for call in self.calls()[start:][-SETTLED_CALLS:])
            require(recent.total() == SETTLED_CALLS and set(recent) == set(names), f"recent calls: {dict(recent)}")
            return True

        poll(f"{self.name} calls only {', '.join(names)}", has_settled, TIMEOUT_S)


@dataclass
class Envoy:
    """An Envoy process that forwards calls to one service."""

    port: int
    admin_port: int

    def admin(self, path: str) -> str:
        """Returns a page of the admin interface."""
        try:
            with http_get(f"http://127.0.0.1:{self.admin_port}{path}") as page:
                return page.read().decode()
        except OSError as error:
            raise CheckFailed(f"GET {path} from Envoy: {error}") from None

    def healthy_ports(self, cluster: str) -> set[int]:
        """Returns the ports of a cluster's healthy endpoints."""
        pattern = rf"^{re.escape(cluster)}::[\d.]+:(\d+)::health_flags::healthy$"
        return {int(port) for port in re.findall(pattern, self.admin("/clusters"), re.MULTILINE)}

    def rejected_updates(self) -> list[str]:
        """Returns the nonzero counters of xDS responses that Envoy rejected."""
        return self.admin("/stats?filter=update_rejected&usedonly").splitlines()


class Mesh:
    """The processes that use one cluster. Leaving the `with` block kills them.

    Clients connect to `xds_address`. If there is a `hosts_file`, they use it instead of `/etc/hosts`. If
    `ca_file` is set, gRPC clients connect with TLS. If `token_file` is set, all clients send that token.
    """

    def __init__(self, harness: Harness, cluster: Cluster, xds_address: str, hosts_file: Path | None = None):
        self.harness = harness
        self.cluster = cluster
        self.xds_address = xds_address
        self.ca_file: Path | None = None
        self.token_file: Path | None = None
        self.greeter_options: list = []
        self.greeters: list[Greeter] = []
        self._client_prefix = with_hosts_file(hosts_file) if hosts_file else []
        self._directory = harness.new_dir("mesh")
        self._processes: list[Process] = []
        self._call_lock = self._write("calls.lock", "")

    def start_greeter(self, service: str, name: str, *options: str, host: str = "127.0.0.1") -> Greeter:
        """Starts a greeter under `roster run` with more `options`. Doesn't wait for its registration."""
        port = free_port()
        command = [self.harness.binary, "run", f"{service}/{name}", "--endpoints", self.cluster.endpoints]
        command += ["--address", host, "--port", f"grpc={port}", "--check", "grpc", "--check-interval", "500ms"]
        command += [*self.greeter_options, *options, "--", sys.executable, "-m", "clients.greeter", name, port, host]
        self.greeters.append(Greeter(name, host, port, self._spawn(name, command)))
        return self.greeters[-1]

    def start_server(self, name: str, port: int) -> Process:
        """Starts a greeter that nobody registers."""
        return self._spawn(name, [sys.executable, "-m", "clients.greeter", name, port])

    def wait_for_statuses(self, service: str, **expected: str) -> dict:
        """Waits until the service has exactly the given instances and statuses. Returns the instances by id."""

        def matching_instances():
            server = next(server for server in self.cluster if server.alive)
            listed = request(server, "GET", f"/v1/services/{service}").ok()["instances"]
            instances = {instance["key"]["id"]: instance for instance in listed}
            statuses = {name: instance["status"] for name, instance in instances.items()}
            require(statuses == expected, f"got {statuses}")
            return instances

        return poll(f"the statuses of {service} are {expected}", matching_instances, TIMEOUT_S)

    def start_xds_caller(self, target: str, *options, prefer_zone=False, timeout_s: float = 10.0, **env) -> Caller:
        """Starts a client of `xds:///TARGET`, with more `options` and environment variables for `clients.caller`."""
        bootstrap = json.loads(documented_example("bootstrap", {"roster.internal:7400": self.xds_address}))
        if self.ca_file:
            credentials = documented_example("tls", {"/etc/roster-ca.crt": str(self.ca_file)})
            bootstrap["xds_servers"][0] |= json.loads(credentials)
        if self.token_file:
            credentials = documented_example("token", {"/etc/roster.token": str(self.token_file)})
            bootstrap["xds_servers"][0] |= json.loads(credentials)
            env["GRPC_EXPERIMENTAL_XDS_BOOTSTRAP_CALL_CREDS"] = "true"
        if prefer_zone:
            bootstrap |= json.loads(documented_example("prefer-zone"))
        env["GRPC_XDS_BOOTSTRAP"] = self._write("bootstrap.json", json.dumps(bootstrap))
        return self._start_caller(f"xds:///{target}", f"xds:///{target}", timeout_s, options, **env)

    def start_envoy(self, service: str) -> Envoy:
        """Starts Envoy, and waits until it has received its first clusters from Roster."""
        envoy = Envoy(free_port(), free_port())
        host, port = self.xds_address.split(":")
        replacements = {
            "port_value: 8080}": f"port_value: {envoy.port}}}",
            "port_value: 9901}": f"port_value: {envoy.admin_port}}}",
            "roster.internal, port_value: 7400": f"{host}, port_value: {port}",
            "cluster: greeter": f"cluster: {service}",
        }
        if self.token_file:
            services = documented_example("envoy-token", {"TOKEN": self.token_file.read_text().strip()})
            replacements["    grpc_services: [{envoy_grpc: {cluster_name: _roster}}]\n"] = services
        path = self._write("envoy.yaml", documented_example("envoy", replacements))
        binary = Path(sys.executable).with_name("envoy")
        options = ["--concurrency", "1", "--disable-hot-restart", "--log-level", "warn"]
        self._spawn("envoy", [*self._client_prefix, binary, "--config-path", path, *options])
        # Envoy starts without its clusters after 15 s, so wait for less than that.
        poll("Envoy is ready", lambda: envoy.admin("/ready"), 14)
        return envoy

    def start_envoy_caller(self, envoy: Envoy, timeout_s: float = 10.0) -> Caller:
        """Starts a client that calls through Envoy."""
        return self.start_proxy_caller("Envoy", envoy.port, timeout_s)

    def start_proxy_caller(self, name: str, port: int, timeout_s: float = 10.0) -> Caller:
        """Starts a client that calls through the proxy on a port."""
        return self._start_caller(name, f"127.0.0.1:{port}", timeout_s, [])

    @contextmanager
    def between_calls(self):
        """Waits until no call is in flight, and holds back new calls until the end of the `with` block."""
        with open(self._call_lock) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def _start_caller(self, name: str, target: str, timeout_s: float, options, **env) -> Caller:
        command = [*self._client_prefix, sys.executable, "-m", "clients.caller", target, "--timeout", timeout_s]
        return Caller(name, self._spawn("caller", [*command, "--lock", self._call_lock, *options], **env))

    def _write(self, name: str, text: str) -> str:
        path = self._directory / f"{len(self._processes)}-{name}"
        path.write_text(text)
        return str(path)

    def _spawn(self, name: str, command: list, **extra_env) -> Process:
        process = self.harness.new_process(name)
        self._processes.append(process)
        env = {name: value for name, value in child_env(**extra_env).items() if not name.lower().endswith("_proxy")}
        process.spawn(command, env, cwd=REPO_ROOT / "tests")
        return process

    def close(self) -> None:
        """Kills all processes."""
        for process in self._processes:
            kill_group(process)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


def kill_group(process: Process) -> None:
    """Kills a process and its children with SIGKILL."""
    if process.alive:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(TIMEOUT_S)


def with_hosts_file(path: Path) -> list:
    """Returns a command prefix that replaces `/etc/hosts` for that command only, in a new mount namespace."""
    return ["unshare", "--map-root-user", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', path]


def can_replace_hosts_file(path: Path) -> bool:
    """Returns True if this machine allows `with_hosts_file`."""
    return subprocess.run([*with_hosts_file(path), "true"], capture_output=True, check=False).returncode == 0
