"""Checks the CLI, `roster dev`, `roster run`, the Go client and the Docker Compose cluster."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

from . import go_client
from .checks import CheckFailed, CheckSkipped, assert_equal, check, http_get, poll, require
from .client import NodeClient, instance_key, list_all, new_instance, register, select_services
from .cluster import Process, child_env, free_port, run_cli
from .stubs import pb

DEFAULT_TTL_S = 15.0
COMPOSE_TIMEOUT_S = 600

# The program that `roster run` supervises in these checks. It is controlled through marker files: `listen` makes it
# open its port, `stop` makes it exit with 7, and `crash` makes it abort. On SIGTERM, it creates `terminated` and exits.
CHILD_SCRIPT = r"""
import os, pathlib, signal, socket, sys, time
port, work_dir = int(sys.argv[1]), pathlib.Path(sys.argv[2])
def terminate(*_):
    (work_dir / "terminated").touch()
    sys.exit(0)
signal.signal(signal.SIGTERM, terminate)
(work_dir / "pid.new").write_text(str(os.getpid()))
(work_dir / "pid.new").rename(work_dir / "pid")
listener = None
while True:
    if listener is None and (work_dir / "listen").exists():
        listener = socket.create_server(("127.0.0.1", port))
    if (work_dir / "stop").exists():
        sys.exit(7)
    if (work_dir / "crash").exists():
        os.abort()
    time.sleep(0.02)
"""


class DevCluster:
    """A running `roster dev --nodes 3`."""

    def __init__(self, harness):
        self.process = harness.new_process("dev")
        self.process.spawn([harness.binary, "dev", "--nodes", "3", "--data-dir", harness.new_dir("dev")])

        def printed_addresses():
            if not self.process.alive:
                raise CheckFailed(f"roster dev exited: {self.process.output()[-400:]!r}")
            return self._addresses()

        self.addresses = poll("roster dev prints three endpoints", printed_addresses, 30)
        self.nodes = [NodeClient(f"dev{i}", address) for i, address in enumerate(self.addresses, 1)]
        for node in self.nodes:
            poll(f"{node.address} responds", lambda n=node: self._serves_reads(n), 30)

    def _addresses(self) -> list | None:
        found = list(dict.fromkeys(re.findall(r"127\.0\.0\.1:74\d\d", self.process.output())))
        return found[:3] if len(found) >= 3 else None

    @staticmethod
    def _serves_reads(node) -> bool:
        import grpc

        try:
            list_all(node, timeout=2)
        except grpc.RpcError:
            return False
        return True

    @property
    def endpoints(self) -> str:
        """Returns the addresses in the format of `--endpoints`."""
        return ",".join(self.addresses)

    def close(self) -> None:
        """Stops the process."""
        for node in self.nodes:
            node.close()
        self.process.kill()


def dev_cluster(harness) -> DevCluster:
    """Returns the shared `roster dev` cluster, starting it on first use."""
    return harness.fixture("dev", lambda: DevCluster(harness))


@check("dev-runs-three-nodes")
def dev_runs_three_nodes(harness):
    """`roster dev --nodes 3` runs a full cluster in one process."""
    cluster = dev_cluster(harness)
    n1, n2, n3 = cluster.nodes
    response = register(n1, new_instance("dev", "a"), permanent=True)
    for node in (n2, n3):
        revision, records = list_all(node, select_services("dev"))
        require(revision >= response.header.revision and len(records) == 1, f"{node.address} doesn't list the instance")
    members = n2.cluster.ListMembers(pb.ListMembersRequest()).members
    assert_equal(len(members), 3, "members")
    assert_equal(len({node.status().header.node for node in cluster.nodes}), 3, "distinct nodes behind the three ports")
    result = run_cli(harness.binary, cluster.endpoints, "cluster", "status")
    assert_equal(result.returncode, 0, f"exit code of `roster cluster status` ({result.stderr.strip()})")
    for member in members:
        require(member.name in result.stdout, f"`roster cluster status` doesn't show {member.name}: {result.stdout}")
    return f"3 members on {cluster.endpoints}"


@check("commands-have-documented-output")
def commands_have_documented_output(harness):
    """The commands have the documented output and exit codes, and exit when their output pipe is closed."""
    cluster = dev_cluster(harness)

    def run(code: int, *args, contains: str = ""):
        result = run_cli(harness.binary, cluster.endpoints, *args)
        description = f"`roster {' '.join(args)}`: {result.stdout.strip()[-150:]!r} {result.stderr.strip()[-150:]!r}"
        assert_equal(result.returncode, code, f"exit code of {description}")
        require(contains in result.stdout, f"{description} doesn't contain {contains!r}")
        return result

    run(
        0,
        "register",
        "cli",
        "--id",
        "a",
        "--address",
        "10.1.2.3",
        "--port",
        "http=8080/tcp",
        "--permanent",
        "--tag",
        "x",
        "--meta",
        "k=v",
    )
    run(0, "list", "cli", contains="10.1.2.3")
    run(0, "list", "cli", "-o", "wide")
    response = json.loads(run(0, "list", "cli", "-o", "json").stdout)
    instance = response["instances"][0]
    assert_equal(
        (instance["key"]["id"], instance["status"], instance["weight"]), ("a", "UP", 100), "JSON of an instance"
    )
    assert_equal(type(response["header"]["revision"]), str, "type of a 64-bit number in JSON")
    require("leaseId" in instance and "zone" in instance, "the JSON output omits fields that have their default value")
    run(0, "get", "cli/a", contains="a")
    run(0, "update", "cli", "a", "--weight", "7", "--tag", "+y", "--tag", "-x", "--meta", "k-")
    updated = json.loads(run(0, "get", "cli", "a", "-o", "json").stdout)["instance"]
    assert_equal((updated["weight"], updated["tags"], updated["metadata"]), (7, ["y"], {}), "the updated instance")
    run(0, "resolve", "cli", contains="10.1.2.3:8080")
    run(0, "wait", "cli", "--count", "1")
    run(0, "services", contains="cli")
    run(0, "namespaces", contains="default")
    header, *rows = (re.split(r"  +", line) for line in run(0, "cluster", "members").stdout.splitlines())
    assert_equal(header, ["NODE", "ID", "ROLE", "LAG", "LAST CONTACT", "VERSION", "CLIENT", "PEER"], "member columns")
    assert_equal(sorted(row[2] for row in rows), ["leader", "voter", "voter"], "roles")
    assert_equal([row[6] for row in rows], cluster.addresses, "client addresses")
    require(all(row[3].isdigit() and row[5] != "-" for row in rows), f"a lag or a version is missing: {rows}")
    follower = next(row[0] for row in rows if row[2] == "voter")
    run(0, "cluster", "transfer", follower, contains=f"{follower} is the leader")
    run(1, "cluster", "remove", "no-such-node")
    run(0, "health")
    run(0, "health", "--ready")
    run(0, "deregister", "cli", "a")
    run(1, "get", "cli", "a")
    run(2, "no-such-command")
    run(2, "register", "cli", "--ttl", "soon")
    not_found = run_cli(harness.binary, cluster.endpoints, "get", "cli", "a", "-o", "json")
    error = json.loads(not_found.stderr)
    assert_equal((error["code"], error["reason"]), ("NOT_FOUND", "INSTANCE_NOT_FOUND"), "the error as JSON")
    require({"message", "outcome", "details"} <= error.keys(), f"the JSON error is missing keys; got {sorted(error)}")
    unreachable = run_cli(harness.binary, f"127.0.0.1:{free_port()}", "list", "cli", "--timeout", "3s")
    assert_equal(unreachable.returncode, 3, f"exit code without a connection ({unreachable.stderr.strip()})")
    check_closed_pipe(harness, cluster)
    return "18 commands, exit codes 0, 1, 2, 3"


def check_closed_pipe(harness, cluster) -> None:
    """When the output pipe is closed, `roster watch` exits silently the next time it writes to it."""
    register(cluster.nodes[0], new_instance("pipe", "0"), permanent=True)
    pipe = subprocess.Popen(
        ["sh", "-c", f"'{harness.binary}' watch pipe | head -n 1 >/dev/null"],
        env=child_env(ROSTER_ENDPOINTS=cluster.endpoints),
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    count = iter(range(1, 10_000))

    def has_exited():
        register(cluster.nodes[0], new_instance("pipe", f"{next(count)}"), permanent=True)
        return pipe.poll() is not None

    try:
        poll("`roster watch | head -n 1` exits", has_exited, 10)
        assert_equal(pipe.stderr.read(), "", "standard error after the pipe was closed")
    finally:
        if pipe.poll() is None:
            os.killpg(pipe.pid, signal.SIGKILL)


@check("dev-exits-after-sigint")
def dev_exits_after_sigint(harness):
    """`roster dev` exits with 0 after Ctrl-C (SIGINT)."""
    cluster = dev_cluster(harness)
    started_at = time.monotonic()
    cluster.process.signal(signal.SIGINT)
    code = cluster.process.wait(15)
    elapsed = time.monotonic() - started_at
    output = cluster.process.output()
    harness.close_fixture("dev")
    assert_equal(code, 0, f"exit code ({output[-200:]!r})")
    require("panicked at" not in output, "the process panicked")
    return f"exit 0 after {elapsed:.2f} s"


class RunProcess:
    """A `roster run` process that supervises the `CHILD_SCRIPT` script."""

    def __init__(self, harness, endpoints: str, name: str, *flags, port: int | None = None):
        self.work_dir = harness.new_dir(f"run-{name}")
        self.service, self.port = f"run-{name}", port or free_port()
        child = self.work_dir / "child.py"
        child.write_text(CHILD_SCRIPT)
        self.process: Process = harness.new_process(f"run-{name}")
        self.process.spawn(
            [harness.binary, "run", self.service, "--id", "r", "--address", "127.0.0.1", "--port", f"http={self.port}"]
            + [*flags, "--", sys.executable, child, str(self.port), self.work_dir],
            child_env(ROSTER_ENDPOINTS=endpoints),
        )

    def send_to_child(self, command: str) -> None:
        """Sends the child a command by creating the file with that name."""
        (self.work_dir / command).touch()

    def wait_for_child(self, timeout_s: float = 15.0) -> int:
        """Waits until the child is running, and returns its process id."""
        file = self.work_dir / "pid"
        return int(poll("the child runs", lambda: file.exists() and file.read_text(), timeout_s))

    def instance(self, node):
        """Returns the instance, or None if it isn't registered."""
        return list_all(node, select_services(self.service))[1].get(("default", self.service, "r"))

    def wait_for_new_lease(self, node, previous) -> float:
        """Waits until the instance has a different lease from `previous`. Returns the elapsed time."""
        started_at = time.monotonic()

        def has_new_lease():
            instance = self.instance(node)
            return instance is not None and instance.lease_id != previous.lease_id

        poll("the instance is registered again", has_new_lease, DEFAULT_TTL_S)
        return time.monotonic() - started_at

    def status(self, node) -> str:
        """Returns the status of the instance, or `absent`."""
        instance = self.instance(node)
        return "absent" if instance is None else pb.Instance.Status.Name(instance.status)

    def wait_for_status(self, node, status: str, timeout_s: float = 10.0) -> float:
        """Waits until the instance has the given status. Returns how long that took."""
        started_at = time.monotonic()
        poll(
            f"{self.service} becomes {status} ({self.process.output()[-200:]!r})",
            lambda: self.status(node) == status,
            timeout_s,
        )
        return time.monotonic() - started_at

    def bring_up(self, node) -> "RunProcess":
        """Waits for STARTING, makes the child listen, and waits for UP."""
        self.wait_for_status(node, "STARTING")
        self.send_to_child("listen")
        self.wait_for_status(node, "UP")
        return self

    def assert_deregistered(self, node, code: int) -> float:
        """Verifies that `roster run` exits with `code`, and has deregistered the instance instead of letting it
        expire."""
        started_at = time.monotonic()
        assert_equal(self.process.wait(10), code, f"exit code ({self.process.output()[-200:]!r})")
        self.wait_for_status(node, "absent", 2.0)
        return time.monotonic() - started_at

    def kill(self) -> None:
        """Kills `roster run` and its child."""
        self.process.kill()
        file = self.work_dir / "pid"
        if file.exists():
            try:
                os.kill(int(file.read_text()), signal.SIGKILL)
            except ProcessLookupError:
                pass


def run_scenario(harness, name: str, scenario, *flags, endpoints=None):
    """Runs a scenario with `roster run` on the healthy cluster."""
    cluster = harness.healthy_cluster()
    run = RunProcess(harness, endpoints or cluster.endpoints, name, *flags)
    try:
        return scenario(run, cluster.nodes[2])
    finally:
        run.kill()


@check("run-deregisters-when-child-exits")
def run_deregisters_when_child_exits(harness):
    """The instance is STARTING, then UP when its port accepts connections, and is deregistered when the child exits."""

    def scenario(run, node):
        run.bring_up(node)
        run.send_to_child("stop")
        return f"STARTING, UP, deregistered {run.assert_deregistered(node, 7) * 1000:.0f} ms after exit 7"

    return run_scenario(harness, "ends", scenario)


@check("run-deregisters-when-child-crashes")
def run_deregisters_when_child_crashes(harness):
    """The instance is deregistered immediately when the child crashes with SIGABRT."""

    def scenario(run, node):
        run.bring_up(node)
        run.send_to_child("crash")
        return f"deregistered after {run.assert_deregistered(node, 128 + signal.SIGABRT) * 1000:.0f} ms, exit 134"

    return run_scenario(harness, "crashes", scenario)


@check("run-deregisters-when-child-is-killed")
def run_deregisters_when_child_is_killed(harness):
    """The instance is deregistered immediately when the child is killed with SIGKILL."""

    def scenario(run, node):
        run.bring_up(node)
        os.kill(run.wait_for_child(), signal.SIGKILL)
        return f"deregistered after {run.assert_deregistered(node, 128 + signal.SIGKILL) * 1000:.0f} ms, exit 137"

    return run_scenario(harness, "killed", scenario)


@check("run-forwards-sigterm")
def run_forwards_sigterm(harness):
    """`roster run` forwards SIGTERM to the child, and deregisters the instance after the child has exited."""

    def scenario(run, node):
        run.bring_up(node)
        run.process.signal(signal.SIGTERM)
        elapsed = run.assert_deregistered(node, 0)
        require((run.work_dir / "terminated").exists(), "the child received no SIGTERM")
        return f"the child received SIGTERM, exit 0, deregistered after {elapsed * 1000:.0f} ms"

    return run_scenario(harness, "signal", scenario)


@check("run-instance-expires-when-run-is-killed")
def run_instance_expires_when_run_is_killed(harness):
    """If `roster run` itself is killed, the instance expires after its TTL."""

    def scenario(run, node):
        run.bring_up(node)
        run.process.kill()
        elapsed = run.wait_for_status(node, "absent", 5.0)
        # The last renewal was before the kill, so the instance must be removed within TTL + 1 s.
        require(elapsed <= 3.5, f"removal took {elapsed:.2f} s")
        return f"removed after {elapsed:.2f} s with a TTL of 2 s"

    return run_scenario(harness, "itself", scenario, "--ttl", "2s")


@check("run-registers-again-after-lost-lease")
def run_registers_again_after_lost_lease(harness):
    """`roster run` registers the instance again after its lease was revoked."""

    def scenario(run, node):
        run.bring_up(node)
        previous = run.instance(node)
        node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=previous.lease_id))
        elapsed = run.wait_for_new_lease(node, previous)
        run.wait_for_status(node, "UP")
        run.send_to_child("stop")
        run.assert_deregistered(node, 7)
        return f"registered again after {elapsed:.2f} s"

    return run_scenario(harness, "lost", scenario, "--ttl", "3s")


@check("run-registers-again-after-long-pause")
def run_registers_again_after_long_pause(harness):
    """`roster run` is paused until the instance has expired. When it resumes, it registers the instance with a new
    lease."""

    def scenario(run, node):
        run.bring_up(node)
        previous = run.instance(node)
        run.process.signal(signal.SIGSTOP)
        try:
            removal_s = run.wait_for_status(node, "absent", 5.0)
            removed_revision = list_all(node, select_services(run.service))[0]
        finally:
            run.process.signal(signal.SIGCONT)
        elapsed = run.wait_for_new_lease(node, previous)
        recreated = run.instance(node)
        require(
            recreated.create_revision > removed_revision,
            f"create_revision {recreated.create_revision} isn't after the removal at revision {removed_revision}",
        )
        run.wait_for_status(node, "UP")
        run.send_to_child("stop")
        run.assert_deregistered(node, 7)
        return f"removed {removal_s:.2f} s after the pause began, registered again {elapsed:.2f} s after it ended"

    return run_scenario(harness, "stopped", scenario, "--ttl", "3s")


@check("run-starts-child-without-registry")
def run_starts_child_without_registry(harness):
    """If the registry is down, the child still starts and is registered once the registry is up. With `--require`,
    `roster run` fails instead."""
    cluster = harness.new_cluster("registry-down")
    run = RunProcess(harness, cluster.endpoints, "registry-down")
    require_run = RunProcess(harness, cluster.endpoints, "require", "--require", "--timeout", "3s")
    try:
        run.wait_for_child()
        run.send_to_child("listen")
        code = require_run.process.wait(20)
        require(code != 0, "--require exited with 0 although the registry was down")
        require(not (require_run.work_dir / "pid").exists(), "--require started the child without a registry")
        cluster.start()
        elapsed = run.wait_for_status(cluster.nodes[1], "UP", 15)
        run.send_to_child("stop")
        run.assert_deregistered(cluster.nodes[1], 7)
        return f"registered {elapsed:.2f} s after the cluster was ready; --require exits {code}"
    finally:
        run.kill()
        require_run.kill()
        cluster.close()


@check("run-refuses-port-that-is-already-open")
def run_refuses_port_that_is_already_open(harness):
    """If another program listens on the port, `roster run` starts and registers nothing, unless told otherwise."""
    cluster = harness.healthy_cluster()
    with socket.create_server(("127.0.0.1", free_port())) as listener:
        port = listener.getsockname()[1]
        refused = RunProcess(harness, cluster.endpoints, "port-taken", port=port)
        allowed = RunProcess(harness, cluster.endpoints, "port-shared", "--allow-open-port", port=port)
        try:
            assert_equal(refused.process.wait(10), 1, "exit code")
            message = refused.process.output().strip()
            require(f"port {port} is already in use" in message, f"the error omits the cause: {message!r}")
            require(not (refused.work_dir / "pid").exists(), "the child was started")
            assert_equal(refused.status(cluster.nodes[0]), "absent", "status of the instance")
            allowed.wait_for_status(cluster.nodes[0], "UP")
            allowed.send_to_child("stop")
            allowed.assert_deregistered(cluster.nodes[0], 7)
        finally:
            refused.kill()
            allowed.kill()
    return message


@check("go-client-works", timeout_s=700)
def go_client_works(harness):
    """A Go program with generated stubs can register an instance, keep it alive, list it and watch it."""
    program = go_client.build(harness.repo_root, harness.new_dir("go"))
    process = harness.new_process("go-client")
    process.spawn([program, next(iter(harness.healthy_cluster())).client_address])
    code = process.wait(60)
    require(code == 0, f"exit code {code}: {process.output().strip()[-300:]}")
    return "; ".join(process.output().strip().splitlines())


@check("run-registers-http-servers")
def run_registers_http_servers(harness):
    """Clients can resolve and reach three HTTP servers under `roster run`. A server is removed from the registry after
    its `roster run` is killed."""
    cluster = harness.healthy_cluster()
    runs = []
    node = cluster.nodes[0]
    try:
        for number in range(3):
            port = free_port()
            process = harness.new_process(f"http{number}")
            process.spawn(
                [harness.binary, "run", "web", "--id", f"w{number}", "--address", "127.0.0.1", "--port", f"http={port}"]
                + ["--ttl", "2s", "--", sys.executable, "-m", "http.server", str(port), "--bind", "127.0.0.1"],
                child_env(ROSTER_ENDPOINTS=cluster.endpoints),
                cwd=harness.root,
            )
            runs.append((process, port))
        poll("all three servers are UP", lambda: len(list_all(node, select_services("web", serving=True))[1]) == 3, 15)
        resolved = run_cli(harness.binary, cluster.endpoints, "resolve", "web").stdout.split()
        assert_equal(sorted(resolved), sorted(f"127.0.0.1:{port}" for _, port in runs), "`roster resolve`")
        for address in resolved:
            with http_get(f"http://{address}/") as response:
                assert_equal(response.status, 200, f"GET http://{address}/")
        runs[0][0].kill()
        started_at = time.monotonic()
        poll("the killed server is removed", lambda: len(list_all(node, select_services("web"))[1]) == 2, 5)
        elapsed = time.monotonic() - started_at
        killed_id = instance_key("web", "w0").id
        require(
            all(name[2] != killed_id for name in list_all(node, select_services("web"))[1]),
            "the wrong instance was removed",
        )
        return f"3 servers reached with `roster resolve`, the killed one was removed after {elapsed:.2f} s"
    finally:
        for process, port in runs:
            process.signal(signal.SIGTERM)
        for process, port in runs:
            if process.alive:
                try:
                    process.wait(10)
                except CheckFailed:
                    process.kill()
        kill_listener(runs[0][1] if runs else 0)


def kill_listener(port: int) -> None:
    """Kills the orphaned HTTP server that is still listening on `port` after its `roster run` parent was killed."""
    from .peer_proxy import owns_socket

    with open("/proc/net/tcp", encoding="ascii") as table:
        inodes = {
            columns[9]
            for columns in (line.split() for line in table.readlines()[1:])
            if columns[3] == "0A" and columns[1].endswith(f":{port:04X}")
        }
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and any(owns_socket(int(entry.name), inode) for inode in inodes):
            if str(port) in (entry / "cmdline").read_text(errors="replace"):
                os.kill(int(entry.name), signal.SIGKILL)


@check("compose-cluster-works", timeout_s=COMPOSE_TIMEOUT_S + 30)
def compose_cluster_works(harness):
    """The compose cluster starts, survives the loss of its leader, and keeps its data across a restart."""
    script = harness.repo_root / "scripts" / "compose-test"
    if not script.exists():
        raise CheckSkipped("needs scripts/compose-test")
    process = harness.new_process("compose")
    process.spawn([script], {**child_env(), "ROSTER_BIN": harness.binary}, cwd=harness.repo_root)
    try:
        code = process.wait(COMPOSE_TIMEOUT_S)
    finally:
        # The script removes its containers, unless it is killed.
        if process.alive:
            os.killpg(process.pid, signal.SIGTERM)
            process.wait(30)
    lines = process.output().strip().splitlines() or [""]
    if code == 77:
        raise CheckSkipped(lines[-1])
    require(code == 0, f"exit code {code}: {' / '.join(lines[-3:])}")
    return lines[-1]
