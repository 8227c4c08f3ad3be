"""The scenario that `scripts/day-in-the-life` runs: every operation in turn, on one cluster, under load."""

from __future__ import annotations

import shutil
import signal
import sys
import time
import traceback
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from typing import Callable

import grpc

from . import full_disk
from .backup import DISASTER_LOGS
from .checks import CheckFailed, CheckSkipped, assert_equal, poll, require
from .client import batch_register, expect_error, instance_key, list_all, new_instance, parse_error, select_services
from .cluster import Server
from .logs import OPEN_CLUSTER_LOGS, REJECTED_CALL_LOGS, REMOVAL_LOGS, format_unexpected_lines
from .operations import (
    Authority,
    assert_records,
    assert_rejected,
    enable_tls,
    inspect_records,
    remove,
    require_tokens,
    restore,
    rotate_ca,
    save_under_load,
    stop,
)
from .runner import TimeLimitExceeded, new_harness
from .stubs import pb
from .view import describe_difference
from .workload import Impact, Workload

STEP_TIMEOUT_S = 150
# Each step ends with this many more writes, so that the clients exercise the cluster as the step has left it.
WRITES_PER_STEP = 30
PAUSED_MESSAGE = "disk full: log writes are paused"
COLUMNS = ("calls", "failed", "retried", "longest gap", "false expiries", "lost events")


@dataclass
class Step:
    """A step of the scenario. `run` returns an `Impact` only if the step measures and checks its own impact."""

    title: str
    run: Callable
    expected_logs: dict = field(default_factory=dict)


STEPS: list[Step] = []


def step(title: str, expected_logs: dict | None = None):
    """Registers the decorated method as the next step."""

    def decorator(method):
        STEPS.append(Step(title, method, expected_logs or {}))
        return method

    return decorator


def explain(text: str) -> None:
    print(f"   {text}")


class Day:
    """The state that the steps share."""

    def __init__(self, harness):
        self.harness = harness
        self.cluster = harness.new_cluster("cluster")
        self.authority = Authority(harness.new_dir("ca"))
        self.backup = harness.new_dir("backups") / "daily.backup"
        self.backup_records: dict = {}
        self.survivor_backup = self.backup.with_name("survivor.backup")
        self.survivor: Server | None = None
        self.workload: Workload | None = None
        self.mounts = ExitStack()

    def close(self) -> None:
        """Stops the clients and the nodes, and unmounts the small disk."""
        with self.mounts:
            if self.workload:
                self.workload.stop()
            self.harness.close()

    def cli(self, *args) -> None:
        """Runs a `roster` command, and shows it with its output."""
        command = " ".join(map(str, args))
        explain(f"$ roster {command}".replace(f"{self.harness.root}/", ""))
        for line in self.cluster.cli(*args).splitlines():
            explain(line.replace(f"{self.harness.root}/", ""))

    def assert_voters(self) -> None:
        """Verifies that the running nodes are exactly the voters."""
        roles = {name: pb.Member.Role.Name(member.role) for name, member in self.cluster.members().items()}
        assert_equal(roles, dict.fromkeys(self.cluster.servers, "VOTER"), "members")

    @step("Bootstrap three nodes")
    def bootstrap(self):
        self.workload = Workload(self.cluster.start()).start()
        explain("3 writers, 3 linearizable readers, 3 lease holders with a TTL of 5 s, and 3 watchers are running")

    @step("Enable TLS", OPEN_CLUSTER_LOGS)
    def enable_tls(self):
        enable_tls(self.cluster, self.authority)
        explain("restarted each node with --tls-optional, switched the clients, and restarted each node without it")

    @step("Require tokens", REJECTED_CALL_LOGS)
    def require_tokens(self):
        require_tokens(self.workload)
        explain("created an admin token and one for the clients, and locked out callers without a token")
        self.cli("auth", "token", "list")
        self.cli("auth", "status")

    @step("Join and promote two nodes")
    def grow(self):
        for name in ("n4", "n5"):
            server = self.cluster.add(name)
            self.authority.install(server)
            self.cluster.join(server)
        self.cli("cluster", "promote", "n4", "n5")
        self.assert_voters()

    @step("Remove the leader, twice", REMOVAL_LOGS)
    def remove_leaders(self):
        for _ in range(2):
            explain(remove(self.cluster, self.cluster.leader()))
        self.assert_voters()

    @step("Wipe a disk, replace the node")
    def replace_node(self):
        server = self.cluster.leader()
        old_id = self.cluster.members()[server.name].member_id
        server.kill()
        shutil.rmtree(server.data_dir)
        explain(f"killed the leader {server.name}, and deleted its data")
        self.cli("cluster", "remove", server.name)
        self.cluster.join(server)
        self.cli("cluster", "promote", server.name)
        self.assert_voters()
        require(self.cluster.members()[server.name].member_id != old_id, f"the id {old_id} was reused")

    @step("Move a node")
    def move_node(self):
        server = self.cluster.leader()
        stop(server)
        server.move()
        server.data_dir = server.data_dir.rename(server.data_dir.with_name(f"{server.name}-moved"))
        server.start()
        self.cluster.wait_ready()
        self.cluster.wait_for_addresses()
        explain(f"{server.name} has new addresses and a new path")
        self.cli("cluster", "members")

    @step("Rotate the CA")
    def rotate_ca(self):
        old, self.authority = self.authority, Authority(self.harness.new_dir("ca"))
        rotate_ca(self.cluster, old, self.authority)
        explain("trusted both CAs, replaced the certificates, and dropped the old CA, all without a restart")

    @step("Fill and empty a follower's disk", full_disk.EXPECTED_LOGS)
    def fill_disk(self):
        disk = full_disk.mount_small_disk(self.cluster.root / "small-disk", self.mounts)
        server, ballast = self.cluster.follower(), disk / "ballast"
        stop(server)
        server.data_dir = shutil.copytree(server.data_dir, disk / "data")
        server.start()
        self.cluster.wait_ready()
        leader = self.cluster.leader()
        require(leader is not server, f"inconclusive: {server.name} has become the leader")
        padding = [new_instance("padding", f"{i}", metadata=full_disk.random_metadata()) for i in range(40)]

        def is_paused():
            # The node releases its reserved space when the disk is full, so the disk must be filled again.
            full_disk.fill_disk(ballast)
            # RocksDB has preallocated space for the log. A rejected write uses it up without changing the registry.
            expect_error(lambda: batch_register(leader.node, padding, lease=1 << 61), "NOT_FOUND", "LEASE_NOT_FOUND")
            return PAUSED_MESSAGE in server.output()

        poll(f"{server.name} can't write its log", is_paused, 60)
        self.workload.wait_for_writes(100)
        require(server.alive, f"{server.name} has exited")
        ballast.unlink()
        recovery_s = self.cluster.wait_ready()
        explain(f"{server.name} couldn't write its log during 100 writes, and caught up {recovery_s:.1f} s later")

    @step("Save a backup")
    def save_backup(self):
        revision, self.backup_records = save_under_load(self.workload, self.backup)
        explain(f"saved {len(self.backup_records)} instances at revision {revision}")

    @step("Disaster: lose two of three nodes", DISASTER_LOGS)
    def lose_quorum(self) -> Impact:
        leader = self.cluster.leader()
        follower, self.survivor = self.cluster.others(leader.name)
        for server in (follower, leader):
            # Each write after the first loss needs the survivor for its quorum, so no acknowledged write may be lost.
            self.workload.wait_for_writes(WRITES_PER_STEP)
            server.kill()
            shutil.rmtree(server.data_dir)
            explain(f"killed {server.name}, and deleted its data")
        stop(self.survivor)
        self.cli("snapshot", "save", self.survivor_backup, "--data-dir", self.survivor.data_dir)
        poll("a call of each client fails", lambda: all(c.last_call_failed for c in self.workload.clients), 30)
        # Detecting lost events requires a linearizable list, and thus a quorum, so it is left to the next step.
        impact = self.workload.take_impact()
        require(not impact.false_expiries, f"leases ended without a quorum: {impact.false_expiries}")
        explain(f"calls fail, as they must: {impact.failed_calls[-1]}")
        return impact

    def new_cluster(self, name: str, **options):
        """Returns a cluster for a restore. The backup has the tokens, so the clients keep theirs."""
        cluster = self.authority.secure(self.harness.new_cluster(name, **options))
        cluster.token = self.cluster.token
        return cluster

    @step("Restore from the survivor", REJECTED_CALL_LOGS)
    def restore(self):
        self.cluster = self.new_cluster("restored")
        self.workload.cluster = restore(self.cluster, self.survivor_backup)
        explain("started three new nodes with --restore, and gave the clients their addresses")
        assert_rejected(self.cluster, None)
        explain("the new cluster accepts the same tokens, and still rejects callers without one")

    @step("Compare the lists")
    def compare_lists(self):
        saved = inspect_records(self.cluster, self.survivor.data_dir)
        expected = {key: record for key, record in saved.items() if key[1] != "temporary"}
        for server in self.cluster:
            records = list_all(server.node, select_services("kept", "leased"))[1]
            difference = describe_difference({key: records[key] for key in records.keys() & expected.keys()}, expected)
            require(not difference, f"the list of {server.name} differs from the survivor's: {difference}")
        explain(f"each node has the survivor's {len(expected)} instances, besides the temporary ones")
        for watcher in self.workload.watchers:
            assert_equal(watcher.view.resets.count("OTHER_CLUSTER"), 1, f"resets of {watcher.view.name} by the restore")
        explain("each watcher was reset once, and matches the list")
        with closing(self.new_cluster("from-backup", size=1)) as cluster:
            assert_records(restore(cluster, self.backup), self.backup_records)
        explain(f"a node restored from the earlier backup lists the {len(self.backup_records)} instances of that time")

    @step("Self-test: sabotage the clients")
    def test_detectors(self) -> Impact:
        workload, node = self.workload, self.cluster.leader().node
        dropped = drop_one_event(workload.watchers[0].view)
        with workload.lock:
            _, service, instance_id = next(iter(workload.acknowledged))
        node.registry.Deregister(pb.DeregisterRequest(key=instance_key(service, instance_id)))
        silent = workload.holders[0]
        silent.stop()
        workload.clients.remove(silent)
        poll("a lease expires", lambda: len(list_all(node, select_services("leased"))[1]) < len(workload.holders), 30)
        poll("an event is dropped", lambda: dropped, 10)
        impact = workload.measure()
        explain("stopped renewing a lease, hid an event from a watcher, and removed an acknowledged write; detected:")
        for case in impact.false_expiries + impact.lost_events:
            explain(f"- {case}")
        counts = (len(impact.failed_calls), len(impact.false_expiries), len(impact.lost_events))
        assert_equal(counts, (0, 1, 2), "failed calls, false expiries and lost events")
        return impact


def drop_one_event(view) -> list:
    """Hides the next registration of a permanent instance from a view. Returns a list that receives the change."""
    apply, dropped = view.apply, []

    def apply_with_loss(message):
        for index, change in enumerate(message.changes):
            if not dropped and change.instance.key.service == "kept":
                dropped.append(message.changes.pop(index))
                break
        apply(message)

    view.apply = apply_with_loss
    return dropped


def cells(impact: Impact) -> list:
    """Returns the values of `COLUMNS`."""
    calls = [impact.calls, len(impact.failed_calls), len(impact.retried_attempts)]
    return [*calls, f"{impact.longest_gap_s * 1000:.0f} ms", len(impact.false_expiries), len(impact.lost_events)]


def run_step(day: Day, step: Step) -> tuple:
    """Runs a step. Returns its verdict, and its impact unless it couldn't be completed."""
    impact = None
    signal.alarm(STEP_TIMEOUT_S)
    try:
        impact = step.run(day)
        if impact is None:
            day.workload.wait_for_writes(WRITES_PER_STEP)
            impact = day.workload.measure()
            impact.assert_harmless()
        unexpected_logs = day.harness.unexpected_logs(step.expected_logs)
        require(not unexpected_logs, format_unexpected_lines(unexpected_logs))
        return "PASS", impact
    except CheckSkipped as reason:
        explain(f"SKIP: {reason}")
        return "SKIP", None
    except CheckFailed as failed:
        explain(f"FAIL: {failed}")
    except grpc.RpcError as error:
        explain(f"FAIL: RPC failed: {parse_error(error)}")
    except TimeLimitExceeded:
        explain(f"FAIL: timed out after {STEP_TIMEOUT_S} s")
    except Exception:  # noqa: BLE001 - the results so far must still be printed
        traceback.print_exc()
    finally:
        signal.alarm(0)
    return "FAIL", impact


def print_table(results: list) -> None:
    """Prints one row for each step."""

    def row(verdict, title, values):
        aligned = (f"{value:>{len(column) + 2}}" for value, column in zip(values, COLUMNS))
        print(f"{verdict:<5}{title:<34}{''.join(aligned)}")

    print()
    row("", "", COLUMNS)
    for title, verdict, impact in results:
        row(verdict, title, cells(impact) if impact else ["-"] * len(COLUMNS))


def main() -> int:
    started_at, results = time.monotonic(), []
    harness = new_harness("day-in-the-life")
    signal.signal(signal.SIGHUP, lambda *_: sys.exit(129))
    day = Day(harness)
    try:
        for number, step in enumerate(STEPS, 1):
            print(f"\n{number}. {step.title}")
            verdict, impact = run_step(day, step)
            results.append((step.title, verdict, impact))
            if impact:
                explain(f"-> {impact}")
            elif verdict == "FAIL":
                break  # the later steps depend on this one
    except KeyboardInterrupt:
        results.append(("Interrupted", "FAIL", None))
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        day.close()
    print_table(results)
    passed, failed, skipped = ([row[1] for row in results].count(verdict) for verdict in ("PASS", "FAIL", "SKIP"))
    print(f"\n# {time.monotonic() - started_at:.0f} s")
    if failed:
        print(f"# data and logs: {harness.root}")
    else:
        shutil.rmtree(harness.root, ignore_errors=True)
    print(f"{passed} passed, {failed} failed" + (f", {skipped} skipped" if skipped else ""))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
