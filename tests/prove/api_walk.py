"""Calls every RPC listed by the server's reflection service. Fails if an RPC has no test case here."""

from __future__ import annotations

import grpc
from google.protobuf import descriptor_pb2
from grpc_reflection.v1alpha import reflection_pb2

from .checks import Failed, check, equal, http_get, require
from .client import CALL_TIMEOUT_S, WatchStream, batch, duration, grant, key, record, refusal_of, register, select
from .stubs import pb

# Both versions use the same messages.
REFLECTION = (
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
)


def reflect(node, requests) -> list:
    """Calls the server's reflection service, whichever version it supports."""
    last_error = None
    for method in REFLECTION:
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
    raise Failed(f"no reflection service: {refusal_of(last_error)}")


def reflected_methods(node) -> dict:
    """Returns all methods of `roster.v1` that reflection describes: full name -> (client streams, server streams)."""
    listing = reflect(node, [reflection_pb2.ServerReflectionRequest(list_services="*")])[0]
    services = [service.name for service in listing.list_services_response.service]
    require("grpc.health.v1.Health" in services, f"no health service among {services}")
    roster_services = [name for name in services if name.startswith("roster.v1.")]
    requests = [reflection_pb2.ServerReflectionRequest(file_containing_symbol=name) for name in roster_services]
    methods = {}
    for response in reflect(node, requests):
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
    """Returns all methods defined in this checkout's `proto/`: full name -> (client streams, server streams)."""
    methods = {}
    for file in pb.files:
        for service in file.services_by_name.values():
            for method in service.methods:
                streams = (method.client_streaming, method.server_streaming)
                methods[f"{service.full_name}/{method.name}"] = streams
    return methods


CASES: dict = {}


def case(method: str):
    """Registers the test case for an RPC."""

    def add(function):
        CASES[f"roster.v1.{method}"] = function
        return function

    return add


def check_header(response):
    """Checks the header of a response, and returns the response."""
    header = response.header
    require(len(header.cluster_id) == 16, f"cluster id {header.cluster_id!r}")
    require(header.node and header.leader and header.term > 0, f"header {header}")
    return response


@case("Registry/Register")
def _register(node):
    response = check_header(register(node, record("walk", "a")))
    require(response.HasField("renew_after"), "no renew_after")
    require(response.instance.HasField("registered_at"), "no registered_at")
    equal((response.instance.weight, response.instance.status), (100, pb.Instance.UP), "defaults")


@case("Registry/BatchRegister")
def _batch(node):
    equal(list(check_header(batch(node, [record("walk", "b"), record("walk", "c")])).ids), ["b", "c"], "ids")


@case("Registry/Update")
def _update(node):
    request = pb.UpdateRequest(
        key=key("walk", "a"),
        status=pb.Instance.DRAINING,
        weight=3,
        version="2",
        add_tags=["t"],
        set_metadata={"k": "v"},
    )
    response = check_header(node.registry.Update(request))
    updated = response.instance
    require(response.changed, "changed is not set")
    equal((updated.status, updated.weight, updated.version), (pb.Instance.DRAINING, 3, "2"), "fields")
    equal((list(updated.tags), dict(updated.metadata)), (["t"], {"k": "v"}), "tags and metadata")
    request = pb.UpdateRequest(key=key("walk", "a"), remove_tags=["t"], remove_metadata=["k"])
    updated = node.registry.Update(request).instance
    equal((list(updated.tags), dict(updated.metadata)), ([], {}), "tags and metadata removed")
    require(not node.registry.Update(request).changed, "repeating the update changed something")


@case("Registry/Get")
def _get(node):
    equal(check_header(node.registry.Get(pb.GetRequest(key=key("walk", "b")))).instance.key.id, "b", "id")


@case("Registry/List")
def _list(node):
    response = check_header(node.registry.List(pb.ListRequest(selector=select("walk"))))
    equal(response.position.revision, response.header.revision, "position")
    equal(response.position.cluster_id, response.header.cluster_id, "cluster of the position")
    equal([i.key.id for i in response.instances], ["a", "b", "c"], "ids")


@case("Registry/ListServices")
def _services(node):
    response = check_header(node.registry.ListServices(pb.ListServicesRequest(page_size=1)))
    equal(len(response.services), 1, "services on a page of 1")


@case("Registry/ListNamespaces")
def _namespaces(node):
    response = check_header(node.registry.ListNamespaces(pb.ListNamespacesRequest()))
    require("default" in [n.namespace for n in response.namespaces], "the default namespace is missing")


@case("Registry/Watch")
def _watch(node):
    with WatchStream(node, select("walk"), now=True, progress_interval=duration(0.2)) as stream:
        check_header(stream.next())  # arrives immediately, even if it is empty
        message = stream.until(lambda m: m.kind == pb.WatchResponse.PROGRESS)
        register(node, record("walk", "d"), permanent=True)
        step = stream.until(lambda m: m.changes)
        equal(step.changes[0].instance.key.id, "d", "id")
        require(step.position.revision > message.position.revision, "the position didn't advance after a change")


@case("Registry/WatchMany")
def _watch_many(node):
    def create(watch_id):
        watch = pb.WatchRequest(selector=select("walk"))
        return pb.WatchManyRequest(create=pb.CreateWatch(watch_id=watch_id, watch=watch))

    call = node.registry.WatchMany(iter([create(1), create(2)]), timeout=CALL_TIMEOUT_S)
    completed = set()
    for message in call:
        if message.kind == pb.WatchResponse.SNAPSHOT and not message.more:
            completed.add(message.watch_id)
        if completed == {1, 2}:
            break
    call.cancel()
    equal(completed, {1, 2}, "watches with a complete snapshot")


@case("Registry/Deregister")
def _deregister(node):
    for name, existed in (("a", True), ("b", True), ("c", True), ("d", True), ("a", False)):
        equal(
            check_header(node.registry.Deregister(pb.DeregisterRequest(key=key("walk", name)))).existed, existed, name
        )


@case("Leases/GrantLease")
def _grant(node):
    response = check_header(grant(node, 30))
    require(0 < response.lease.lease_id < 1 << 62, f"lease id {response.lease.lease_id}")
    require(
        0 < response.renew_after.ToMilliseconds() < 30_000, f"renew_after {response.renew_after.ToMilliseconds()} ms"
    )
    chosen_id = (1 << 62) + 77
    equal(grant(node, 30, chosen_id).lease.lease_id, chosen_id, "caller-chosen id")


@case("Leases/GetLease")
def _lease(node):
    lease = grant(node, 30).lease.lease_id
    register(node, record("walk-lease", "a"), lease=lease)
    response = check_header(node.leases.GetLease(pb.GetLeaseRequest(lease_id=lease)))
    equal(response.lease.ttl.ToMilliseconds(), 30_000, "ttl in ms")
    require(25_000 < response.lease.remaining.ToMilliseconds() <= 30_000, "remaining")
    equal([k.id for k in response.instances], ["a"], "instances")


@case("Leases/ListLeases")
def _leases(node):
    expected = {grant(node, 30).lease.lease_id for _ in range(3)}
    seen, token = set(), ""
    while True:
        response = check_header(node.leases.ListLeases(pb.ListLeasesRequest(page_size=2, page_token=token)))
        seen |= {lease.lease_id for lease in response.leases}
        token = response.next_page_token
        if not token:
            break
    require(expected <= seen, f"leases {expected - seen} are not listed")


@case("Leases/Renew")
def _renew(node):
    lease = grant(node, 30).lease.lease_id
    response = check_header(node.leases.Renew(pb.RenewRequest(seq=5, lease_ids=[lease, 999_999_999])))
    equal(response.seq, 5, "seq")
    outcomes = [result.outcome for result in response.results]
    equal(outcomes, [pb.RenewResult.RENEWED, pb.RenewResult.NOT_FOUND], "outcomes")


@case("Leases/KeepAlive")
def _keep_alive(node):
    lease = grant(node, 30).lease.lease_id
    requests = [pb.RenewRequest(seq=i, lease_ids=[lease] if i != 3 else [999_999_999]) for i in range(1, 6)]
    responses = sorted(node.leases.KeepAlive(iter(requests), timeout=CALL_TIMEOUT_S), key=lambda response: response.seq)
    equal([response.seq for response in responses], [1, 2, 3, 4, 5], "seqs of a pipelined stream")
    renewed, missing = pb.RenewResult.RENEWED, pb.RenewResult.NOT_FOUND
    outcomes = [response.results[0].outcome for response in responses]
    equal(outcomes, [renewed, renewed, missing, renewed, renewed], "outcomes on a stream with one unknown lease")


@case("Leases/RevokeLease")
def _revoke(node):
    lease = grant(node, 30).lease.lease_id
    for existed in (True, False):
        response = check_header(node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease)))
        equal(response.existed, existed, "existed")


@case("Cluster/GetNodeStatus")
def _status(node):
    response = check_header(node.status())
    require(response.version and response.role, f"version {response.version!r}, role {response.role!r}")
    require(response.applied_index > 0 and response.log_index >= response.applied_index, "indexes")
    require(response.HasField("uptime"), "no uptime")


@case("Cluster/ListMembers")
def _members(node):
    members = check_header(node.cluster.ListMembers(pb.ListMembersRequest())).members
    equal(sorted(m.name for m in members), ["n1", "n2", "n3"], "members")
    equal({m.role for m in members}, {pb.Member.VOTER}, "roles")
    require(all(m.peer_address for m in members), "a member without a peer address")
    require(len({m.member_id for m in members}) == 3, "duplicate member ids")


@case("Cluster/GetSettings")
def _settings(node):
    response = check_header(node.cluster.GetSettings(pb.GetSettingsRequest()))
    equal(
        (response.settings.max_instances, response.settings.format_max, response.format), (2_000_000, 0, 1), "settings"
    )


@case("Cluster/ChangeSettings")
def _change_settings(node):
    for limit in (70_000, 100_000):
        request = pb.ChangeSettingsRequest(settings=pb.Settings(max_fences=limit))
        settings = check_header(node.cluster.ChangeSettings(request)).settings
        equal((settings.max_fences, settings.max_instances), (limit, 2_000_000), "settings")


@case("Cluster/GetStateHash")
def _hash(node):
    response = check_header(node.cluster.GetStateHash(pb.GetStateHashRequest()))
    require(response.applied_index > 0 and response.hash, "an empty hash")


@check("every-rpc-works-on-every-node")
def every_rpc_works_on_every_node(world):
    """Every node supports every RPC."""
    cluster = world.healthy()
    node = cluster.nodes[0]
    reflected = reflected_methods(node)
    equal(reflected, proto_methods(), "the methods that reflection describes")
    missing = sorted(reflected.keys() - CASES.keys())
    require(not missing, f"no case for {missing}")
    unknown = sorted(CASES.keys() - reflected.keys())
    require(not unknown, f"cases for unknown methods: {unknown}")
    for node in cluster.nodes:
        for method in CASES:
            try:
                CASES[method](node)
            except Failed as failed:
                raise Failed(f"{method} at {node.name}: {failed}") from failed
            except grpc.RpcError as error:
                raise Failed(f"{method} at {node.name}: {refusal_of(error)}") from error
    return f"{len(reflected)} RPCs at 3 nodes"


@check("health-service-reports-status")
def health_service_reports_status(world):
    """grpc.health.v1 reports the health of the process and of the registry. Unknown services are NOT_FOUND."""
    node = world.healthy().nodes[1]
    # Encoded by hand: the request has a single string field (the service name), and the response a single enum.
    check_health = node.channel.unary_unary(
        "/grpc.health.v1.Health/Check",
        request_serializer=lambda name: b"\x0a" + bytes([len(name)]) + name if name else b"",
        response_deserializer=lambda data: data,
    )
    for name in (b"", b"roster.v1.Registry"):
        equal(check_health(name, timeout=CALL_TIMEOUT_S), b"\x08\x01", f"health of {name.decode()!r}")
    try:
        check_health(b"no.such.Service", timeout=CALL_TIMEOUT_S)
    except grpc.RpcError as error:
        equal(error.code().name, "NOT_FOUND", "health of an unknown service")
    else:
        raise Failed("an unknown service is healthy")
    return "SERVING for the process and the registry"


@check("client-port-serves-plain-http")
def client_port_serves_plain_http(world):
    """The client port serves /livez, /readyz and /metrics over plain HTTP."""
    server = next(iter(world.healthy()))
    sizes = []
    for path in ("/livez", "/readyz", "/metrics"):
        with http_get(f"http://{server.client_address}{path}") as response:
            equal(response.status, 200, path)
            sizes.append(len(response.read()))
    require(sizes[2] > 0, "/metrics is empty")
    return f"/metrics has {sizes[2]} bytes"
