"""Raises every alarm on real processes, and sees it clear. Each must appear in the node's status, its metrics, its log
and the output of `roster cluster status`."""

from __future__ import annotations

import functools
import json
import os
import re
import shutil
import signal
import struct
from contextlib import ExitStack, closing

import grpc

from .blocked_nodes import PipeReader, create_full_pipe
from .checks import CheckFailed, assert_equal, check, http_get, poll, require
from .client import CHANNEL_OPTIONS, batch_register, grant_lease, instance_key, new_instance, parse_error, register
from .cluster import child_env, run_cli
from .disk import SYNC_SYSCALLS, delay_syscalls
from .full_disk import EXPECTED_LOGS as FULL_DISK_LOGS
from .full_disk import mount_small_disk
from .images import roll_back, take_image
from .load import BackgroundWriter
from .logs import LAST_NODE_LOGS, NO_QUORUM_LOGS, OPEN_CLUSTER_LOGS, REMOVAL_LOGS
from .operations import Authority, remove, replace_file, stop
from .stubs import pb

TIMEOUT_S = 30.0
STUCK_AFTER_S = 60.0
REPLACEMENT_STUCK_AFTER_S = 300
SNAPSHOT_FOOTER_BYTES = 24
# The clusters of `stuck_cluster` and `unrepaired_cluster` keep logging while the other checks run.
STUCK_LOGS = {
    **NO_QUORUM_LOGS,
    "alarm raised kind=MEMBERSHIP_CHANGE_STUCK": "a check leaves a change incomplete",
    "alarm raised kind=REPLACEMENT_STUCK": "a check leaves a repair incomplete",
}
TESTED_KINDS: set = set()


def alarm_check(name: str, *kinds: str, expected_logs: dict | None = None, timeout_s: int = 180):
    """Registers a check that raises alarms of the given kinds."""
    TESTED_KINDS.update(kinds)
    own_logs = {f"alarm raised kind={kind}": "the check raises this alarm" for kind in kinds}
    all_logs = {**STUCK_LOGS, **own_logs, **(expected_logs or {})}
    return check(f"alarms-{name}", timeout_s=timeout_s, expected_logs=all_logs)


def find_alarm(server, kind: str):
    """Returns the server's alarm of a kind, or None."""
    try:
        return next((alarm for alarm in server.node.status(timeout=2).alarms if alarm.kind == kind), None)
    except grpc.RpcError as error:
        raise CheckFailed(str(parse_error(error))) from None


def gauge(server, kind: str) -> int:
    return server.metric(re.escape(f'roster_alarm{{kind="{kind}"}}'))


def status(cluster) -> str:
    return cluster.cli("cluster", "status")


def expect_raised(server, kind: str, text: str, timeout_s: float = TIMEOUT_S, log=None) -> None:
    """Waits until the server reports an alarm whose text contains `text`. `log` returns the server's log."""

    def is_reported():
        alarm = find_alarm(server, kind)
        require(alarm and text in alarm.text, f"the status has the alarm {alarm}")
        assert_equal(gauge(server, kind), 1, "gauge")
        output = status(server.cluster)
        for part in (alarm.text, alarm.advice, f"docs/operations.md#{kind.lower()}"):
            # A measurement in the text may have changed between the two calls.
            pattern = re.sub(r"\b\d+\b", r"\\d+", re.escape(part))
            require(re.search(pattern, output), f"`roster cluster status` lacks {part!r}: {output}")
        require("healthy" not in output.splitlines()[0], f"`roster cluster status` prints {output}")
        return True

    poll(f"{server.name} raises {kind}", is_reported, timeout_s, 0.2)
    read_log = log or server.output
    poll(f"{server.name} logs {kind}", lambda: f"alarm raised kind={kind}" in read_log(), TIMEOUT_S)


def expect_cleared(server, kind: str, log=None) -> None:
    """Waits until the server no longer reports an alarm."""
    poll(f"{server.name} clears {kind}", lambda: not find_alarm(server, kind) and not gauge(server, kind), TIMEOUT_S)
    read_log = log or server.output
    poll(f"{server.name} logs the end of {kind}", lambda: f"alarm cleared kind={kind}" in read_log(), TIMEOUT_S)


def expect_summary(cluster, state: str, summary: str) -> None:
    """Waits until `roster cluster status` starts with `summary`, and its JSON agrees."""

    def matches():
        assert_equal(status(cluster).splitlines()[0], summary, "first line")
        first_node = json.loads(cluster.cli("cluster", "status", "-o", "json").splitlines()[0])
        assert_equal(first_node["cluster"], {"state": state, "summary": summary}, "JSON")
        return True

    poll("`roster cluster status` describes the cluster", matches, TIMEOUT_S, 0.2)


def expect_healthy(cluster) -> None:
    expect_summary(cluster, "healthy", "The cluster is healthy. 3 of 3 voters are available: failure tolerance is 1.")


def stuck_cluster(harness):
    """Returns a cluster that is stuck removing a voter, because the change can't commit while another voter is dead.
    The alarm is only raised after a minute, so the first check creates this cluster and the last one inspects it."""

    def create():
        cluster = harness.new_cluster("stuck").start()
        cluster.stuck_leader = cluster.leader()
        cluster.dead, cluster.leaving = cluster.others(cluster.stuck_leader.name)
        cluster.dead.kill()
        command = ("cluster", "remove", cluster.leaving.name, "--force", "--timeout", "2s")
        result = run_cli(harness.binary, cluster.stuck_leader.client_address, *command)
        require(result.returncode > 0, f"the removal succeeded: {result.stdout}")
        return cluster

    return harness.fixture("stuck", create)


def unrepaired_cluster(harness):
    """Returns a cluster in which the replacement of a wiped voter has died before its promotion. Like `stuck_cluster`,
    it is created long before it is inspected."""

    def create():
        cluster = harness.new_cluster("unrepaired").start()
        cluster.lost = cluster.follower()
        cluster.lost.kill()
        shutil.rmtree(cluster.lost.data_dir)
        cluster.join(cluster.lost).kill()
        return cluster

    return harness.fixture("unrepaired", create)


@alarm_check("for-lost-voters", "MEMBER_UNREACHABLE", "NO_QUORUM")
def lost_voters(harness):
    stuck_cluster(harness)
    unrepaired_cluster(harness)
    with closing(harness.new_cluster("lost").start()) as cluster:
        expect_healthy(cluster)
        leader = cluster.leader()
        first, second = cluster.others(leader.name)
        first.kill()
        expect_raised(leader, "MEMBER_UNREACHABLE", f"{first.name} is not responding")
        voters = "2 of 3 voters are available: the next failure stops writes."
        expect_summary(cluster, "degraded", f"The cluster is serving. {voters} Unreachable: {first.name}.")
        second.kill()
        expect_raised(leader, "NO_QUORUM", f"{leader.name} cannot reach a quorum")
        verdict = "The reachable nodes have no quorum: writes through them fail."
        voters = "1 of 3 voters is available, and a quorum needs 2."
        expect_summary(cluster, "unavailable", f"{verdict} {voters} Unreachable: {first.name}, {second.name}.")
        cluster.heal()
        expect_cleared(leader, "NO_QUORUM")
        expect_cleared(leader, "MEMBER_UNREACHABLE")
        expect_healthy(cluster)


@alarm_check("for-a-slow-disk", "DISK_SLOW", "MEMBER_LAGGING")
def slow_disk(harness):
    with closing(harness.new_cluster("slow").start()) as cluster:
        leader, follower = cluster.leader(), cluster.follower()
        with ExitStack() as cleanup:
            writer = BackgroundWriter([leader.node], "slow", "writer")
            writer.start()
            cleanup.callback(writer.stop)
            cleanup.callback(delay_syscalls(harness, follower, SYNC_SYSCALLS, 4.0).kill)
            expect_raised(follower, "DISK_SLOW", f"{follower.name} has waited")
            expect_raised(follower, "MEMBER_LAGGING", f"{follower.name} is behind the leader")
        expect_cleared(follower, "DISK_SLOW")
        expect_cleared(follower, "MEMBER_LAGGING")


@alarm_check("for-delayed-entries", "MEMBER_LAGGING")
def delayed_entries(harness):
    """The follower responds to heartbeats, but an entry doesn't reach it."""
    with closing(harness.new_cluster("lagging", proxied=True).start()) as cluster:
        leader, follower = cluster.leader(), cluster.follower()
        cluster.proxy.delay_containing(b"delayed-entry", leader.name, follower.name)
        register(leader.node, new_instance("web", "delayed-entry"), permanent=True)
        expect_raised(leader, "MEMBER_LAGGING", f"{follower.name} is more than")
        cluster.heal()
        expect_cleared(leader, "MEMBER_LAGGING")


@alarm_check("for-a-filling-disk", "DISK_SPACE_LOW", "DISK_FULL", expected_logs=FULL_DISK_LOGS)
def filling_disk(harness):
    with ExitStack() as cleanup:
        cluster = harness.new_cluster("filling", size=1)
        disk = mount_small_disk(cluster.root / "disk", cleanup)
        server = cluster["n1"]
        server.data_dir = disk / "data"
        cleanup.enter_context(closing(cluster)).start()
        with open(disk / "filler", "wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, 100 << 20)
            expect_raised(server, "DISK_SPACE_LOW", "of disk space left")
            register(server.node, new_instance("web", "early"), permanent=True)
            require(not find_alarm(server, "DISK_FULL"), "DISK_FULL is raised although registrations succeed")
            os.posix_fallocate(filler.fileno(), 0, 180 << 20)
            expect_raised(server, "DISK_SPACE_LOW", "treats its disk as full:")
            expect_raised(server, "DISK_FULL", "writes that add data fail")
            require(status(cluster).startswith("Too few voters have free disk space"), status(cluster))
        (disk / "filler").unlink()
        expect_cleared(server, "DISK_SPACE_LOW")
        expect_cleared(server, "DISK_FULL")


@alarm_check("for-connections", "TOO_MANY_CONNECTIONS", expected_logs={"file descriptor limit is low": "it is 512"})
def connections(harness):
    with closing(harness.new_cluster("connections", size=1)) as cluster:
        server = cluster["n1"]
        server.flags.update(connections_per_address=1_000)
        server.spawn(["prlimit", "--nofile=512", *server.command()], child_env(ROSTER_LOG=cluster.log_level))
        server.connect()
        cluster.wait_ready()
        with ExitStack() as stack:
            for _ in range(118):
                channel = stack.enter_context(grpc.insecure_channel(server.client_address, CHANNEL_OPTIONS))
                channel.unary_unary("/roster.v1.Cluster/GetNodeStatus")(b"", timeout=TIMEOUT_S)
            expect_raised(server, "TOO_MANY_CONNECTIONS", "90 % of its 128 client connections")
        expect_cleared(server, "TOO_MANY_CONNECTIONS")


@alarm_check("for-blocked-log-output", "LOG_OUTPUT_BLOCKED")
def blocked_log_output(harness):
    with ExitStack() as cleanup:
        cluster = harness.new_cluster("blocked", size=1)
        server = cluster["n1"]
        pipe, server.stderr = create_full_pipe()
        for descriptor in (pipe, server.stderr):
            cleanup.callback(os.close, descriptor)
        cleanup.enter_context(closing(cluster)).start()
        # Reading the pipe unblocks the log and clears the alarm, so start the reader only after the alarm has been seen
        # everywhere else.
        reader = functools.cache(lambda: PipeReader(pipe))
        expect_raised(server, "LOG_OUTPUT_BLOCKED", "cannot write log", log=lambda: reader().text())
        expect_cleared(server, "LOG_OUTPUT_BLOCKED", log=reader().text)


@alarm_check("for-limits", "LIMIT_ALMOST_REACHED")
def limits(harness):
    with closing(harness.new_cluster("limits").start()) as cluster:
        server, kind = cluster.follower(), "LIMIT_ALMOST_REACHED"
        cluster.cli("cluster", "settings", "instances=1", f"total-key-bytes={1 << 20}")
        for key in range(10):
            cluster.cli("kv", "put", str(key), "x" * 100_000)
        expect_raised(server, kind, "90 % of the limit set by total-key-bytes=1048576")
        register(server.node, new_instance("web", "a"), permanent=True)
        expect_raised(server, kind, "90 % of the limit set by instances=1 and total-key-bytes=1048576")
        cluster.cli("cluster", "settings", "instances=2")
        cluster.cli("kv", "delete", "0")
        expect_cleared(server, kind)


@alarm_check("for-kept-instances", "INSTANCES_KEPT")
def kept_instances(harness):
    with closing(harness.new_cluster("kept", size=1).start()) as cluster:
        cluster.cli("cluster", "settings", "default:expiry-guard=30%")
        node, instances = cluster["n1"].node, [new_instance("web", name) for name in "abc"]
        batch_register(node, instances, lease=grant_lease(node, 2).lease.lease_id)
        expect_raised(cluster["n1"], "INSTANCES_KEPT", "an expiry guard is keeping instances")
        output = cluster.cli("explain", "web/a")
        require(output.count("the instance registered") == 2, f"`roster explain` prints {output}")
        cluster.cli("cluster", "settings", "default:expiry-guard=off")
        expect_cleared(cluster["n1"], "INSTANCES_KEPT")


@alarm_check("for-overload", "OVERLOADED")
def overload(harness):
    with closing(harness.new_cluster("flooded", size=1).start()) as cluster:
        flood, flags = harness.new_process("flood"), ["--clients", 16_000, "--connections", 100, "--seconds", 120]
        flood.spawn([harness.binary, "bench", "register", "--ttl", "5s", *flags, "--endpoints", cluster.endpoints])
        try:
            expect_raised(cluster["n1"], "OVERLOADED", "n1 is overloaded", timeout_s=90)
        finally:
            flood.kill()
        expect_cleared(cluster["n1"], "OVERLOADED")


CERTIFICATE_LOGS = {
    "a certificate expires soon": "the check issues a certificate for a day",
    "cannot reload the certificates": "the check damages a key",
    **OPEN_CLUSTER_LOGS,
}


@alarm_check("for-certificates", "CERTIFICATE_EXPIRING", "CERTIFICATE_INVALID", expected_logs=CERTIFICATE_LOGS)
def certificates(harness):
    with closing(harness.new_cluster("certificates", size=1)) as cluster:
        server, authority = cluster["n1"], Authority(harness.new_dir("ca"))
        cluster.cli("cert", authority.directory, server.name, "--valid-for", "1d")
        # Plain text stays allowed, so that the check can read the metrics.
        server.flags.update(tls=authority.directory / server.name, tls_optional=True)
        cluster.start()
        expect_raised(server, "CERTIFICATE_EXPIRING", "expires within 24 h")
        replace_file(server.flags["tls"] / "tls.key", b"damaged")
        expect_raised(server, "CERTIFICATE_INVALID", "tls.key")
        authority.issue(server)
        expect_cleared(server, "CERTIFICATE_INVALID")
        expect_cleared(server, "CERTIFICATE_EXPIRING")


@alarm_check("for-tokens", "TOKEN_EXPIRING")
def tokens(harness):
    with closing(harness.new_cluster("tokens", size=1).start()) as cluster:
        server = cluster["n1"]
        cluster.create_token("idle", "--read", "web", "--valid-for", "30s")
        holder = server.node.with_token(cluster.create_token("used", "--read", "web", "--valid-for", "30s"))

        def use_token():
            holder.auth.GetCaller(pb.GetCallerRequest())
            return find_alarm(server, "TOKEN_EXPIRING")

        poll("the token nears its end", use_token, TIMEOUT_S, 0.2)
        expect_raised(server, "TOKEN_EXPIRING", "expire soon: used")
        cluster.cli("auth", "token", "revoke", "used")
        expect_cleared(server, "TOKEN_EXPIRING")


QUARANTINE_LOGS = dict.fromkeys(
    ["peer lost acknowledged log entries", "lacks log entries", "log entries that the leader lacks"],
    "the check restores an old copy of a data directory",
)


@alarm_check("for-lost-entries", "MEMBER_QUARANTINED", expected_logs={**QUARANTINE_LOGS, **REMOVAL_LOGS})
def lost_entries(harness):
    with closing(harness.new_cluster("quarantine").start()) as cluster:
        leader, follower = cluster.leader(), cluster.follower()
        stop(follower)
        old_copy = shutil.copytree(follower.data_dir, cluster.root / "old-copy")
        for number in range(5):
            register(leader.node, new_instance("web", str(number)), permanent=True)
        cluster.heal()
        poll("the leader has the acknowledgements", lambda: cluster.members()[follower.name].lag == 0, TIMEOUT_S)
        stop(follower)
        follower.start(data_dir=old_copy)
        register(leader.node, new_instance("web", "last"), permanent=True)
        expect_raised(leader, "MEMBER_QUARANTINED", f"{follower.name} has lost log entries")
        remove(cluster, follower)
        expect_cleared(leader, "MEMBER_QUARANTINED")


@alarm_check("for-a-contradicted-log", "LOG_DIVERGED", expected_logs={**QUARANTINE_LOGS, **REMOVAL_LOGS})
def contradicted_log(harness):
    with closing(harness.new_cluster("diverged").start()) as cluster:
        old_leader = cluster.leader()
        away, reverted = cluster.others(old_leader.name)
        take_image(reverted)
        away.kill()
        # The commit index of one write is stored with the next.
        for name in ("lost", "next"):
            register(old_leader.node, new_instance("web", name), permanent=True)
        # SIGTERM would hand the next term to the other node, which could then win that term again unnoticed.
        old_leader.kill()
        roll_back(reverted)
        away.start()
        reverted.start()
        leader = cluster.leader()
        old_leader.start()
        expect_raised(leader, "LOG_DIVERGED", f"{old_leader.name} has committed log entries")
        remove(cluster, old_leader)
        expect_cleared(leader, "LOG_DIVERGED")


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 * (crc & 1))
    return crc ^ 0xFFFFFFFF


def alter_snapshots(server, old: bytes, new: bytes) -> None:
    """Replaces bytes in the snapshots of a stopped node, and corrects the checksums, as if its memory had failed."""
    for path in (server.data_dir / "snapshots").iterdir():
        content = path.read_bytes()
        body, footer = content[:-SNAPSHOT_FOOTER_BYTES].replace(old, new), content[-SNAPSHOT_FOOTER_BYTES:]
        length, format_number, magic = footer[:8], footer[12:16], footer[16:]
        checksum = struct.pack("<I", crc32c(body + length + format_number))
        path.write_bytes(body + length + checksum + format_number + magic)


@alarm_check("for-different-states", "STATE_MISMATCH")
def different_states(harness):
    with closing(harness.new_cluster("mismatch")) as cluster:
        for server in cluster:
            server.flags.update(state_check_interval="1s", snapshot_after_bytes=1000)
        leader, follower = cluster.start().leader(), cluster.follower()
        register(leader.node, new_instance("web", "a", metadata={"note": "intact" * 500}), permanent=True)
        index = leader.node.status().applied_index
        poll("the follower takes a snapshot", lambda: follower.metric("roster_snapshot_index") >= index, TIMEOUT_S)
        stop(follower)
        alter_snapshots(follower, b"intact", b"broken")
        cluster.heal()
        expect_raised(leader, "STATE_MISMATCH", f"vs. [{follower.name}]")
        leader.node.registry.Deregister(pb.DeregisterRequest(key=instance_key("web", "a")), timeout=5)
        expect_cleared(leader, "STATE_MISMATCH")


@alarm_check("for-different-versions", "UPGRADE_INCOMPLETE")
def different_versions(harness):
    """There is only one binary, so the proxy changes the version in a follower's responses."""
    with closing(harness.new_cluster("versions", proxied=True).start()) as cluster:
        leader, follower = cluster.leader(), cluster.follower()
        version = follower.node.status().version
        newer = re.sub(r"\d", "9", version)
        cluster.proxy.replacements[follower.name] = tuple(
            pb.GetNodeStatusResponse(version=text).SerializeToString() for text in (version, newer)
        )
        expect_raised(leader, "UPGRADE_INCOMPLETE", f"{newer} on {follower.name}")
        cluster.proxy.replacements.clear()
        expect_cleared(leader, "UPGRADE_INCOMPLETE")


@alarm_check("for-a-delayed-stop", "STOP_DELAYED", expected_logs=LAST_NODE_LOGS)
def delayed_stop(harness):
    with closing(harness.new_cluster("delayed")) as cluster:
        for server in cluster:
            server.flags["stop_waits_for_voters"] = True
        cluster.start()
        stopping, down, other = cluster
        down.kill()
        stopping.signal(signal.SIGTERM)
        expect_raised(stopping, "STOP_DELAYED", f"until {down.name} is up")
        # A kubelet repeats the signal.
        stopping.signal(signal.SIGTERM)
        cluster.cli("register", "web/a", "--address", "10.0.0.7", "--permanent")
        other.pause()
        poll("the node misses both voters", lambda: other.name in find_alarm(stopping, "STOP_DELAYED").text, TIMEOUT_S)
        other.resume()
        down.start()
        assert_equal(stopping.wait(TIMEOUT_S), 0, "exit code once all voters are up")

        stopping.start()
        cluster.wait_ready()
        for server in (stopping, down):
            server.signal(signal.SIGTERM)
        first = poll("one voter stops", lambda: next((it for it in (stopping, down) if not it.alive), None), TIMEOUT_S)
        stopping, down = first, (down if first is stopping else stopping)
        expect_raised(down, "STOP_DELAYED", f"until {stopping.name} is up")

        other.signal(signal.SIGTERM)
        assert_equal([down.wait(TIMEOUT_S), other.wait(TIMEOUT_S)], [0, 0], "exit codes when all voters stop")


@alarm_check("for-a-slow-link", "LINK_SLOW")
def slow_link(harness):
    with closing(harness.new_cluster("link", proxied=True).start()) as cluster:
        cluster.proxy.round_trip_s = 0.25
        reporters = poll("a link is reported", lambda: [s for s in cluster if find_alarm(s, "LINK_SLOW")], TIMEOUT_S)
        expect_raised(reporters[0], "LINK_SLOW", "a round trip between")
        cluster.proxy.round_trip_s = 0
        expect_cleared(reporters[0], "LINK_SLOW")


@alarm_check("for-another-cluster", "OTHER_CLUSTER")
def another_cluster(harness):
    """A wiped founder starts a second cluster, because the other members are paused and its lists don't name them."""
    with closing(harness.new_cluster("second", size=1).start()) as cluster:
        founder = cluster["n1"]
        others = [cluster.join(cluster.add(name)) for name in ("n2", "n3")]
        cluster.cli("cluster", "promote", "n2", "n3")
        for server in others:
            server.pause()
        founder.kill()
        shutil.rmtree(founder.data_dir)
        founder.start()
        cluster.wait_ready(["n1"])
        for server in others:
            server.resume()
            cluster.forget(server)
        expect_raised(founder, "OTHER_CLUSTER", "is in contact with cluster")
        for server in others:
            server.kill()
        expect_cleared(founder, "OTHER_CLUSTER")


@alarm_check("for-a-stuck-change", "MEMBERSHIP_CHANGE_STUCK", expected_logs=REMOVAL_LOGS)
def stuck_change(harness):
    cluster = stuck_cluster(harness)
    try:
        server = cluster.stuck_leader
        expect_raised(server, "MEMBERSHIP_CHANGE_STUCK", "has not completed", STUCK_AFTER_S + TIMEOUT_S)
        cluster.dead.start()
        expect_cleared(server, "MEMBERSHIP_CHANGE_STUCK")
    finally:
        harness.close_fixture("stuck")


@alarm_check("for-a-stale-remote", "REMOTE_STALE")
def stale_remote(harness) -> None:
    with closing(harness.new_cluster("east", size=1)) as east, closing(harness.new_cluster("west", size=1)) as west:
        config = east["n1"].flags["config"] = east.root / "roster.toml"
        config.write_text(f'[[remote]]\nname = "west"\nendpoints = ["{west.endpoints}"]\nmax-age = "3s"\n')
        east.start()
        expect_raised(east["n1"], "REMOTE_STALE", "no recent copy of the datacenter west")
        west.start()
        expect_cleared(east["n1"], "REMOTE_STALE")


@alarm_check("for-a-stuck-replacement", "REPLACEMENT_STUCK", timeout_s=2 * REPLACEMENT_STUCK_AFTER_S)
def stuck_replacement(harness):
    cluster = unrepaired_cluster(harness)
    try:
        server, text = cluster.others(cluster.lost.name)[0], f"{cluster.lost.name} has lost its data"
        expect_raised(server, "REPLACEMENT_STUCK", text, REPLACEMENT_STUCK_AFTER_S + TIMEOUT_S)
        cluster.lost.start()
        expect_cleared(server, "REPLACEMENT_STUCK")
    finally:
        harness.close_fixture("unrepaired")


@alarm_check("are-all-tested")
def all_are_tested(harness):
    with http_get(f"http://{harness.healthy_cluster()['n1'].client_address}/metrics") as page:
        kinds = set(re.findall(r'^roster_alarm{kind="(\w+)"}', page.read().decode(), re.MULTILINE))
    assert_equal(kinds, TESTED_KINDS, "kinds of alarms")
    return f"{len(kinds)} kinds"
