"""Starts misconfigured nodes. Each must exit with an error that names the cause, and must not disrupt its peers."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from contextlib import closing
from pathlib import Path

from .checks import CheckFailed, CheckSkipped, assert_equal, check, poll, require
from .client import list_all, new_instance, register, select_services
from .cluster import free_port

NOBODY_UID = 65534
# A socket can't be copied.
IGNORE_SOCKET = shutil.ignore_patterns("admin.sock")


def unstarted_cluster(harness, name: str = "misconfigured"):
    """Creates a cluster of three nodes, but doesn't start them."""
    return harness.new_cluster(name)


@check("start-without-own-name-in-initial-cluster")
def start_without_own_name_in_initial_cluster(harness):
    """`--initial-cluster` must contain the node itself."""
    cluster = unstarted_cluster(harness)
    others = ",".join(f"{s.name}=127.0.0.1:{s.peer_port}" for s in cluster.others("n1"))
    line = cluster["n1"].expect_start_failure("initial-cluster", "initial_cluster", initial_cluster=others)
    cluster.close()
    return line


@check("start-non-loopback-without-insecure")
def start_non_loopback_without_insecure(harness):
    """A node refuses to listen on a non-loopback address without `--tls` or `--insecure`, and names both."""
    cluster = unstarted_cluster(harness)
    server = cluster["n1"]
    port = server.client_port
    line = server.expect_start_failure(
        "insecure", client_addr=f"0.0.0.0:{port}", client_advertise_addr=f"127.0.0.1:{port}"
    )
    require("--tls" in line, f"the error doesn't suggest TLS: {line}")
    server.expect_start_failure(
        "insecure", peer_addr=f"0.0.0.0:{server.peer_port}", peer_advertise_addr=f"127.0.0.1:{server.peer_port}"
    )
    server.start(client_addr=f"0.0.0.0:{port}", client_advertise_addr=f"127.0.0.1:{port}", insecure=True)

    def is_listening():
        if not server.alive:
            raise CheckFailed(f"the node exited: {server.output()[-300:]!r}")
        try:
            socket.create_connection(("127.0.0.1", port), timeout=1).close()
        except OSError:
            return False
        return True

    poll("the node listens with --insecure", is_listening, 15)
    cluster.close()
    return line


@check("start-with-port-in-use")
def start_with_port_in_use(harness):
    """If a port is in use, the error names it."""
    cluster = unstarted_cluster(harness)
    server = cluster["n1"]
    lines = []
    for flag, port in (("client_addr", server.client_port), ("peer_addr", server.peer_port)):
        with socket.socket() as holder:
            holder.bind(("127.0.0.1", port))
            holder.listen()
            lines.append(server.expect_start_failure(str(port), **{flag: f"127.0.0.1:{port}"}))
    cluster.close()
    return lines[0]


@check("start-without-access-to-data-dir")
def start_without_access_to_data_dir(harness):
    """A node needs write access to its data directory."""
    cluster = unstarted_cluster(harness)
    server = cluster["n1"]
    locked = harness.new_dir("locked")
    locked.chmod(0o500)
    command = [str(part) for part in server.command(data_dir=locked / "data")]
    if os.geteuid() == 0:
        setpriv = shutil.which("setpriv")
        if not setpriv:
            raise CheckSkipped("needs setpriv to drop root privileges")
        drop_privileges = [setpriv, f"--reuid={NOBODY_UID}", f"--regid={NOBODY_UID}", "--clear-groups"]
        # The binary may be in root's home directory, which other users can't read, so run a copy.
        copy = Path(shutil.copy(harness.binary, harness.new_dir("binary") / "roster"))
        copy.chmod(0o755)
        command[0] = str(copy)
        probe = subprocess.run([*drop_privileges, "test", "-x", command[0]], check=False)
        if probe.returncode != 0:
            raise CheckSkipped(f"an unprivileged user cannot execute {command[0]}")
        command = drop_privileges + command
    process = harness.new_process("locked")
    process.spawn(command)
    code = process.wait(20)
    text = process.output()
    require(code > 0, f"exit code {code}")
    require(str(locked) in text, f"the error doesn't mention the directory: {text[-300:]!r}")
    require("ermission" in text, f"the error omits the cause: {text[-300:]!r}")
    cluster.close()
    return text.strip().splitlines()[-1]


@check("start-with-duplicate-name")
def start_with_duplicate_name(harness):
    """A node refuses to start if `--initial-cluster` has duplicate names, if its data directory is in use, or if it has
    no data but uses the name of an existing member."""
    cluster = harness.healthy_cluster()
    first = cluster["n1"]
    duplicate_cluster = unstarted_cluster(harness)
    server = duplicate_cluster["n1"]
    names = [f"{name}=127.0.0.1:{port}" for name, port in (("n1", server.peer_port), ("n1", 1), ("n2", 2))]
    lines = [server.expect_start_failure("n1", "twice", "duplicate", initial_cluster=",".join(names))]

    ports = {"client_addr": f"127.0.0.1:{free_port()}", "peer_addr": f"127.0.0.1:{free_port()}"}
    second = unstarted_cluster(harness, "second")["n1"]
    lines.append(
        second.expect_start_failure(
            "in use",
            "lock",
            data_dir=first.data_dir,
            initial_cluster=cluster.initial_cluster,
            peer_advertise_addr=f"127.0.0.1:{first.peer_port}",
            **ports,
        )
    )
    own_entry = f"n1=127.0.0.1:{second.peer_port}"
    peers = ",".join(part for part in cluster.initial_cluster.split(",") if not part.startswith("n1="))
    lines.append(second.expect_start_failure("this node has no data", initial_cluster=f"{own_entry},{peers}"))
    lines.append(second.expect_start_failure("already a voter", initial_cluster=None, join=cluster["n2"].peer_address))
    assert_available(cluster)
    duplicate_cluster.close()
    return " | ".join(lines)


@check("start-with-data-of-another-cluster", timeout_s=150)
def start_with_data_of_another_cluster(harness):
    """A new node can't join a cluster via `--initial-cluster`, and a member can't use the data of another cluster."""
    cluster = harness.healthy_cluster()
    outsider = unstarted_cluster(harness, "outsider")["n1"]
    initial_cluster = f"n9=127.0.0.1:{outsider.peer_port},{cluster.initial_cluster}"
    line = outsider.expect_start_failure(
        "cluster", "member", name="n9", initial_cluster=initial_cluster, timeout_s=30, data_dir=outsider.data_dir
    )

    foreign_cluster = harness.new_cluster("foreign").start()
    home_cluster = harness.new_cluster("home").start()
    register(foreign_cluster.nodes[0], new_instance("from-elsewhere", "x"), permanent=True)
    for name in ("n3", "n2", "n1"):
        foreign_cluster[name].terminate()
    home_cluster["n2"].kill()
    backup = home_cluster["n2"].data_dir.with_name("n2-backup")
    home_cluster["n2"].data_dir.rename(backup)
    shutil.copytree(foreign_cluster["n2"].data_dir, home_cluster["n2"].data_dir, ignore=IGNORE_SOCKET)
    server = home_cluster["n2"].start()
    message = wait_for_cluster_mismatch_error(server, home_cluster, 20)
    assert_equal(
        list_all(home_cluster.nodes[0], select_services("from-elsewhere"))[1], {}, "records of the other cluster"
    )
    assert_available(home_cluster, ["n1", "n3"])
    server.kill()
    shutil.rmtree(server.data_dir)
    backup.rename(server.data_dir)
    server.start()
    home_cluster.wait_ready()
    home_cluster.assert_same_state()
    assert_available(cluster)
    foreign_cluster.close()
    home_cluster.close()
    return f"new node: {line} | data of another cluster: {message}"


@check("start-next-to-node-of-another-cluster")
def start_next_to_node_of_another_cluster(harness):
    """A member restarts although a node of another cluster has taken over the address of one of its peers."""
    cluster, other = harness.new_cluster("home").start(), harness.new_cluster("other", size=1)
    with closing(cluster), closing(other):
        cluster["n3"].kill()
        address = cluster["n3"].peer_address
        # Bootstrap at a different address first. An empty node refuses to bootstrap if another cluster is calling it.
        other.start()["n1"].kill()
        other["n1"].flags.update(peer_addr=address, initial_cluster=f"n1={address}")
        other.start()
        cluster["n2"].kill()
        cluster["n2"].start()
        cluster.wait_ready(["n1", "n2"])
        assert_available(cluster, ["n1", "n2"])
        assert_equal(list_all(other.nodes[0])[1], {}, "records of the other cluster")
    return "the member rejoined, and the other cluster is unchanged"


@check("start-at-new-addresses")
def start_at_new_addresses(harness):
    """A node that restarts at new addresses updates them in the configuration, even if it is needed for the quorum. All
    nodes can also move at once, if `--initial-cluster` lists their new addresses."""
    with closing(harness.new_cluster("moved").start()) as cluster:
        dead, moved = cluster.others(cluster.leader().name)
        dead.kill()
        moved.kill()
        moved.move()
        moved.start()
        cluster.wait_ready([moved.name])
        cluster.heal()
        cluster.wait_for_addresses()
        for server in cluster:
            server.kill()
            server.move()
        cluster.initial_cluster = ",".join(f"{server.name}={server.peer_address}" for server in cluster)
        cluster.start().wait_for_addresses()
        assert_available(cluster)
        cluster.assert_same_state()
    return "one node moved while another was dead, then all three moved at once"


@check("start-with-damaged-backup")
def start_with_damaged_backup(harness):
    """A node refuses to restore a missing, truncated or corrupt backup, or to ignore another node's backup."""
    file = harness.new_dir("backups") / "roster.backup"
    harness.healthy_cluster().cli("snapshot", "save", file)
    with closing(unstarted_cluster(harness)) as cluster:
        cluster["n2"].start(restore=file)
        cluster["n3"].start()
        lines = [cluster["n1"].expect_start_failure("pass --restore to this node too")]
        data = file.read_bytes()
        middle = len(data) // 2
        for damaged in (data[:-1], data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]):
            file.write_bytes(damaged)
            lines.append(cluster["n1"].expect_start_failure(file.name, restore=file))
        file.unlink()
        lines.append(cluster["n1"].expect_start_failure(file.name, restore=file))
    return " | ".join(lines).replace(f"{file.parent}/", "")


def wait_for_cluster_mismatch_error(server, cluster, timeout_s: float) -> str:
    """Returns the error logged when a node starts with another cluster's data. The node must either exit, or
    refuse to serve reads while it or a peer logs the cluster mismatch."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline and server.alive:
        for log in (server.output(), *(other.output() for other in cluster.others(server.name))):
            for line in log.splitlines():
                if "cluster" in line.lower() and ("another" in line.lower() or "other cluster" in line.lower()):
                    require(not serves_reads(server), "the node serves another cluster's data")
                    return "rejected by its peers: " + line.strip()
        time.sleep(0.1)
    if server.alive:
        raise CheckFailed("the node is running, and no node has logged a cluster mismatch")
    require(server.popen.returncode > 0, f"exit code {server.popen.returncode}")
    require("cluster" in server.output()[-2000:], f"the error omits the cause: {server.output()[-300:]!r}")
    return "exited: " + server.output().strip().splitlines()[-1]


def serves_reads(server) -> bool:
    """Returns True if a linearizable read succeeds."""
    import grpc

    try:
        list_all(server.node, timeout=6)
    except grpc.RpcError:
        return False
    return True


def assert_available(cluster, names=None) -> None:
    """Verifies that the cluster still accepts reads and writes."""
    servers = [server for server in cluster if names is None or server.name in names]
    for server in servers:
        require(server.alive, f"{server.name} has exited")
        register(server.node, new_instance("still-available", server.name), permanent=True)
    require(len(list_all(servers[0].node, select_services("still-available"))[1]) >= len(servers), "a write is missing")
