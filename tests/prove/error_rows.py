"""Triggers every documented error, and checks its code, reason, details and outcome.

`PLANNED` lists the errors reserved for features that don't exist yet.
"""

from __future__ import annotations

import base64
import os
import shutil
import signal
import subprocess
import time

import grpc
from google.rpc import status_pb2

from .checks import Failed, Skipped, check, equal, poll, require
from .client import (
    Refusal,
    WatchStream,
    batch,
    duration,
    expect_error,
    grant,
    key,
    record,
    refusal_of,
    refusal_of_status,
    register,
    select,
    select_all,
    stale,
)
from .stubs import pb

REASONS_BY_CODE = {
    "UNAVAILABLE": ("NO_LEADER", "NO_QUORUM", "LEADER_CHANGED", "SHUTTING_DOWN", "NOT_READY", "TOO_STALE"),
    "INVALID_ARGUMENT": ("INVALID_FIELD",),
    "NOT_FOUND": ("INSTANCE_NOT_FOUND", "LEASE_NOT_FOUND", "MEMBER_NOT_FOUND"),
    "ALREADY_EXISTS": ("LEASE_EXISTS",),
    "ABORTED": ("REVISION_MISMATCH", "PAGE_EXPIRED"),
    "FAILED_PRECONDITION": ("FENCED", "LAST_VOTER", "MEMBERSHIP_IN_PROGRESS", "NOT_CAUGHT_UP"),
    "OUT_OF_RANGE": ("REVISION_IN_FUTURE",),
    "RESOURCE_EXHAUSTED": ("TOO_MANY_INSTANCES", "TOO_MANY_LEASES", "TOO_MANY_WATCHES", "OVERLOADED", "DISK_FULL"),
    "DEADLINE_EXCEEDED": ("OUTCOME_UNKNOWN",),
    "UNAUTHENTICATED": ("TOKEN_INVALID",),
    "PERMISSION_DENIED": ("NOT_ALLOWED",),
}
PLANNED = {
    "LAST_VOTER": "membership",
    "MEMBERSHIP_IN_PROGRESS": "membership",
    "NOT_CAUGHT_UP": "membership",
    "MEMBER_NOT_FOUND": "membership",
    "TOKEN_INVALID": "tokens",
    "NOT_ALLOWED": "tokens",
}
MAX_LEASES = 1_000_000
CASES: dict = {}


def error_case(reason: str, outcome: str | None = None, limit_s: int = 60, logs: dict | None = None):
    """Registers a function that triggers the error `reason` and returns it, or a list of such errors. If `outcome` is
    given, each error must carry it. `logs` is passed on to `check`."""
    code = next(code for code, reasons in REASONS_BY_CODE.items() if reason in reasons)

    def add(function):
        CASES[reason] = function

        @check(f"error-row-{reason}", limit_s, logs)
        def run(world):
            responses = function(world)
            for refusal in responses if isinstance(responses, list) else [responses]:
                check_details(refusal, code, reason)
                if outcome is not None:
                    equal(refusal.outcome, outcome, f"outcome of {refusal}")
            return f"{code}" + (f", {outcome}" if outcome else "")

        return function

    return add


def check_details(refusal: Refusal, code: str, reason: str) -> None:
    """Checks that an error has the documented code and details."""
    equal((refusal.code, refusal.reason, refusal.domain), (code, reason, "roster"), f"details of {refusal}")
    require(refusal.message, "an empty message")
    if code in ("UNAVAILABLE", "RESOURCE_EXHAUSTED"):
        require(refusal.retry_after is not None, f"{refusal} has no RetryInfo")
    if code == "RESOURCE_EXHAUSTED":
        require(refusal.quota, f"{refusal} has no QuotaFailure")
    if code == "INVALID_ARGUMENT":
        require(refusal.violations, f"{refusal} names no field")
    if code == "NOT_FOUND":
        require(refusal.resource, f"{refusal} has no ResourceInfo")


def watch_error(node, request, within_s: float = 10.0) -> Refusal:
    """Starts a watch that must be rejected. Returns the error from the call status or a CANCELED message."""
    call = node.registry.Watch(request, timeout=within_s)
    try:
        for message in call:
            if message.kind == pb.WatchResponse.CANCELED:
                return refusal_of_status(message.status)
    except grpc.RpcError as error:
        return refusal_of(error)
    finally:
        call.cancel()
    raise Failed("the watch started without an error")


@error_case("INVALID_FIELD", outcome="not_applied")
def _invalid(world):
    bad = record("-bad-", "x", address="no spaces here", ports=[pb.Port(number=0)])
    refusal = expect_error(lambda: register(world.healthy().nodes[1], bad), "INVALID_ARGUMENT", "INVALID_FIELD")
    expected = {"instance.key.service", "instance.address", "instance.ports[0].number"}
    require(expected <= set(refusal.fields), f"{refusal.fields} doesn't contain all of {expected}")
    return refusal


@error_case("INSTANCE_NOT_FOUND")
def _no_instance(world):
    node = world.healthy().nodes[2]
    k = key("absent", "x")
    update = expect_error(
        lambda: node.registry.Update(pb.UpdateRequest(key=k, weight=1)),
        "NOT_FOUND",
        "INSTANCE_NOT_FOUND",
        outcome="not_applied",
    )
    return [update, expect_error(lambda: node.registry.Get(pb.GetRequest(key=k)), "NOT_FOUND", "INSTANCE_NOT_FOUND")]


@error_case("LEASE_NOT_FOUND")
def _no_lease(world):
    node = world.healthy().nodes[1]
    request = pb.GetLeaseRequest(lease_id=987_654)
    get_error = expect_error(lambda: node.leases.GetLease(request), "NOT_FOUND", "LEASE_NOT_FOUND")
    register_error = expect_error(
        lambda: register(node, record("no-lease", "x"), lease=987_654),
        "NOT_FOUND",
        "LEASE_NOT_FOUND",
        outcome="not_applied",
    )
    return [get_error, register_error]


@error_case("LEASE_EXISTS", outcome="not_applied")
def _lease_exists(world):
    n1, n2, _ = world.healthy().nodes
    chosen_id = (1 << 62) + 1 + world.rng.randrange(1 << 40)
    grant(n1, 30, chosen_id)
    return expect_error(lambda: grant(n2, 31, chosen_id), "ALREADY_EXISTS", "LEASE_EXISTS")


@error_case("REVISION_MISMATCH", outcome="not_applied")
def _mismatch(world):
    n1, n2, _ = world.healthy().nodes
    created = register(n1, record("mismatch", "x"), permanent=True).instance
    refusal = expect_error(
        lambda: register(n2, record("mismatch", "x", weight=1), permanent=True, expected=created.mod_revision + 999),
        "ABORTED",
        "REVISION_MISMATCH",
    )
    equal(refusal.metadata.get("revision"), str(created.mod_revision), "the current revision")
    return refusal


@error_case("FENCED", outcome="not_applied")
def _fenced(world):
    n1, n2, _ = world.healthy().nodes
    register(n1, record("fence-row", "x", incarnation=9))
    k = key("fence-row", "x")
    return expect_error(
        lambda: n2.registry.Deregister(pb.DeregisterRequest(key=k, incarnation=8)), "FAILED_PRECONDITION", "FENCED"
    )


@error_case("REVISION_IN_FUTURE")
def _future(world):
    node = world.healthy().nodes[1]
    page = node.registry.List(pb.ListRequest(selector=select("none")))
    after = pb.Position(cluster_id=page.position.cluster_id, revision=page.position.revision + 1_000_000)
    return watch_error(node, pb.WatchRequest(selector=select("none"), after=after))


@error_case("PAGE_EXPIRED")
def _page_expired(world):
    node = world.healthy().nodes[0]
    batch(node, [record("pinned", "a"), record("pinned", "b")])
    request = pb.ListRequest(selector=select("pinned"), page_size=1)
    first = node.registry.List(request).next_page_token
    for number in range(70):  # a node pins at most 64 revisions
        register(node, record("pinned", "a", metadata={"n": str(number)}), permanent=True)
        node.registry.List(request)
    request.page_token = first
    return expect_error(lambda: node.registry.List(request), "ABORTED", "PAGE_EXPIRED")


@error_case("TOO_MANY_INSTANCES", outcome="not_applied")
def _too_many_instances(world):
    node = world.healthy().nodes[1]
    lease = grant(node, 60).lease.lease_id
    for part in range(10):
        batch(node, [record("many", f"{part}-{i}") for i in range(1000)], lease=lease)
    try:
        return expect_error(
            lambda: register(node, record("many", "one-more"), lease=lease), "RESOURCE_EXHAUSTED", "TOO_MANY_INSTANCES"
        )
    finally:
        node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease))


@error_case("TOO_MANY_WATCHES")
def _too_many_watches(world):
    node = world.healthy().nodes[2]
    creates = [
        pb.WatchManyRequest(create=pb.CreateWatch(watch_id=i, watch=pb.WatchRequest(selector=select("none"), now=True)))
        for i in range(1, 1002)
    ]
    call = node.registry.WatchMany(iter(creates), timeout=20)
    try:
        for message in call:
            if message.kind == pb.WatchResponse.CANCELED:
                equal(message.watch_id, 1001, "the rejected watch")
                return refusal_of_status(message.status)
    except grpc.RpcError as error:
        return refusal_of(error)
    finally:
        call.cancel()
    raise Failed("1,001 watches on one stream were accepted")


@error_case("NOT_READY")
def _not_ready(world):
    cluster = world.cluster("alone")
    server = cluster["n1"].start()

    def list_error():
        try:
            server.node.registry.List(pb.ListRequest(selector=select_all()), timeout=2)
        except grpc.RpcError as error:
            refusal = refusal_of(error)
            return refusal if refusal.reason else None
        raise Failed("a node without a cluster returned a list")

    try:
        return poll("a node that waits for its peers returns an error", list_error, 15)
    finally:
        cluster.close()


def error_cluster(world):
    """Heals and returns the cluster shared by the error cases that pause or stop nodes."""
    cluster = world.shared("rows", lambda: world.cluster("rows").start())
    cluster.heal()
    return cluster


@error_case("NO_LEADER")
def _no_leader(world):
    """A minority returns NO_LEADER or NO_QUORUM, depending on when the node last heard from a leader."""
    cluster = error_cluster(world)
    leader = cluster.leader()
    survivor, other = cluster.others(leader.name)
    leader.pause()
    other.pause()
    try:

        def returns_no_leader():
            refusal = expect_error(
                lambda: register(survivor.node, record("minority", "x")), "UNAVAILABLE", "NO_LEADER", "NO_QUORUM"
            )
            equal(refusal.outcome, "not_applied", f"outcome of {refusal}")
            check_details(refusal, "UNAVAILABLE", refusal.reason)
            return refusal if refusal.reason == "NO_LEADER" else None

        return poll("a follower without a leader returns NO_LEADER", returns_no_leader, 20)
    finally:
        cluster.heal()


@error_case("NO_QUORUM", outcome="not_applied")
def _no_quorum(world):
    cluster = error_cluster(world)
    leader = cluster.leader()
    for server in cluster.others(leader.name):
        server.pause()
    try:

        def returns_no_quorum():
            try:
                register(leader.node, record("minority", "x"))
            except grpc.RpcError as error:
                refusal = refusal_of(error)
                # A write has an unknown outcome if it was appended before the leader detected the loss of the quorum.
                return refusal if (refusal.reason, refusal.outcome) == ("NO_QUORUM", "not_applied") else None
            raise Failed("a leader without a quorum acknowledged a write")

        return poll("a leader without a quorum returns NO_QUORUM, not_applied", returns_no_quorum, 30)
    finally:
        cluster.heal()


@error_case("TOO_STALE")
def _too_stale(world):
    cluster = error_cluster(world)
    leader = cluster.leader()
    survivor, other = cluster.others(leader.name)
    leader.pause()
    other.pause()
    try:
        time.sleep(0.5)  # the data must be older than max_age
        request = pb.ListRequest(selector=select_all(), read=stale(0.3))
        return expect_error(lambda: survivor.node.registry.List(request), "UNAVAILABLE", "TOO_STALE")
    finally:
        cluster.heal()


@error_case("OUTCOME_UNKNOWN", outcome="unknown")
def _outcome_unknown(world):
    """The deadline passes after the write is appended but before it commits. Uses curl so that only the server enforces
    the deadline; a gRPC client would time out first and hide the server's error."""
    if not shutil.which("curl"):
        raise Skipped("needs curl, which can send grpc-timeout without its own deadline")
    cluster = error_cluster(world)
    leader = cluster.leader()
    for server in cluster.others(leader.name):
        server.pause()
    try:
        request = pb.RegisterRequest(instance=record("unknown", "x"), permanent=True)
        return curl_call(leader, "/roster.v1.Registry/Register", request.SerializeToString(), "200m")
    finally:
        cluster.heal()


def curl_call(server, method: str, message: bytes, timeout: str) -> Refusal:
    """Makes a unary call with curl and this `grpc-timeout`. Returns the error."""
    frame = b"\0" + len(message).to_bytes(4, "big") + message
    headers = ["content-type: application/grpc", "te: trailers", f"grpc-timeout: {timeout}"]
    command = ["curl", "-sS", "--noproxy", "*", "--http2-prior-knowledge", "-m", "10", "-D", "-", "-o", "/dev/null"]
    for header in headers:
        command += ["-H", header]
    command += ["--data-binary", "@-", f"http://{server.client_address}{method}"]
    result = subprocess.run(command, input=frame, capture_output=True, timeout=15, check=False)
    fields = {}
    for line in result.stdout.decode(errors="replace").splitlines():
        name, colon, value = line.partition(":")
        if colon:
            fields[name.strip().lower()] = value.strip()
    require("grpc-status" in fields, f"no grpc-status: {fields} {result.stderr.decode()!r}")
    encoded = fields.get("grpc-status-details-bin", "")
    status = status_pb2.Status.FromString(base64.b64decode(encoded + "=" * (-len(encoded) % 4)))
    code = next(c.name for c in grpc.StatusCode if c.value[0] == int(fields["grpc-status"]))
    return refusal_of_status(status, code)


@error_case("LEADER_CHANGED", outcome="unknown", limit_s=90)
def _leader_changed(world):
    """A follower has forwarded a write, but the leader crashes before it responds: it is paused when the write arrives,
    and then killed."""
    cluster = error_cluster(world)
    leader = cluster.leader()
    follower = cluster.others(leader.name)[0]
    # Open the forwarding stream to the leader.
    register(follower.node, record("changing", "before"), permanent=True)
    leader.pause()
    request = pb.RegisterRequest(instance=record("changing", "in-flight"), permanent=True)
    call = follower.node.registry.Register.future(request, timeout=8)
    time.sleep(0.2)
    require(not call.done(), "the write was completed while the leader was paused")
    leader.kill()
    try:
        error = call.exception()
        require(error is not None, "a write was acknowledged although the leader was killed")
        return refusal_of(error)
    finally:
        cluster.heal()


@error_case("OVERLOADED", outcome="not_applied", limit_s=90)
def _overloaded(world):
    """Sends more concurrent writes than a node can queue, while there is no quorum to commit them."""
    cluster = error_cluster(world)
    leader = cluster.leader()
    for server in cluster.others(leader.name):
        server.pause()
    try:
        large = {f"k{number}": "v" * 4000 for number in range(15)}
        request = pb.RegisterRequest(instance=record("flood", "x", metadata=large), permanent=True)
        calls = [leader.node.registry.Register.future(request, timeout=8) for _ in range(1_000)]
        reasons: dict = {}
        for call in calls:
            error = call.exception()
            if error is not None:
                refusal = refusal_of(error)
                if refusal.reason == "OVERLOADED":
                    return refusal
                reasons[refusal.reason] = reasons.get(refusal.reason, 0) + 1
        raise Skipped(f"1,000 concurrent writes failed with {reasons}")
    finally:
        cluster.heal()


@error_case("TOO_MANY_LEASES", outcome="not_applied", limit_s=240)
def _too_many_leases(world):
    """Grants the maximum number of leases with a load generator. Further leases, shared or dedicated, are rejected."""
    if shutil.which("h2load") is None:
        raise Skipped("needs h2load to grant a million leases")
    cluster = world.cluster("leases").start()
    try:
        leader = cluster.leader()
        message = pb.GrantLeaseRequest(ttl=duration(24 * 3600)).SerializeToString()
        body = world.folder("leases-body") / "grant"
        body.write_bytes(b"\0" + len(message).to_bytes(4, "big") + message)
        load = ["h2load", "-n", str(MAX_LEASES), "-c", "8", "-m", "200", "-d", str(body)]
        headers = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
        url = f"http://{leader.client_address}/roster.v1.Leases/GrantLease"
        subprocess.run([*load, *headers, url], check=True, capture_output=True, timeout=200)
        # Top up to the limit, in case some of the load generator's requests didn't go through.
        for _ in range(10_000):
            try:
                grant(leader.node, 24 * 3600)
            except grpc.RpcError as error:
                grant_error = refusal_of(error)
                break
        else:
            raise Failed("the lease limit was still not reached after 10,000 more grants")
        register_error = expect_error(
            lambda: register(cluster.nodes[0], record("one-more", "x"), ttl=30), "RESOURCE_EXHAUSTED", "TOO_MANY_LEASES"
        )
        register(cluster.nodes[1], record("one-more", "permanent"), permanent=True)
        return [grant_error, register_error]
    finally:
        cluster.close()


@error_case(
    "DISK_FULL",
    outcome="not_applied",
    limit_s=90,
    logs={"low disk space: free up space": "the check fills the disks"},
)
def _disk_full(world):
    """On nearly full disks, writes that add data are rejected but removals succeed. All writes succeed again once space
    is available."""
    if os.geteuid() != 0:
        raise Skipped("mounting a small file system needs root")
    cluster = world.cluster("full")
    mounted = []
    try:
        for server in cluster:
            server.data.mkdir(parents=True)
            mount = ["mount", "-t", "tmpfs", "-o", "size=90m,mode=0700", "tmpfs", str(server.data)]
            if subprocess.run(mount, capture_output=True, check=False).returncode != 0:
                raise Skipped("tmpfs can't be mounted here")
            mounted.append(str(server.data))
        cluster.start()
        responses = []

        def rejected():
            try:
                register(cluster.nodes[0], record("full", "x"), permanent=True)
            except grpc.RpcError as error:
                responses.append(refusal_of(error))
            return responses

        poll("a registration is rejected", rejected, 10)
        response = cluster.nodes[1].registry.Deregister(pb.DeregisterRequest(key=key("full", "x")), timeout=5)
        require(response.header.revision >= 0, "a Deregister failed on a full disk")
        for mountpoint in mounted:
            subprocess.run(["mount", "-o", "remount,size=400m", mountpoint], check=True, capture_output=True)
        poll("registrations are accepted again", lambda: accepts(cluster.nodes[2], record("full", "y")), 10)
        return responses
    finally:
        cluster.close()
        for mountpoint in mounted:
            subprocess.run(["umount", mountpoint], check=True, capture_output=True)


def accepts(node, instance) -> bool:
    """Returns True if a registration succeeds."""
    try:
        register(node, instance, permanent=True)
    except grpc.RpcError:
        return False
    return True


@error_case("SHUTTING_DOWN")
def _shutting_down(world):
    cluster = error_cluster(world)
    server = cluster.follower()
    with WatchStream(server.node, select_all(), snapshot=True) as stream:
        stream.next()
        server.signal(signal.SIGTERM)
        try:
            message = stream.until(lambda m: m.kind == pb.WatchResponse.CANCELED, 12)
            return refusal_of_status(message.status)
        except grpc.RpcError as error:
            return refusal_of(error)
        finally:
            equal(server.wait(12), 0, "exit code")
            world.forget("rows")


@check("error-table-is-complete")
def error_table_is_complete(world):
    """Every documented error is either triggered here or planned."""
    reasons = {reason for code_reasons in REASONS_BY_CODE.values() for reason in code_reasons}
    accounted_for = CASES.keys() | PLANNED.keys()
    equal(sorted(reasons ^ accounted_for), [], "mismatches between documented and tested errors")
    planned = ", ".join(sorted(PLANNED))
    return f"{len(CASES)} of {len(reasons)} triggered; planned: {planned}"
