"""Calls every RPC listed by the server's reflection service. Fails if an RPC has no test case here."""

from __future__ import annotations

import hashlib
from contextlib import closing

import grpc
from google.protobuf import descriptor_pb2
from grpc_reflection.v1alpha import reflection_pb2

from .checks import CheckFailed, assert_equal, check, http_get, poll, require
from .client import (
    CALL_TIMEOUT_S,
    WatchStream,
    batch_register,
    expect_error,
    grant_lease,
    instance_key,
    new_instance,
    parse_error,
    register,
    renew_and_wait,
    select_services,
    to_duration,
)
from .logs import REMOVAL_LOGS
from .stubs import pb

# The v1 and v1alpha reflection services use the same message types.
REFLECTION_METHODS = (
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
)


def call_reflection(node, requests) -> list:
    """Calls the server's reflection service, whichever version it supports."""
    last_error = None
    for method in REFLECTION_METHODS:
        call = node.channel.stream_stream(
            method,
            request_serializer=reflection_pb2.ServerReflectionRequest.SerializeToString,
            response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
        )
        try:
            return list(call(iter(requests), timeout=CALL_TIMEOUT_S))
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNIMPLEMENTED:
                raise
            last_error = error
    raise CheckFailed(f"no reflection service: {parse_error(last_error)}")


def reflected_methods(node) -> dict:
    """Maps each `roster.v1` method reported by reflection to its (client_streaming, server_streaming) flags."""
    listing = call_reflection(node, [reflection_pb2.ServerReflectionRequest(list_services="*")])[0]
    services = [service.name for service in listing.list_services_response.service]
    require("grpc.health.v1.Health" in services, f"health service is missing from {services}")
    roster_services = [name for name in services if name.startswith("roster.v1.")]
    requests = [reflection_pb2.ServerReflectionRequest(file_containing_symbol=name) for name in roster_services]
    methods = {}
    for response in call_reflection(node, requests):
        require(response.HasField("file_descriptor_response"), f"reflection: {response.error_response}")
        for encoded in response.file_descriptor_response.file_descriptor_proto:
            file = descriptor_pb2.FileDescriptorProto.FromString(encoded)
            for service in file.service:
                name = f"{file.package}.{service.name}"
                if name in roster_services:
                    for method in service.method:
                        methods[f"{name}/{method.name}"] = (method.client_streaming, method.server_streaming)
    return methods


def proto_methods() -> dict:
    """Maps each method defined in `proto/` to its (client_streaming, server_streaming) flags."""
    methods = {}
    for file in pb.files:
        for service in file.services_by_name.values():
            for method in service.methods:
                streams = (method.client_streaming, method.server_streaming)
                methods[f"{service.full_name}/{method.name}"] = streams
    return methods


RPC_TESTS: dict = {}


def rpc_test(method: str):
    """Registers the test case for an RPC."""

    def decorator(function):
        RPC_TESTS[f"roster.v1.{method}"] = function
        return function

    return decorator


def check_header(response):
    """Checks the header of a response, and returns the response."""
    header = response.header
    require(len(header.cluster_id) == 16, f"invalid cluster id {header.cluster_id!r}")
    require(header.node and header.leader and header.term > 0, f"incomplete header: {header}")
    return response


@rpc_test("Registry/Register")
def _test_register(node):
    response = check_header(register(node, new_instance("rpc", "a")))
    require(response.HasField("renew_after"), "renew_after is not set")
    require(response.instance.HasField("registered_at"), "registered_at is not set")
    assert_equal((response.instance.weight, response.instance.status), (100, pb.Instance.UP), "defaults")


@rpc_test("Registry/BatchRegister")
def _test_batch_register(node):
    assert_equal(
        list(check_header(batch_register(node, [new_instance("rpc", "b"), new_instance("rpc", "c")])).ids),
        ["b", "c"],
        "ids",
    )


@rpc_test("Registry/Update")
def _test_update(node):
    request = pb.UpdateRequest(
        key=instance_key("rpc", "a"),
        status=pb.Instance.DRAINING,
        weight=3,
        incarnation=1,
        version="2",
        add_tags=["t"],
        set_metadata={"k": "v"},
    )
    response = check_header(node.registry.Update(request))
    updated = response.instance
    require(response.changed, "changed is not set")
    assert_equal((updated.status, updated.weight, updated.version), (pb.Instance.DRAINING, 3, "2"), "fields")
    assert_equal((list(updated.tags), dict(updated.metadata)), (["t"], {"k": "v"}), "tags and metadata")
    request = pb.UpdateRequest(key=instance_key("rpc", "a"), remove_tags=["t"], remove_metadata=["k"])
    updated = node.registry.Update(request).instance
    assert_equal((list(updated.tags), dict(updated.metadata)), ([], {}), "tags and metadata removed")
    require(not node.registry.Update(request).changed, "repeating the update changed something")


@rpc_test("Registry/Get")
def _test_get(node):
    assert_equal(
        check_header(node.registry.Get(pb.GetRequest(key=instance_key("rpc", "b")))).instance.key.id, "b", "id"
    )


@rpc_test("Registry/List")
def _test_list(node):
    response = check_header(node.registry.List(pb.ListRequest(selector=select_services("rpc"))))
    assert_equal(response.position.revision, response.header.revision, "position")
    assert_equal(response.position.cluster_id, response.header.cluster_id, "cluster of the position")
    assert_equal([i.key.id for i in response.instances], ["a", "b", "c"], "ids")


@rpc_test("Registry/ListServices")
def _test_list_services(node):
    response = check_header(node.registry.ListServices(pb.ListServicesRequest(page_size=1)))
    assert_equal(len(response.services), 1, "number of services with page_size=1")


@rpc_test("Registry/ListNamespaces")
def _test_list_namespaces(node):
    response = check_header(node.registry.ListNamespaces(pb.ListNamespacesRequest()))
    require("default" in [n.namespace for n in response.namespaces], "the default namespace is missing")


@rpc_test("Registry/Watch")
def _test_watch(node):
    with WatchStream(node, select_services("rpc"), now=True, progress_interval=to_duration(0.2)) as stream:
        check_header(stream.next())  # a watch sends its first message immediately, even if it has no changes
        message = stream.until(lambda m: m.kind == pb.WatchResponse.PROGRESS)
        register(node, new_instance("rpc", "d"), permanent=True)
        step = stream.until(lambda m: m.changes)
        assert_equal(step.changes[0].instance.key.id, "d", "id")
        require(step.position.revision > message.position.revision, "the position didn't advance after a change")


@rpc_test("Registry/WatchMany")
def _test_watch_many(node):
    def create(watch_id):
        watch = pb.WatchRequest(selector=select_services("rpc"))
        return pb.WatchManyRequest(create=pb.CreateWatch(watch_id=watch_id, watch=watch))

    call = node.registry.WatchMany(iter([create(1), create(2)]), timeout=CALL_TIMEOUT_S)
    completed = set()
    for message in call:
        if message.kind == pb.WatchResponse.SNAPSHOT and not message.more:
            completed.add(message.watch_id)
        if completed == {1, 2}:
            break
    call.cancel()
    assert_equal(completed, {1, 2}, "watches with a complete snapshot")


@rpc_test("Registry/Deregister")
def _test_deregister(node):
    for name, existed in (("a", True), ("b", True), ("c", True), ("d", True), ("a", False)):
        assert_equal(
            check_header(node.registry.Deregister(pb.DeregisterRequest(key=instance_key("rpc", name)))).existed,
            existed,
            name,
        )


@rpc_test("Registry/WatchServices")
def _test_watch_services(node):
    stream = node.registry.WatchServices(pb.WatchServicesRequest(), timeout=CALL_TIMEOUT_S)

    def next_count():
        return next(s.up for message in stream for s in message.services if s.service == "rpc-counts")

    assert_equal(check_header(next(stream)).kind, pb.WatchResponse.SNAPSHOT, "kind")
    register(node, new_instance("rpc-counts", node.name))
    assert_equal(next_count(), 1, "instances after a registration")
    node.registry.Deregister(pb.DeregisterRequest(key=instance_key("rpc-counts", node.name)))
    assert_equal(next_count(), 0, "instances after a deregistration")
    stream.cancel()


@rpc_test("Registry/ExplainInstance")
def _test_explain_instance(node):
    key = instance_key("rpc-history", node.name)
    register(node, new_instance("rpc-history", node.name))
    node.registry.Deregister(pb.DeregisterRequest(key=key))
    node.registry.ListNamespaces(pb.ListNamespacesRequest())  # waits until this node has applied the writes
    removal, creation = check_header(node.registry.ExplainInstance(pb.ExplainInstanceRequest(key=key))).events
    assert_equal((removal.reason, removal.HasField("after")), (pb.Change.DEREGISTERED, False), "removal")
    assert_equal((creation.HasField("before"), creation.time), (False, creation.after.registered_at), "creation")
    require(removal.time.ToNanoseconds() >= creation.time.ToNanoseconds(), "the removal has no time")
    response = node.registry.ExplainInstance(pb.ExplainInstanceRequest(key=key, limit=1))
    assert_equal((list(response.events), response.more), ([removal], True), "limited response")


def _drained_instance(node, service):
    """Registers and drains an instance. Returns its key and the revision of the drain."""
    key = instance_key(f"{service}-{node.name}", "a")
    register(node, new_instance(key.service, key.id))
    response = check_header(node.registry.Drain(pb.DrainRequest(key=key)))
    require(response.changed, "the first Drain changed nothing")
    return key, response.header.revision


@rpc_test("Registry/Drain")
def _test_drain(node):
    key, _ = _drained_instance(node, "rpc-drain")
    record = register(node, new_instance(key.service, key.id)).instance
    assert_equal((record.status, record.drain.owner_status), (pb.Instance.DRAINING, pb.Instance.UP), "statuses")
    require(not node.registry.Drain(pb.DrainRequest(key=key)).changed, "the second Drain changed something")


@rpc_test("Registry/Undrain")
def _test_undrain(node):
    key, _ = _drained_instance(node, "rpc-undrain")
    require(check_header(node.registry.Undrain(pb.UndrainRequest(key=key))).changed, "Undrain changed nothing")
    assert_equal(node.registry.Get(pb.GetRequest(key=key)).instance.status, pb.Instance.UP, "status")


@rpc_test("Registry/ListDrains")
def _test_list_drains(node):
    key, _ = _drained_instance(node, "rpc-drains")
    node.registry.Deregister(pb.DeregisterRequest(key=key))
    drains = check_header(node.registry.ListDrains(pb.ListDrainsRequest(all_namespaces=True))).drains
    (drain,) = [drain for drain in drains if (drain.key.service, drain.key.id) == (key.service, key.id)]
    require(3500 < drain.remaining.seconds <= 3600, f"remaining time: {drain.remaining}")


def _drained_zone(node):
    rule = pb.Rule(target=pb.RuleTarget(service=f"rpc-rules-{node.name}", zone="a"), reason="test")
    check_header(node.registry.SetRule(pb.SetRuleRequest(rule=rule, force=True)))
    return rule


@rpc_test("Registry/SetRule")
def _test_set_rule(node):
    require(not node.registry.SetRule(pb.SetRuleRequest(rule=_drained_zone(node))).changed, "the rule has changed")


@rpc_test("Registry/ListRules")
def _test_list_rules(node):
    request = pb.ListRulesRequest(service=_drained_zone(node).target.service)
    assert_equal([rule.reason for rule in check_header(node.registry.ListRules(request)).rules], ["test"], "reasons")


@rpc_test("Registry/ClearRule")
def _test_clear_rule(node):
    request = pb.ClearRuleRequest(target=_drained_zone(node).target)
    for changed in (True, False):
        assert_equal(check_header(node.registry.ClearRule(request)).changed, changed, "changed")


@rpc_test("Registry/CountWatchers")
def _test_count_watchers(node):
    key, revision = _drained_instance(node, "rpc-watchers")
    request = pb.CountWatchersRequest(key=key, revision=revision + 1_000_000)
    counts = check_header(node.registry.CountWatchers(request)).nodes
    (own,) = [count for count in counts if count.node == node.name]
    assert_equal(own.error, f"has not applied revision {request.revision}", "error for a future revision")


@rpc_test("Leases/GrantLease")
def _test_grant_lease(node):
    response = check_header(grant_lease(node, 30))
    require(0 < response.lease.lease_id < 1 << 62, f"lease id out of range: {response.lease.lease_id}")
    require(
        0 < response.renew_after.ToMilliseconds() < 30_000,
        f"renew_after out of range: {response.renew_after.ToMilliseconds()} ms",
    )
    chosen_id = (1 << 62) + 77
    assert_equal(grant_lease(node, 30, chosen_id).lease.lease_id, chosen_id, "caller-chosen id")


@rpc_test("Leases/GetLease")
def _test_get_lease(node):
    lease = grant_lease(node, 30).lease.lease_id
    register(node, new_instance("rpc-lease", "a"), lease=lease)
    response = check_header(node.leases.GetLease(pb.GetLeaseRequest(lease_id=lease)))
    assert_equal(response.lease.ttl.ToMilliseconds(), 30_000, "ttl in ms")
    require(25_000 < response.lease.remaining.ToMilliseconds() <= 30_000, "remaining TTL out of range")
    assert_equal([k.id for k in response.instances], ["a"], "instances")


@rpc_test("Leases/ListLeases")
def _test_list_leases(node):
    expected = {grant_lease(node, 30).lease.lease_id for _ in range(3)}
    seen, token = set(), ""
    while True:
        response = check_header(node.leases.ListLeases(pb.ListLeasesRequest(page_size=2, page_token=token)))
        seen |= {lease.lease_id for lease in response.leases}
        token = response.next_page_token
        if not token:
            break
    require(expected <= seen, f"leases {expected - seen} are not listed")


@rpc_test("Leases/Renew")
def _test_renew(node):
    lease = grant_lease(node, 30).lease.lease_id
    response = check_header(renew_and_wait(node, [lease, 999_999_999], seq=5))
    assert_equal(response.seq, 5, "seq")
    outcomes = [result.outcome for result in response.results]
    assert_equal(outcomes, [pb.RenewResult.RENEWED, pb.RenewResult.NOT_FOUND], "outcomes")


@rpc_test("Leases/KeepAlive")
def _test_keep_alive(node):
    lease = grant_lease(node, 30).lease.lease_id
    # The node only waits 250 ms for the commit of a lease that it doesn't have. A negative id needs no commit.
    node.leases.GetLease(pb.GetLeaseRequest(lease_id=lease))
    requests = [pb.RenewRequest(seq=i, lease_ids=[lease] if i != 3 else [-1]) for i in range(1, 6)]
    responses = sorted(node.leases.KeepAlive(iter(requests), timeout=CALL_TIMEOUT_S), key=lambda response: response.seq)
    assert_equal([response.seq for response in responses], [1, 2, 3, 4, 5], "sequence numbers on a pipelined stream")
    renewed, missing = pb.RenewResult.RENEWED, pb.RenewResult.NOT_FOUND
    outcomes = [response.results[0].outcome for response in responses]
    assert_equal(outcomes, [renewed, renewed, missing, renewed, renewed], "outcomes on a stream with one unknown lease")


@rpc_test("Leases/RevokeLease")
def _test_revoke_lease(node):
    lease = grant_lease(node, 30).lease.lease_id
    for existed in (True, False):
        response = check_header(node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease)))
        assert_equal(response.existed, existed, "existed")


@rpc_test("Cluster/GetNodeStatus")
def _test_get_node_status(node):
    response = check_header(node.status())
    require(response.version and response.role, f"missing version ({response.version!r}) or role ({response.role!r})")
    require(
        response.applied_index > 0 and response.log_index >= response.applied_index,
        "applied_index is 0 or exceeds log_index",
    )
    require(response.HasField("uptime"), "uptime is not set")


@rpc_test("Cluster/GetClusterStatus")
def _test_get_cluster_status(node):
    members = check_header(node.cluster.GetClusterStatus(pb.GetClusterStatusRequest())).members
    assert_equal([m.status.header.node for m in members], [m.member.name for m in members], "responding nodes")
    assert_equal(sorted(m.status.role for m in members), ["follower", "follower", "leader"], "roles")


@rpc_test("Datacenters/ListDatacenters")
def _test_list_datacenters(node) -> None:
    response = check_header(node.datacenters.ListDatacenters(pb.ListDatacentersRequest()))
    assert_equal((response.local, list(response.remotes)), ("dc1", []), "datacenters")


@rpc_test("History/ExplainService")
def _test_explain_service(node):
    register(node, new_instance("lost", node.name, "rpc-history"), ttl=1)
    request = pb.ExplainServiceRequest(namespace="rpc-history", service="lost")
    poll("the service is lost", lambda: node.history.ExplainService(request).lost, 30)
    event = check_header(node.history.ExplainService(request)).events[0]
    assert_equal((event.kind, event.id, event.port), (pb.ServiceEvent.EXPIRED, node.name, 8080), "newest event")


@rpc_test("History/ListLostServices")
def _test_list_lost_services(node):
    response = check_header(node.history.ListLostServices(pb.ListLostServicesRequest(namespace="rpc-history")))
    assert_equal([(it.service, it.expiry.id) for it in response.services], [("lost", node.name)], "lost services")


@rpc_test("History/DismissLostService")
def _test_dismiss_lost_service(node):
    request = pb.DismissLostServiceRequest(namespace="rpc-history", service="lost")
    for changed in (True, False):
        assert_equal(check_header(node.history.DismissLostService(request)).changed, changed, "changed")


@rpc_test("History/ListWatchers")
def _test_list_watchers(node):
    service = f"rpc-watched-{node.name}"
    with WatchStream(node, select_services(service)) as watch:
        watch.next()
        nodes = check_header(node.history.ListWatchers(pb.ListWatchersRequest(service=service))).nodes
    watchers = [(on.node, it.address) for on in nodes for it in on.watchers if it.by_name]
    assert_equal(watchers, [(node.name, "127.0.0.1")], "watchers")


@rpc_test("History/ListKeyVersions")
def _test_list_key_versions(node):
    for key, versioned in ((b"config/rpc", True), (b"rpc", False)):
        response = check_header(node.history.ListKeyVersions(pb.ListKeyVersionsRequest(key=key)))
        assert_equal((response.versioned, list(response.versions)), (versioned, []), f"versions of {key!r}")


@rpc_test("History/EraseKeyVersions")
def _test_erase_key_versions(node):
    response = check_header(node.history.EraseKeyVersions(pb.EraseKeyVersionsRequest(key=b"config/rpc")))
    assert_equal(response.erased, False, "erasure of a key without versions")


@rpc_test("History/ListKeysAt")
def _test_list_keys_at(node):
    response = check_header(node.history.ListKeysAt(pb.ListKeysAtRequest(prefix=b"config/rpc", revision=1)))
    assert_equal((response.revision, list(response.keys)), (1, []), "keys at the first revision")


@rpc_test("History/ListTimeline")
def _test_list_timeline(node):
    service = f"rpc-timeline-{node.name}"
    register(node, new_instance(service, "a"), permanent=True)
    node.registry.Deregister(pb.DeregisterRequest(key=instance_key(service, "a"), failure="exit status 1"))
    rows = check_header(node.history.ListTimeline(pb.ListTimelineRequest(service=service))).rows
    assert_equal([pb.TimelineRow.Kind.Name(it.kind) for it in rows], ["LOST", "FAILED", "REGISTERED"], "rows")
    node.history.DismissLostService(pb.DismissLostServiceRequest(service=service))


@rpc_test("Cluster/ListMembers")
def _test_list_members(node):
    members = check_header(node.cluster.ListMembers(pb.ListMembersRequest())).members
    assert_equal(sorted(m.name for m in members), ["n1", "n2", "n3"], "members")
    assert_equal({m.role for m in members}, {pb.Member.VOTER}, "roles")
    require(all(m.peer_address for m in members), "a member has no peer address")
    require(len({m.member_id for m in members}) == 3, "duplicate member ids")


def member_ids(node) -> dict:
    """Returns the ids of the members, by name."""
    return {m.name: m.member_id for m in node.cluster.ListMembers(pb.ListMembersRequest()).members}


@rpc_test("Cluster/PromoteMembers")
def _test_promote_members(node):
    """Voters are ignored, so that the call is safe to retry."""
    response = check_header(node.cluster.PromoteMembers(pb.PromoteMembersRequest(member_ids=member_ids(node).values())))
    assert_equal([m.role for m in response.members], [pb.Member.VOTER] * 3, "roles")
    require(not response.change_in_progress, "change_in_progress is set")


@rpc_test("Cluster/RemoveMember")
def _test_remove_member(node):
    """Unknown members are ignored, so that the call is safe to retry."""
    response = check_header(node.cluster.RemoveMember(pb.RemoveMemberRequest(member_id=987_654)))
    assert_equal([m.name for m in response.members], ["n1", "n2", "n3"], "members")


@rpc_test("Cluster/TransferLeadership")
def _test_transfer_leadership(node):
    """Moves the leadership to the node that is called, and then to any other."""
    request = pb.TransferLeadershipRequest(to_member_id=member_ids(node)[node.name])
    assert_equal(node.cluster.TransferLeadership(request).leader, node.name, "leader")
    poll(f"{node.name} is the leader", lambda: node.status().role == "leader", 5)
    successor = node.cluster.TransferLeadership(pb.TransferLeadershipRequest()).leader
    require(successor in member_ids(node).keys() - {node.name}, f"the successor of {node.name} is {successor!r}")
    poll(f"{node.name} follows {successor}", lambda: node.status().leader == successor, 5)


@rpc_test("Cluster/SaveSnapshot")
def _test_save_snapshot(node):
    revision = register(node, new_instance("rpc-backup", node.name), permanent=True).header.revision
    first, *others = node.cluster.SaveSnapshot(pb.SaveSnapshotRequest(), timeout=CALL_TIMEOUT_S)
    require(check_header(first).header.revision >= revision, "the backup is older than an acknowledged write")
    require(first.instances > 0, "instances is not set")
    require(not any(part.HasField("header") for part in others), "a later message has a header")
    sizes = [len(part.data) for part in (first, *others)]
    require(0 < max(sizes) <= 1 << 20, f"the largest part has {max(sizes)} bytes")


@rpc_test("Cluster/ConfirmSnapshot")
def _test_confirm_snapshot(node):
    check_header(node.cluster.ConfirmSnapshot(pb.ConfirmSnapshotRequest(), timeout=CALL_TIMEOUT_S))


@rpc_test("Cluster/GetSettings")
def _test_get_settings(node):
    response = check_header(node.cluster.GetSettings(pb.GetSettingsRequest()))
    assert_equal(
        (response.settings.max_instances, response.settings.format_max, response.format), (2_000_000, 0, 5), "settings"
    )


@rpc_test("Cluster/ChangeSettings")
def _test_change_settings(node):
    for limit in (70_000, 100_000):
        request = pb.ChangeSettingsRequest(settings=pb.Settings(max_tombstones=limit))
        settings = check_header(node.cluster.ChangeSettings(request)).settings
        assert_equal((settings.max_tombstones, settings.max_instances), (limit, 2_000_000), "settings")


@rpc_test("Cluster/GetStateHash")
def _test_get_state_hash(node):
    response = check_header(node.cluster.GetStateHash(pb.GetStateHashRequest()))
    require(response.applied_index > 0 and response.hash, "hash or applied_index is not set")


@rpc_test("Auth/CreateToken")
def _test_create_token(node):
    grants = [pb.Grant(role=pb.Grant.READ, services="default/rpc")]
    secret = check_header(node.auth.CreateToken(pb.CreateTokenRequest(name="rpc-a", grants=grants))).secret
    require(secret.startswith("roster_rpc-a"), "the generated secret doesn't start with the token's name")
    assert_equal(node.with_token(secret).auth.GetCaller(pb.GetCallerRequest()).token, "rpc-a", "name of the token")
    request = pb.CreateTokenRequest(name="rpc-b", grants=grants, secret_hash=hashlib.sha256(b"roster_b").digest())
    assert_equal(node.auth.CreateToken(request).secret, "", "secret of a token that was created from its hash")


@rpc_test("Auth/GetCaller")
def _test_get_caller(node):
    response = check_header(node.with_token("roster_b").auth.GetCaller(pb.GetCallerRequest()))
    assert_equal((response.token, response.grants[0].services), ("rpc-b", "default/rpc"), "token and grant")


@rpc_test("Auth/LookUpTokens")
def _test_look_up_tokens(node):
    request = pb.LookUpTokensRequest(secret_hashes=[bytes(32), hashlib.sha256(b"roster_b").digest()])
    results = check_header(node.auth.LookUpTokens(request)).results
    assert_equal([result.token.name for result in results], ["", "rpc-b"], "names of the tokens")


@rpc_test("Auth/GetTokenCutoffs")
def _test_get_token_cutoffs(node):
    node.auth.RevokeToken(pb.RevokeTokenRequest(name="rpc-gone", deregister=True))
    response = check_header(node.auth.GetTokenCutoffs(pb.GetTokenCutoffsRequest(names=["rpc-a", "rpc-gone"])))
    assert_equal(list(response.revisions), [0, 2**63 - 1], "cutoffs")


@rpc_test("Auth/ListTokens")
def _test_list_tokens(node):
    for after, names in (("", ["rpc-a", "rpc-b"]), ("rpc-a", ["rpc-b"])):
        tokens = check_header(node.auth.ListTokens(pb.ListTokensRequest(after=after))).tokens
        assert_equal([token.name for token in tokens], names, f"tokens after {after!r}")


@rpc_test("Auth/GetAuthStatus")
def _test_get_auth_status(node):
    response = check_header(node.auth.GetAuthStatus(pb.GetAuthStatusRequest()))
    assert_equal([user.caller for user in response.anonymous_callers], ["127.0.0.1"], "callers without a token")
    used = [user.caller for user in response.tokens if user.HasField("since_last_call")]
    assert_equal((response.anonymous, used), (pb.Grant.ADMIN, ["rpc-a", "rpc-b"]), "anonymous role and used tokens")


@rpc_test("Auth/SetAnonymousAccess")
def _test_set_anonymous_access(node):
    def set_role(role):
        return node.auth.SetAnonymousAccess(pb.SetAnonymousAccessRequest(role=role))

    check_header(set_role(pb.Grant.ADMIN))
    # Anonymous access can't be restricted while no admin token exists.
    expect_error(lambda: set_role(pb.Grant.READ), "INVALID_ARGUMENT", "INVALID_FIELD", outcome="not_applied")


@rpc_test("Auth/UpdateToken")
def _test_update_token(node):
    request = pb.UpdateTokenRequest(name="rpc-a", grants=[pb.Grant(role=pb.Grant.READ, services="updated")])
    assert_equal([check_header(node.auth.UpdateToken(request)).changed for _ in range(2)], [True, False], "changed")


@rpc_test("Auth/RevokeToken")
def _test_revoke_token(node):
    responses = [node.auth.RevokeToken(pb.RevokeTokenRequest(name=name)) for name in ("rpc-a", "rpc-b", "rpc-b")]
    assert_equal([check_header(response).existed for response in responses], [True, True, False], "existed")


@check("every-rpc-works-on-every-node")
def every_rpc_works_on_every_node(harness):
    """Every node supports every RPC."""
    cluster = harness.healthy_cluster()
    node = cluster.nodes[0]
    reflected = reflected_methods(node)
    assert_equal(reflected, proto_methods(), "methods reported by reflection")
    # Tools such as grpcurl need these types to show the reason of an error.
    details = ["ErrorInfo", "BadRequest", "QuotaFailure", "ResourceInfo", "RetryInfo"]
    requests = [reflection_pb2.ServerReflectionRequest(file_containing_symbol=f"google.rpc.{it}") for it in details]
    for response in call_reflection(node, requests):
        require(response.HasField("file_descriptor_response"), f"reflection: {response.error_response}")
    missing = sorted(reflected.keys() - RPC_TESTS.keys())
    require(not missing, f"no test case for {missing}")
    unknown = sorted(RPC_TESTS.keys() - reflected.keys())
    require(not unknown, f"test cases for unknown methods: {unknown}")
    for node in cluster.nodes:
        for method in RPC_TESTS:
            try:
                RPC_TESTS[method](node)
            except CheckFailed as failed:
                raise CheckFailed(f"{method} at {node.name}: {failed}") from failed
            except grpc.RpcError as error:
                raise CheckFailed(f"{method} at {node.name}: {parse_error(error)}") from error
    return f"{len(reflected)} RPCs on 3 nodes"


@check("every-node-changes-members", expected_logs=REMOVAL_LOGS)
def every_node_changes_members(harness):
    """A learner, a follower and the leader can each be asked to promote or remove a member, including themselves."""
    with closing(harness.new_cluster("members").start()) as cluster:

        def roles(response):
            return {m.name: pb.Member.Role.Name(m.role) for m in response.members}

        learner = cluster.join(cluster.add("n4"))
        ids = member_ids(learner.node)
        assert_equal(cluster.members()["n4"].role, pb.Member.LEARNER, "role after joining")
        response = learner.node.cluster.PromoteMembers(pb.PromoteMembersRequest(member_ids=[ids["n4"]]))
        assert_equal(roles(response), dict.fromkeys(ids, "VOTER"), "roles after the promotion")
        for caller in (cluster.follower, cluster.leader):
            removed = cluster.leader()
            response = caller().node.cluster.RemoveMember(pb.RemoveMemberRequest(member_id=ids[removed.name]))
            assert_equal(removed.wait(20), 0, f"exit code of the removed node {removed.name}")
            cluster.forget(removed)
            assert_equal(roles(response), dict.fromkeys(cluster.servers, "VOTER"), "roles after a removal")
        assert_equal(removed.start().wait(20), 0, "exit code of a removed node that is started again")
        assert_equal(removed.output().count("was removed from its cluster"), 2, "warnings about the removal")
        cluster.assert_same_state()
    return "a learner promoted itself; a follower and the leader each removed the leader, which exited with 0"


@check("health-service-reports-status")
def health_service_reports_status(harness):
    """grpc.health.v1 reports the health of the process and of the registry. Unknown services are NOT_FOUND."""
    node = harness.healthy_cluster().nodes[1]
    # Encoded by hand: the request has a single string field (the service name), and the response a single enum.
    check_health = node.channel.unary_unary(
        "/grpc.health.v1.Health/Check",
        request_serializer=lambda name: b"\x0a" + bytes([len(name)]) + name if name else b"",
        response_deserializer=lambda data: data,
    )
    for name in (b"", b"roster.v1.Registry"):
        assert_equal(check_health(name, timeout=CALL_TIMEOUT_S), b"\x08\x01", f"health of {name.decode()!r}")
    try:
        check_health(b"no.such.Service", timeout=CALL_TIMEOUT_S)
    except grpc.RpcError as error:
        assert_equal(error.code().name, "NOT_FOUND", "health of an unknown service")
    else:
        raise CheckFailed("health check succeeded for an unknown service")
    return "SERVING for the process and the registry"


@check("client-port-serves-plain-http")
def client_port_serves_plain_http(harness):
    """The client port serves /livez, /readyz and /metrics over plain HTTP."""
    server = next(iter(harness.healthy_cluster()))
    sizes = []
    for path in ("/livez", "/readyz", "/metrics"):
        with http_get(f"http://{server.client_address}{path}") as response:
            assert_equal(response.status, 200, path)
            sizes.append(len(response.read()))
    require(sizes[2] > 0, "/metrics is empty")
    return f"/metrics has {sizes[2]} bytes"
