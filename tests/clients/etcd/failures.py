"""Checks the tutorial programs and etcdctl, also while programs and nodes are killed."""

from __future__ import annotations

import json
import signal
import time

from prove.checks import assert_equal, check, poll, require
from prove.logs import NO_QUORUM_LOGS

from ..agent import start_cluster
from .etcdctl import etcdctl
from .support import HOST, TIMEOUT_S, VERSIONS, connect, expect_error, instances, key, ports, put, register
from .support import shared_cluster, start_program, wait_for_line


def wait_for_discovery(programs, *addresses: str) -> None:
    """Waits until the last line of each etcd_discover program has exactly these addresses."""

    def have_printed():
        for program in programs:
            assert_equal(program.output().splitlines()[-1:], [json.dumps(sorted(addresses))], program.log.stem)
        return True

    poll("the programs discover the instances", have_printed, TIMEOUT_S)


@check("programs-life-cycle")
def programs_register_and_discover(harness):
    cluster = shared_cluster(harness)
    register(cluster["n1"], "tutorial", "native", 80)
    readers = [start_program(harness, version, "etcd_discover", cluster["n1"], "tutorial") for version in VERSIONS]
    wait_for_discovery(readers, f"{HOST}:80")
    writers = [
        start_program(harness, version, "etcd_register", cluster["n2"], "tutorial", port, 2)
        for port, version in enumerate(VERSIONS * 2, 1)
    ]
    addresses = [f"127.0.0.1:{port}" for port in range(1, 5)]
    wait_for_discovery(readers, f"{HOST}:80", *addresses)
    assert_equal(sorted(instances(cluster["n3"], "tutorial")), [*addresses, "native"], "instances in Roster")

    # Two programs are paused until their leases have expired. The other two outlive their TTL by refreshing.
    for writer in writers[:2]:
        writer.signal(signal.SIGSTOP)
    wait_for_discovery(readers, f"{HOST}:80", *addresses[2:])
    for writer in writers[:2]:
        writer.signal(signal.SIGCONT)
    wait_for_discovery(readers, f"{HOST}:80", *addresses)
    for writer in writers:
        writer.signal(signal.SIGTERM)
    assert_equal([writer.wait(TIMEOUT_S) for writer in writers], [0] * 4, "exit codes")
    assert_equal([writer.output().split().count("registered") for writer in writers], [2, 2, 1, 1], "registrations")
    wait_for_discovery(readers, f"{HOST}:80")
    for reader in readers:
        reader.kill()
        require("failed" not in reader.output(), f"a watch failed: {reader.output()}")


@check("programs-node-killed")
def programs_survive_restart_of_their_node(harness):
    cluster = start_cluster(harness, "restarted")
    node = cluster.leader()
    other = cluster.others(node.name)[0]
    readers = [start_program(harness, version, "etcd_discover", node, "web") for version in VERSIONS]
    writers = [
        start_program(harness, version, "etcd_register", node, "web", port) for port, version in enumerate(VERSIONS, 1)
    ]
    wait_for_discovery(readers, "127.0.0.1:1", "127.0.0.1:2")
    before = instances(other, "web")
    node.kill()
    for writer in writers:
        wait_for_line(writer, "refresh failed")
    cluster.leader()
    register(other, "web", "native", 80)
    cluster.heal()
    wait_for_discovery(readers, "127.0.0.1:1", "127.0.0.1:2", f"{HOST}:80")

    client = connect(other)
    for port in (1, 2):
        lease_id = client.get(f"/services/web/127.0.0.1:{port}")[1].lease_id
        remaining = []

        def is_refreshed():
            remaining.append(client.get_lease_info(lease_id).TTL)
            return remaining[-1] > min(remaining)

        poll("the program refreshes its lease again", is_refreshed, TIMEOUT_S)
    assert_equal({id: instances(other, "web").get(id) for id in before}, before, "instances after the restart")
    for process in (*readers, *writers):
        process.kill()
    cluster.close()


@check("failures-etcdctl-moves")
def go_client_moves_to_another_node(harness):
    cluster = start_cluster(harness, "moving")
    client = connect(cluster.leader())
    lease = client.lease(5)
    first = put(client, "web", 1, lease=lease)
    keep_alive, watch = harness.new_process("keep-alive"), harness.new_process("watch")
    keep_alive.spawn(["etcdctl", "--endpoints", cluster.endpoints, "lease", "keep-alive", f"{lease.id:x}"])
    watch.spawn(["etcdctl", "--endpoints", cluster.endpoints, "watch", "--prefix", "/services/web/", "--rev", first])
    wait_for_line(watch, "PUT")
    # Kill each node in turn, because the check doesn't know which node etcdctl uses.
    for port, server in enumerate(cluster, 2):
        server.kill()
        put(connect(cluster.leader()), "web", port)
        wait_for_line(watch, "PUT", port)
        wait_for_line(keep_alive, f"lease {lease.id:016x} keepalived", keep_alive.output().count("keepalived") + 1)
        cluster.heal()
    watch.kill()
    keep_alive.kill()
    watched = [line for line in watch.output().splitlines() if line.startswith(("/services/", "DELETE"))]
    assert_equal(watched, [key("web", port).decode() for port in range(1, 5)], "watched keys")
    assert_equal(len(etcdctl(cluster.endpoints, "get", "--prefix", "--keys-only", "/services/web/").split()), 4, "keys")
    cluster.close()
    return "a lease and a watch survive the loss of each node"


@check("failures-no-quorum", expected_logs=NO_QUORUM_LOGS)
def only_serializable_reads_work_without_quorum(harness):
    cluster = start_cluster(harness, "no-quorum")
    node = cluster.leader()
    client = connect(node)
    lease = client.lease(60)
    put(client, "web", 1, lease=lease)
    for server in cluster.others(node.name):
        server.kill()
    started_at = time.monotonic()
    expect_error("put", lambda: put(client, "web", 2), "UNAVAILABLE", "etcdserver: ")
    elapsed_s = time.monotonic() - started_at
    # A TTL of 0 would tell the client that its lease has ended.
    expect_error("refresh", lease.refresh, "UNAVAILABLE")
    expect_error("get", lambda: ports(client, "web"), "UNAVAILABLE", "etcdserver: ")
    assert_equal(ports(client, "web", serializable=True), [1], "ports of a serializable read")
    cluster.heal()
    assert_equal(lease.refresh()[0].TTL, 60, "TTL after the quorum has returned")
    cluster.close()
    return f"a put fails after {elapsed_s:.1f} s"
