"""Triggers every documented error, and checks its code, reason, details and outcome."""

from __future__ import annotations

import base64
import os
import shutil
import signal
import subprocess
import time
from contextlib import closing

import grpc
from google.rpc import status_pb2

from .checks import CheckFailed, CheckSkipped, assert_equal, check, poll, require
from .client import (
    ApiError,
    WatchStream,
    batch_register,
    expect_error,
    grant_lease,
    instance_key,
    new_instance,
    parse_error,
    parse_status,
    register,
    select_all,
    select_services,
    stale_read,
)
from .logs import NO_QUORUM_LOGS, REJECTED_CALL_LOGS
from .stubs import pb

REASONS_BY_CODE = {
    "UNAVAILABLE": ("NO_LEADER", "NO_QUORUM", "LEADER_CHANGED", "SHUTTING_DOWN", "NOT_READY", "TOO_STALE"),
    "INVALID_ARGUMENT": ("INVALID_FIELD",),
    "NOT_FOUND": ("INSTANCE_NOT_FOUND", "LEASE_NOT_FOUND", "MEMBER_NOT_FOUND"),
    "ALREADY_EXISTS": ("LEASE_EXISTS",),
    "ABORTED": ("REVISION_MISMATCH", "PAGE_EXPIRED"),
    "FAILED_PRECONDITION": (
        "FENCED",
        "LAST_VOTER",
        "MEMBERSHIP_IN_PROGRESS",
        "NOT_CAUGHT_UP",
        "QUORUM_AT_RISK",
        "TOO_MANY_MEMBERS",
    ),
    "OUT_OF_RANGE": ("REVISION_IN_FUTURE",),
    "RESOURCE_EXHAUSTED": (
        "TOO_MANY_INSTANCES",
        "TOO_MANY_LEASES",
        "TOO_MANY_WATCHES",
        "SHARE_EXCEEDED",
        "OVERLOADED",
        "DISK_FULL",
    ),
    "DEADLINE_EXCEEDED": ("OUTCOME_UNKNOWN",),
    "UNAUTHENTICATED": ("TOKEN_INVALID",),
    "PERMISSION_DENIED": ("NOT_ALLOWED",),
}
ERROR_CASES: dict = {}


def error_case(reason: str, outcome: str | None = None, timeout_s: int = 60, expected_logs: dict | None = None):
    """Registers the decorated function as the test case for `reason`. The function must return the error that it
    triggered, or a list of errors. If `outcome` is given, each error must have that outcome."""
    code = next(code for code, reasons in REASONS_BY_CODE.items() if reason in reasons)

    def decorator(function):
        ERROR_CASES[reason] = function

        @check(f"error-row-{reason}", timeout_s, expected_logs)
        def run(harness):
            errors = function(harness)
            for api_error in errors if isinstance(errors, list) else [errors]:
                check_details(api_error, code, reason)
                if outcome is not None:
                    assert_equal(api_error.outcome, outcome, f"outcome of {api_error}")
            return f"{code}" + (f", {outcome}" if outcome else "")

        return function

    return decorator


def check_details(api_error: ApiError, code: str, reason: str) -> None:
    """Checks that an error has the documented code and details."""
    assert_equal(
        (api_error.code, api_error.reason, api_error.domain), (code, reason, "roster"), f"details of {api_error}"
    )
    require(api_error.message, "the error message is empty")
    if code in ("UNAVAILABLE", "RESOURCE_EXHAUSTED"):
        require(api_error.retry_after is not None, f"{api_error} has no RetryInfo")
    if code == "RESOURCE_EXHAUSTED":
        require(api_error.has_quota_failure, f"{api_error} has no QuotaFailure")
    if code == "INVALID_ARGUMENT":
        require(api_error.violations, f"{api_error} has no field violations")
    if code == "NOT_FOUND":
        require(api_error.resource, f"{api_error} has no ResourceInfo")


def expect_watch_error(node, request, timeout_s: float = 10.0) -> ApiError:
    """Starts a watch that must be rejected. Returns the error from the call status or a CANCELED message."""
    call = node.registry.Watch(request, timeout=timeout_s)
    try:
        for message in call:
            if message.kind == pb.WatchResponse.CANCELED:
                return parse_status(message.status)
    except grpc.RpcError as error:
        return parse_error(error)
    finally:
        call.cancel()
    raise CheckFailed("the watch started without an error")


@error_case("INVALID_FIELD", outcome="not_applied")
def _trigger_invalid_field(harness):
    bad = new_instance("-bad-", "x", address="no spaces here", ports=[pb.Port(number=0)])
    api_error = expect_error(
        lambda: register(harness.healthy_cluster().nodes[1], bad), "INVALID_ARGUMENT", "INVALID_FIELD"
    )
    expected = {"instance.key.service", "instance.address", "instance.ports[0].number"}
    require(expected <= set(api_error.fields), f"{api_error.fields} doesn't contain all of {expected}")
    return api_error


@error_case("INSTANCE_NOT_FOUND")
def _trigger_instance_not_found(harness):
    node = harness.healthy_cluster().nodes[2]
    k = instance_key("absent", "x")
    update = expect_error(
        lambda: node.registry.Update(pb.UpdateRequest(key=k, weight=1)),
        "NOT_FOUND",
        "INSTANCE_NOT_FOUND",
        outcome="not_applied",
    )
    return [update, expect_error(lambda: node.registry.Get(pb.GetRequest(key=k)), "NOT_FOUND", "INSTANCE_NOT_FOUND")]


@error_case("LEASE_NOT_FOUND")
def _trigger_lease_not_found(harness):
    node = harness.healthy_cluster().nodes[1]
    request = pb.GetLeaseRequest(lease_id=987_654)
    get_error = expect_error(lambda: node.leases.GetLease(request), "NOT_FOUND", "LEASE_NOT_FOUND")
    register_error = expect_error(
        lambda: register(node, new_instance("no-lease", "x"), lease=987_654),
        "NOT_FOUND",
        "LEASE_NOT_FOUND",
        outcome="not_applied",
    )
    return [get_error, register_error]


@error_case("LEASE_EXISTS", outcome="not_applied")
def _trigger_lease_exists(harness):
    n1, n2, _ = harness.healthy_cluster().nodes
    chosen_id = (1 << 62) + 1 + harness.rng.randrange(1 << 40)
    grant_lease(n1, 30, chosen_id)
    return expect_error(lambda: grant_lease(n2, 31, chosen_id), "ALREADY_EXISTS", "LEASE_EXISTS")


@error_case("REVISION_MISMATCH", outcome="not_applied")
def _trigger_revision_mismatch(harness):
    n1, n2, _ = harness.healthy_cluster().nodes
    created = register(n1, new_instance("mismatch", "x"), permanent=True).instance
    api_error = expect_error(
        lambda: register(
            n2, new_instance("mismatch", "x", weight=1), permanent=True, expected_revision=created.mod_revision + 999
        ),
        "ABORTED",
        "REVISION_MISMATCH",
    )
    assert_equal(api_error.metadata.get("revision"), str(created.mod_revision), "the current revision")
    return api_error


@error_case("FENCED", outcome="not_applied")
def _trigger_fenced(harness):
    n1, n2, _ = harness.healthy_cluster().nodes
    register(n1, new_instance("fenced-error", "x", incarnation=9))
    k = instance_key("fenced-error", "x")
    return expect_error(
        lambda: n2.registry.Deregister(pb.DeregisterRequest(key=k, incarnation=8)), "FAILED_PRECONDITION", "FENCED"
    )


@error_case("REVISION_IN_FUTURE")
def _trigger_revision_in_future(harness):
    node = harness.healthy_cluster().nodes[1]
    page = node.registry.List(pb.ListRequest(selector=select_services("none")))
    after = pb.Position(cluster_id=page.position.cluster_id, revision=page.position.revision + 1_000_000)
    return expect_watch_error(node, pb.WatchRequest(selector=select_services("none"), after=after))


@error_case("PAGE_EXPIRED")
def _trigger_page_expired(harness):
    node = harness.healthy_cluster().nodes[0]
    batch_register(node, [new_instance("pinned", "a"), new_instance("pinned", "b")])
    request = pb.ListRequest(selector=select_services("pinned"), page_size=1)
    request.page_token = node.registry.List(request).next_page_token
    # The last page releases the list's state.
    node.registry.List(request)
    return expect_error(lambda: node.registry.List(request), "ABORTED", "PAGE_EXPIRED")


@error_case("TOO_MANY_INSTANCES", outcome="not_applied")
def _trigger_too_many_instances(harness):
    node = harness.healthy_cluster().nodes[1]
    lease = grant_lease(node, 600).lease.lease_id
    for part in range(50):
        batch_register(node, [new_instance("many", f"{part}-{i}") for i in range(1000)], lease=lease)
    try:
        return expect_error(
            lambda: register(node, new_instance("many", "one-more"), lease=lease),
            "RESOURCE_EXHAUSTED",
            "TOO_MANY_INSTANCES",
        )
    finally:
        node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease))


@error_case("TOO_MANY_WATCHES")
def _trigger_too_many_watches(harness):
    node = harness.healthy_cluster().nodes[2]
    creates = [
        pb.WatchManyRequest(
            create=pb.CreateWatch(watch_id=i, watch=pb.WatchRequest(selector=select_services("none"), now=True))
        )
        for i in range(1, 1002)
    ]
    call = node.registry.WatchMany(iter(creates), timeout=20)
    try:
        for message in call:
            if message.kind == pb.WatchResponse.CANCELED:
                assert_equal(message.watch_id, 1001, "id of the rejected watch")
                return parse_status(message.status)
    except grpc.RpcError as error:
        return parse_error(error)
    finally:
        call.cancel()
    raise CheckFailed("1,001 watches on one stream were accepted")


@error_case("NOT_READY")
def _trigger_not_ready(harness):
    cluster = harness.new_cluster("alone")
    server = cluster["n1"].start()

    def try_list_and_get_error():
        try:
            server.node.registry.List(pb.ListRequest(selector=select_all()), timeout=2)
        except grpc.RpcError as error:
            api_error = parse_error(error)
            return api_error if api_error.reason else None
        raise CheckFailed("List succeeded on a node that hasn't joined a cluster")

    try:
        return poll("a node waiting for its peers returns an error", try_list_and_get_error, 15)
    finally:
        cluster.close()


def error_cases_cluster(harness):
    """Heals and returns the cluster shared by the error cases that pause or stop nodes."""
    cluster = harness.fixture("errors", lambda: harness.new_cluster("errors").start())
    cluster.heal()
    return cluster


@error_case("NO_LEADER", expected_logs=NO_QUORUM_LOGS)
def _trigger_no_leader(harness):
    """A minority returns NO_LEADER or NO_QUORUM, depending on when the node last heard from a leader."""
    cluster = error_cases_cluster(harness)
    leader = cluster.leader()
    survivor, other = cluster.others(leader.name)
    leader.pause()
    other.pause()
    try:

        def returns_no_leader():
            api_error = expect_error(
                lambda: register(survivor.node, new_instance("minority", "x")), "UNAVAILABLE", "NO_LEADER", "NO_QUORUM"
            )
            assert_equal(api_error.outcome, "not_applied", f"outcome of {api_error}")
            check_details(api_error, "UNAVAILABLE", api_error.reason)
            return api_error if api_error.reason == "NO_LEADER" else None

        return poll("a follower without a leader returns NO_LEADER", returns_no_leader, 20)
    finally:
        cluster.heal()


@error_case("NO_QUORUM", outcome="not_applied", expected_logs=NO_QUORUM_LOGS)
def _trigger_no_quorum(harness):
    cluster = error_cases_cluster(harness)
    leader = cluster.leader()
    for server in cluster.others(leader.name):
        server.pause()
    try:

        def returns_no_quorum():
            try:
                register(leader.node, new_instance("minority", "x"))
            except grpc.RpcError as error:
                api_error = parse_error(error)
                # A write has an unknown outcome if it was appended before the leader detected the loss of the quorum.
                return api_error if (api_error.reason, api_error.outcome) == ("NO_QUORUM", "not_applied") else None
            raise CheckFailed("a leader without a quorum acknowledged a write")

        return poll("a leader without a quorum returns NO_QUORUM, not_applied", returns_no_quorum, 30)
    finally:
        cluster.heal()


@error_case("TOO_STALE")
def _trigger_too_stale(harness):
    cluster = error_cases_cluster(harness)
    leader = cluster.leader()
    survivor, other = cluster.others(leader.name)
    leader.pause()
    other.pause()
    try:
        time.sleep(0.5)  # the data must be older than max_age
        request = pb.ListRequest(selector=select_all(), read=stale_read(0.3))
        return expect_error(lambda: survivor.node.registry.List(request), "UNAVAILABLE", "TOO_STALE")
    finally:
        cluster.heal()


@error_case("OUTCOME_UNKNOWN", outcome="unknown")
def _trigger_outcome_unknown(harness):
    """The deadline passes after the write is appended but before it commits. Uses curl so that only the server enforces
    the deadline; a gRPC client would time out first and hide the server's error."""
    if not shutil.which("curl"):
        raise CheckSkipped("needs curl to send grpc-timeout without enforcing it on the client")
    cluster = error_cases_cluster(harness)
    leader = cluster.leader()
    for server in cluster.others(leader.name):
        server.pause()
    try:
        request = pb.RegisterRequest(instance=new_instance("unknown", "x"), permanent=True)
        return curl_call(leader, "/roster.v1.Registry/Register", request.SerializeToString(), "200m")
    finally:
        cluster.heal()


def curl_call(server, method: str, message: bytes, timeout: str) -> ApiError:
    """Makes a unary gRPC call with curl, sending `timeout` as the `grpc-timeout` header. Returns the error."""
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
    return parse_status(status, code)


@error_case("LEADER_CHANGED", outcome="unknown", timeout_s=90)
def _trigger_leader_changed(harness):
    """The leader dies before responding to a write that a follower has forwarded. To arrange this, the leader is paused
    before the write is sent, and killed afterwards."""
    cluster = error_cases_cluster(harness)
    leader = cluster.leader()
    follower = cluster.others(leader.name)[0]
    # This first write makes the follower open its forwarding stream to the leader.
    register(follower.node, new_instance("changing", "before"), permanent=True)
    leader.pause()
    request = pb.RegisterRequest(instance=new_instance("changing", "in-flight"), permanent=True)
    call = follower.node.registry.Register.future(request, timeout=8)
    time.sleep(0.2)
    require(not call.done(), "the write completed while the leader was paused")
    leader.kill()
    try:
        error = call.exception()
        require(error is not None, "a write was acknowledged although the leader was killed")
        return parse_error(error)
    finally:
        cluster.heal()


@error_case("OVERLOADED", outcome="not_applied", timeout_s=90, expected_logs=NO_QUORUM_LOGS)
def _trigger_overloaded(harness):
    """Sends more concurrent writes than a node can queue, while there is no quorum to commit them."""
    cluster = error_cases_cluster(harness)
    leader = cluster.leader()
    for server in cluster.others(leader.name):
        server.pause()
    try:
        large = {f"k{number}": "v" * 4000 for number in range(15)}
        request = pb.RegisterRequest(instance=new_instance("flood", "x", metadata=large), permanent=True)
        calls = [leader.node.registry.Register.future(request, timeout=8) for _ in range(1_000)]
        reasons: dict = {}
        for call in calls:
            error = call.exception()
            if error is not None:
                api_error = parse_error(error)
                if api_error.reason == "OVERLOADED":
                    return api_error
                reasons[api_error.reason] = reasons.get(api_error.reason, 0) + 1
        raise CheckFailed(f"1,000 concurrent writes didn't trigger OVERLOADED; got {reasons}")
    finally:
        cluster.heal()


@error_case("TOO_MANY_LEASES", outcome="not_applied")
def _trigger_too_many_leases(harness):
    """Once `max_leases` leases exist, further leases are rejected, whether shared or dedicated."""
    cluster = harness.new_cluster("leases").start()
    try:
        node = cluster.leader().node
        node.cluster.ChangeSettings(pb.ChangeSettingsRequest(settings=pb.Settings(max_leases=3)), timeout=5)
        for _ in range(3):
            grant_lease(node, 3600)
        grant_error = expect_error(lambda: grant_lease(node, 3600), "RESOURCE_EXHAUSTED", "TOO_MANY_LEASES")
        register_error = expect_error(
            lambda: register(cluster.nodes[0], new_instance("one-more", "x"), ttl=30),
            "RESOURCE_EXHAUSTED",
            "TOO_MANY_LEASES",
        )
        register(cluster.nodes[1], new_instance("one-more", "permanent"), permanent=True)
        return [grant_error, register_error]
    finally:
        cluster.close()


@error_case("SHARE_EXCEEDED", outcome="not_applied", expected_logs=REJECTED_CALL_LOGS)
def _trigger_share_exceeded(harness):
    """A token with limited grants gets half of the leases."""
    with closing(harness.new_cluster("shares", size=1).start()) as cluster:
        cluster.cli("cluster", "settings", "leases=6")
        node = cluster.nodes[0].with_token(cluster.create_token("team", "--write", "team-*"))
        for _ in range(3):
            grant_lease(node, 3600)
        return expect_error(lambda: grant_lease(node, 3600), "RESOURCE_EXHAUSTED", "SHARE_EXCEEDED")


@error_case(
    "DISK_FULL",
    outcome="not_applied",
    timeout_s=90,
    expected_logs={"low disk space: free up space": "the check fills the disks"},
)
def _trigger_disk_full(harness):
    """On nearly full disks, writes that add data are rejected but removals succeed. All writes succeed again once space
    is available."""
    if os.geteuid() != 0:
        raise CheckSkipped("mounting a small file system needs root")
    cluster = harness.new_cluster("full")
    mounted = []
    try:
        for server in cluster:
            server.data_dir.mkdir(parents=True)
            mount = ["mount", "-t", "tmpfs", "-o", "size=90m,mode=0700", "tmpfs", str(server.data_dir)]
            if subprocess.run(mount, capture_output=True, check=False).returncode != 0:
                raise CheckSkipped("tmpfs can't be mounted here")
            mounted.append(str(server.data_dir))
        cluster.start()
        errors = []

        def registration_errors():
            try:
                # A full cluster still accepts an instance that it already has.
                register(cluster.nodes[0], new_instance("full", str(time.monotonic_ns())), permanent=True)
            except grpc.RpcError as error:
                errors.append(parse_error(error))
            return errors

        poll("a registration is rejected", registration_errors, 10)
        # This raises an error if the removal is rejected.
        cluster.nodes[1].registry.Deregister(pb.DeregisterRequest(key=instance_key("full", "x")), timeout=5)
        for mountpoint in mounted:
            subprocess.run(["mount", "-o", "remount,size=400m", mountpoint], check=True, capture_output=True)
        poll("registrations are accepted again", lambda: can_register(cluster.nodes[2], new_instance("full", "y")), 10)
        return errors
    finally:
        cluster.close()
        for mountpoint in mounted:
            subprocess.run(["umount", mountpoint], check=True, capture_output=True)


def can_register(node, instance) -> bool:
    """Returns True if a registration succeeds."""
    try:
        register(node, instance, permanent=True)
    except grpc.RpcError:
        return False
    return True


def promote(node, *member_ids: int):
    """Returns a function that calls PromoteMembers."""
    return lambda: node.cluster.PromoteMembers(pb.PromoteMembersRequest(member_ids=member_ids))


def remove(node, member_id: int):
    """Returns a function that calls RemoveMember."""
    return lambda: node.cluster.RemoveMember(pb.RemoveMemberRequest(member_id=member_id))


def transfer(node, member_id: int):
    """Returns a function that calls TransferLeadership."""
    return lambda: node.cluster.TransferLeadership(pb.TransferLeadershipRequest(to_member_id=member_id))


@error_case("MEMBER_NOT_FOUND", outcome="not_applied")
def _trigger_member_not_found(harness):
    calls = [call(node, 987_654) for node in harness.healthy_cluster().nodes for call in (promote, transfer)]
    return [expect_error(call, "NOT_FOUND", "MEMBER_NOT_FOUND") for call in calls]


@error_case("LAST_VOTER", outcome="not_applied")
def _trigger_last_voter(harness):
    """The only voter can't be removed or transfer its leadership, even if the cluster has a learner."""
    with closing(harness.new_cluster("last-voter", size=1).start()) as cluster:
        voter_id = cluster.members()["n1"].member_id
        cluster.join(cluster.add("n2"))
        calls = [call for node in cluster.nodes for call in (remove(node, voter_id), transfer(node, 0))]
        return [expect_error(call, "FAILED_PRECONDITION", "LAST_VOTER") for call in calls]


@error_case("NOT_CAUGHT_UP", outcome="not_applied")
def _trigger_not_caught_up(harness):
    """A dead learner can't be promoted, even if it was up to date when it died."""
    with closing(harness.new_cluster("dead-learner", size=1).start()) as cluster:
        learner = cluster.join(cluster.add("n2"))
        learner_id = cluster.members()["n2"].member_id
        learner.kill()
        api_error = expect_error(promote(cluster["n1"].node, learner_id), "FAILED_PRECONDITION", "NOT_CAUGHT_UP")
        require(api_error.metadata.get("lag", "").isdigit(), f"{api_error} doesn't report the lag")
        register(cluster["n1"].node, new_instance("still-available", "x"), permanent=True)
        return api_error


@error_case("QUORUM_AT_RISK", outcome="not_applied")
def _trigger_quorum_at_risk(harness):
    """While one of three voters is dead, neither of the others can be removed."""
    cluster = error_cases_cluster(harness)
    leader, members = cluster.leader(), cluster.members()
    dead, follower = cluster.others(leader.name)
    dead.kill()
    try:
        calls = [remove(follower.node, members[server.name].member_id) for server in (follower, leader)]
        return [expect_error(call, "FAILED_PRECONDITION", "QUORUM_AT_RISK") for call in calls]
    finally:
        cluster.heal()


@error_case("MEMBERSHIP_IN_PROGRESS", outcome="not_applied", expected_logs=NO_QUORUM_LOGS)
def _trigger_membership_in_progress(harness):
    """The forced removal of a live voter can't complete while another voter is dead, so it blocks further changes."""
    with closing(harness.new_cluster("blocked-change").start()) as cluster:
        leader, members = cluster.leader(), cluster.members()
        dead, follower = cluster.others(leader.name)
        dead.kill()
        request = pb.RemoveMemberRequest(member_id=members[follower.name].member_id, force=True)
        removal = leader.node.cluster.RemoveMember.future(request)
        local = pb.ListMembersRequest(local=True)
        poll("the removal starts", lambda: leader.node.cluster.ListMembers(local).change_in_progress, 10)
        second_change = remove(leader.node, members[dead.name].member_id)
        api_error = expect_error(second_change, "FAILED_PRECONDITION", "MEMBERSHIP_IN_PROGRESS")
        require(removal.exception() is not None, "a removal succeeded without a quorum of the remaining voters")
        return api_error


@error_case("TOO_MANY_MEMBERS", outcome="not_applied", timeout_s=120)
def _trigger_too_many_members(harness):
    """A cluster has at most 9 voters. The learners are stopped once they have joined, to save resources."""
    with closing(harness.new_cluster("many-members", size=1).start()) as cluster:
        for number in range(2, 11):
            learner = cluster.join(cluster.add(f"n{number}"))
            learner.kill()
            cluster.forget(learner)
        ids = [member.member_id for member in cluster.members().values() if member.role == pb.Member.LEARNER]
        return expect_error(promote(cluster["n1"].node, *ids), "FAILED_PRECONDITION", "TOO_MANY_MEMBERS")


@error_case("TOKEN_INVALID", outcome="not_applied", expected_logs=REJECTED_CALL_LOGS)
def _trigger_token_invalid(harness):
    """An unknown token is rejected even if callers without one may do everything."""
    nodes = [node.with_token("roster_unknown") for node in harness.healthy_cluster().nodes]
    instance = new_instance("forbidden", "x")
    return [expect_error(lambda: register(node, instance), "UNAUTHENTICATED", "TOKEN_INVALID") for node in nodes]


@error_case("NOT_ALLOWED", outcome="not_applied", expected_logs=REJECTED_CALL_LOGS)
def _trigger_not_allowed(harness):
    cluster, instance = harness.healthy_cluster(), new_instance("forbidden", "x")
    token = cluster.create_token("narrow", "--write", "allowed")
    try:
        nodes = [node.with_token(token) for node in cluster.nodes]
        return [expect_error(lambda: register(node, instance), "PERMISSION_DENIED", "NOT_ALLOWED") for node in nodes]
    finally:
        cluster.cli("auth", "token", "revoke", "narrow")


@error_case("SHUTTING_DOWN")
def _trigger_shutting_down(harness):
    cluster = error_cases_cluster(harness)
    server = cluster.follower()
    with WatchStream(server.node, select_all(), snapshot=True) as stream:
        stream.next()
        server.signal(signal.SIGTERM)
        try:
            message = stream.until(lambda m: m.kind == pb.WatchResponse.CANCELED, 12)
            return parse_status(message.status)
        except grpc.RpcError as error:
            return parse_error(error)
        finally:
            assert_equal(server.wait(12), 0, "exit code")
            harness.close_fixture("errors")


@check("error-table-is-complete")
def error_table_is_complete(harness):
    """Every documented error is triggered by a test here."""
    reasons = {reason for code_reasons in REASONS_BY_CODE.values() for reason in code_reasons}
    assert_equal(sorted(reasons ^ ERROR_CASES.keys()), [], "mismatches between documented and tested errors")
    return f"{len(ERROR_CASES)} of {len(reasons)} triggered"
