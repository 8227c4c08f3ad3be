"""Checks the commands while nodes fail."""

from __future__ import annotations

import json
import socket
import threading
import time
from contextlib import closing, suppress

from prove.checks import assert_equal, check, poll, require
from prove.logs import NO_QUORUM_LOGS

from .support import LOST, TIMEOUT_S, Holder, fails, kv, put, run, start, wait_for_text

TTL_S = 6


def starting_with(cluster, server) -> str:
    """Returns the endpoints of all nodes, with `server` first."""
    return ",".join(node.client_address for node in (server, *cluster.others(server.name)))


def check_failover(harness, cluster, server, inject_fault) -> None:
    """Asserts that a holder, a waiter and a watch that use `server` are unaffected by its failure."""
    options = {"endpoints": starting_with(cluster, server)}
    others = {"endpoints": options["endpoints"].partition(",")[2]}
    holder = Holder(harness, cluster, "failover", "--ttl", "10s", **options)
    token = holder.wait_for_start()
    waiter = Holder(harness, cluster, "failover", "--ttl", "10s", **options).wait_until_waiting()
    revisions = [put(cluster, "events/first", "v")]
    watch = start(
        harness, cluster, "roster", "kv", "watch", "--prefix", "events/", "--rev", revisions[0], "-o", "json", **options
    )
    wait_for_text(watch, "events/first")

    inject_fault()
    failed_at = time.monotonic()
    cluster.leader(among=[other.name for other in cluster.others(server.name)])
    revisions.append(put(cluster, "events/through-failed-node", "v", **options))
    while time.monotonic() < failed_at + 11:
        revisions.append(put(cluster, f"events/{len(revisions)}", "v", **others))
        time.sleep(0.2)  # paces the writes
    wait_for_text(watch, f'"modRevision":"{revisions[-1]}"')
    watch.kill()
    printed = [json.loads(row) for row in watch.output().splitlines()]
    assert_equal([int(event["modRevision"]) for event in printed if "kind" in event], revisions, "revisions")
    require(any("code" in event for event in printed), "the watch wasn't interrupted")
    require("got SIGTERM" not in holder.process.output() and not waiter.starts(), "the holder has lost the lock")
    holder.finish()
    waiter.take_over_from(token)
    waiter.finish()


@check("killed-leader")
def commands_survive_a_killed_leader(harness):
    with closing(harness.new_cluster("killed").start()) as cluster:
        leader = cluster.leader()
        check_failover(harness, cluster, leader, leader.kill)


@check("paused-follower")
def commands_survive_a_paused_follower(harness):
    with closing(harness.new_cluster("paused").start()) as cluster:
        follower = cluster.follower()
        check_failover(harness, cluster, follower, follower.pause)


@check("isolated-holder", expected_logs=NO_QUORUM_LOGS)
def isolated_holder_stops_before_next_starts(harness):
    with closing(harness.new_cluster("isolated", proxied=True).start()) as cluster:
        isolated = cluster.leader()
        others = ",".join(server.client_address for server in cluster.others(isolated.name))
        # Through the admin socket, the holder can't discover the other nodes.
        holder = Holder(harness, cluster, "split", "--ttl", f"{TTL_S}s", "--data-dir", isolated.data_dir, verb="elect")
        token = holder.wait_for_start()
        waiter = Holder(harness, cluster, "split", verb="elect", endpoints=others).wait_until_waiting()
        watch = start(harness, cluster, "roster", "kv", "watch", "after", endpoints=starting_with(cluster, isolated))
        wait_for_text(watch, "watching from")
        cluster.proxy.isolate(isolated.name, [server.name for server in cluster.others(isolated.name)])
        waiter.take_over_from(token)
        put(cluster, "after", "the-split", endpoints=others)
        wait_for_text(watch, "the-split")
        holder.expect_exit(LOST, "got SIGTERM")
        waiter.finish(), watch.kill()


@check("lost-quorum", expected_logs=NO_QUORUM_LOGS)
def holder_stops_and_waiter_outlasts_an_outage(harness):
    with closing(harness.new_cluster("quorum").start()) as cluster:
        put(cluster, "kept", "old")
        holder = Holder(harness, cluster, "outage", "--ttl", f"{TTL_S}s")
        token = holder.wait_for_start()
        waiter = Holder(harness, cluster, "outage", "--ttl", f"{TTL_S}s").wait_until_waiting()
        for server in cluster.others(cluster.leader().name):
            server.kill()
        holder.wait_until_stopped(TTL_S)
        commands = [
            ["kv", "put", "kept", "new"],
            ["kv", "get", "kept"],
            ["kv", "watch", "kept"],
            ["lock", "a", "--", "true"],
        ]
        failing = [start(harness, cluster, "roster", *command) for command in commands]
        assert_equal(run(cluster, "roster", "kv", "get", "kept", "--stale").stdout, b"old", "stale value")
        assert_equal([process.wait(TIMEOUT_S) for process in failing], [3] * len(commands), "exit codes")
        holder.expect_exit(LOST, "could not be renewed")
        assert_equal(waiter.starts(), [], "starts without a quorum")
        cluster.heal()
        waiter.take_over_from(token)
        waiter.finish()
        assert_equal(kv(cluster, "get", "kept")["keys"][0]["value"], "old", "value after a write that exited with 3")


def lose_response(listener: socket.socket, port: int, marker: bytes, is_applied) -> None:
    """Proxies one connection, but drops the response to the request that contains `marker`. Closes the connection once
    that request has been applied."""
    client, _ = listener.accept()
    with client, socket.create_connection(("127.0.0.1", port)) as node:
        is_muted = threading.Event()

        def forward_responses():
            with suppress(OSError):  # The sockets are closed below.
                while (data := node.recv(65536)) and not is_muted.is_set():
                    client.sendall(data)

        def forward_requests():
            # The end of the request may arrive after the marker.
            with suppress(OSError):
                while data := client.recv(65536):
                    if marker in data:
                        is_muted.set()
                    node.sendall(data)

        for forward in (forward_requests, forward_responses):
            threading.Thread(target=forward, daemon=True).start()
        poll("the write is applied", lambda: is_muted.is_set() and is_applied(), TIMEOUT_S)
        client.shutdown(socket.SHUT_RDWR)


@check("unknown-outcome")
def lost_response_repeats_no_write(harness):
    cluster = harness.healthy_cluster()

    def lossy_endpoints(listener, prefix: str) -> str:
        is_applied = lambda: kv(cluster, "get", "--prefix", prefix)["keys"]  # noqa: E731
        threading.Thread(
            target=lose_response, args=(listener, cluster["n1"].client_port, b"marker", is_applied), daemon=True
        ).start()
        return f"127.0.0.1:{listener.getsockname()[1]},{cluster.endpoints}"

    with socket.create_server(("127.0.0.1", 0)) as listener:
        fails(
            cluster,
            4,
            "may have been applied",
            "kv",
            "put",
            "once",
            "marker",
            endpoints=lossy_endpoints(listener, "once"),
        )
        assert_equal(kv(cluster, "get", "once")["keys"][0]["version"], "1", "version")
        # A lock's key is only created if it is missing, so that write can be repeated.
        command = [
            "roster",
            "lock",
            "retried",
            "--value",
            "marker",
            "--",
            "roster",
            "kv",
            "put",
            "done",
            "1",
            "--fenced",
        ]
        run(cluster, *command, "--endpoints", cluster.endpoints, endpoints=lossy_endpoints(listener, "retried/"))
