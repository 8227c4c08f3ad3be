"""Misconfigured nodes. They must exit with an error that names the cause, without disrupting a running cluster."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from pathlib import Path

from .checks import Failed, Skipped, check, equal, poll, require
from .client import list_all, record, register, select
from .cluster import free_port

NOBODY_UID = 65534


def new_cluster(world, name: str = "wrong"):
    """Creates a cluster of three nodes, but doesn't start them."""
    return world.cluster(name)


@check("start-without-own-name-in-initial-cluster")
def start_without_own_name_in_initial_cluster(world):
    """`--initial-cluster` must contain the node itself."""
    cluster = new_cluster(world)
    others = ",".join(f"{s.name}=127.0.0.1:{s.peer_port}" for s in cluster.others("n1"))
    line = cluster["n1"].expect_start_failure("initial-cluster", "initial_cluster", initial_cluster=others)
    cluster.close()
    return line


@check("start-non-loopback-without-insecure")
def start_non_loopback_without_insecure(world):
    """A node refuses to listen on a non-loopback address without `--insecure`."""
    cluster = new_cluster(world)
    server = cluster["n1"]
    port = server.client_port
    line = server.expect_start_failure(
        "insecure", client_addr=f"0.0.0.0:{port}", client_advertise_addr=f"127.0.0.1:{port}"
    )
    server.expect_start_failure(
        "insecure", peer_addr=f"0.0.0.0:{server.peer_port}", peer_advertise_addr=f"127.0.0.1:{server.peer_port}"
    )
    server.start(client_addr=f"0.0.0.0:{port}", client_advertise_addr=f"127.0.0.1:{port}", insecure=True)

    def is_listening():
        if not server.alive:
            raise Failed(f"the node exited: {server.output()[-300:]!r}")
        try:
            socket.create_connection(("127.0.0.1", port), timeout=1).close()
        except OSError:
            return False
        return True

    poll("the node listens with --insecure", is_listening, 15)
    cluster.close()
    return line


@check("start-with-port-in-use")
def start_with_port_in_use(world):
    """If a port is in use, the error names it."""
    cluster = new_cluster(world)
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
def start_without_access_to_data_dir(world):
    """A node needs write access to its data directory."""
    cluster = new_cluster(world)
    server = cluster["n1"]
    locked = world.folder("locked")
    locked.chmod(0o500)
    command = [str(part) for part in server.command(data_dir=locked / "data")]
    if os.geteuid() == 0:
        setpriv = shutil.which("setpriv")
        if not setpriv:
            raise Skipped("needs setpriv to drop root privileges")
        drop_privileges = [setpriv, f"--reuid={NOBODY_UID}", f"--regid={NOBODY_UID}", "--clear-groups"]
        # The binary may be in root's home directory, which other users can't read, so this uses a copy.
        copy = Path(shutil.copy(world.binary, world.folder("binary") / "roster"))
        copy.chmod(0o755)
        command[0] = str(copy)
        probe = subprocess.run([*drop_privileges, "test", "-x", command[0]], check=False)
        if probe.returncode != 0:
            raise Skipped(f"an unprivileged user cannot execute {command[0]}")
        command = drop_privileges + command
    process = world.process("locked")
    process.spawn(command)
    code = process.wait(20)
    text = process.output()
    require(code > 0, f"exit code {code}")
    require(str(locked) in text, f"the error doesn't mention the directory: {text[-300:]!r}")
    require("ermission" in text, f"the error omits the cause: {text[-300:]!r}")
    cluster.close()
    return text.strip().splitlines()[-1]


@check("start-with-duplicate-name")
def start_with_duplicate_name(world):
    """Duplicate names in `--initial-cluster`, a second process with the same data directory, and an empty node with the
    name of an existing member are rejected."""
    cluster = world.healthy()
    first = cluster["n1"]
    duplicate_cluster = new_cluster(world)
    server = duplicate_cluster["n1"]
    names = [f"{name}=127.0.0.1:{port}" for name, port in (("n1", server.peer_port), ("n1", 1), ("n2", 2))]
    lines = [server.expect_start_failure("n1", "twice", "duplicate", initial_cluster=",".join(names))]

    ports = {"client_addr": f"127.0.0.1:{free_port()}", "peer_addr": f"127.0.0.1:{free_port()}"}
    second = new_cluster(world, "second")["n1"]
    lines.append(
        second.expect_start_failure(
            "in use",
            "lock",
            data_dir=first.data,
            initial_cluster=cluster.initial_cluster,
            peer_advertise_addr=f"127.0.0.1:{first.peer_port}",
            **ports,
        )
    )
    own_entry = f"n1=127.0.0.1:{second.peer_port}"
    peers = ",".join(part for part in cluster.initial_cluster.split(",") if not part.startswith("n1="))
    lines.append(
        second.expect_start_failure("can't replace a member", "already", initial_cluster=f"{own_entry},{peers}")
    )
    assert_available(cluster)
    duplicate_cluster.close()
    return " | ".join(lines)


@check("start-with-data-of-another-cluster", limit_s=150)
def start_with_data_of_another_cluster(world):
    """A new node can't join a cluster via `--initial-cluster`, and a member can't use the data of another cluster."""
    cluster = world.healthy()
    outsider = new_cluster(world, "stranger")["n1"]
    initial_cluster = f"n9=127.0.0.1:{outsider.peer_port},{cluster.initial_cluster}"
    line = outsider.expect_start_failure(
        "cluster", "member", name="n9", initial_cluster=initial_cluster, within_s=30, data_dir=outsider.data
    )

    foreign_cluster = world.cluster("theirs").start()
    home_cluster = world.cluster("ours").start()
    register(foreign_cluster.nodes[0], record("from-elsewhere", "x"), permanent=True)
    for name in ("n3", "n2", "n1"):
        foreign_cluster[name].terminate()
    home_cluster["n2"].kill()
    backup = home_cluster["n2"].data.with_name("n2-kept")
    home_cluster["n2"].data.rename(backup)
    shutil.copytree(foreign_cluster["n2"].data, home_cluster["n2"].data)
    server = home_cluster["n2"].start()
    message = wrong_cluster_message(server, home_cluster, 20)
    equal(list_all(home_cluster.nodes[0], select("from-elsewhere"))[1], {}, "records of the other cluster")
    assert_available(home_cluster, ["n1", "n3"])
    server.kill()
    shutil.rmtree(server.data)
    backup.rename(server.data)
    server.start()
    home_cluster.wait_ready()
    home_cluster.assert_same_state()
    assert_available(cluster)
    foreign_cluster.close()
    home_cluster.close()
    return f"new node: {line} | data of another cluster: {message}"


def wrong_cluster_message(server, cluster, within_s: float) -> str:
    """Returns the error logged when a node starts with another cluster's data. The node must either exit, or stay
    unready while it or a peer logs the cluster mismatch."""
    deadline = time.monotonic() + within_s
    while time.monotonic() < deadline and server.alive:
        for log in (server.output(), *(other.output() for other in cluster.others(server.name))):
            for line in log.splitlines():
                if "cluster" in line.lower() and ("another" in line.lower() or "other cluster" in line.lower()):
                    require(not serves_reads(server), "the node serves another cluster's data")
                    return "rejected by its peers: " + line.strip()
        time.sleep(0.1)
    if server.alive:
        raise Failed("the node is running, and no node has logged a cluster mismatch")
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
        register(server.node, record("lives-on", server.name), permanent=True)
    require(len(list_all(servers[0].node, select("lives-on"))[1]) >= len(servers), "a write is missing")
