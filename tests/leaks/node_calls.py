"""The calls that a node serves: its own gRPC API, HTTP, xDS and etcd."""

import json
from contextlib import contextmanager

from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest
from google.protobuf.message_factory import GetMessageClass

from programs.etcd.client import b64, methods
from prove.client import grant_lease, instance_key, new_instance, register, select_services
from prove.stubs import pb

from .case import call
from .endings import grpc_call, http_request, http_status, read_until, tcp_call, unfinished_request

CASES = []
WATCHES = ("node", "roster_watches")
STREAMS = ("node", 'roster_budget_used{budget="streams"}')
TASKS = ("node", 'roster_tasks{runtime="api"}')
TTL_S = 60
NEW_ADDRESS = "10.9.9.9"


@contextmanager
def instance(deployment, service):
    """Yields a function that registers an instance at `NEW_ADDRESS`, and removes that instance at the end."""
    try:
        yield lambda: register(deployment.node, new_instance(service, "a", address=NEW_ADDRESS), ttl=TTL_S)
    finally:
        deployment.node.registry.Deregister(pb.DeregisterRequest(key=instance_key(service, "a")))


def after(change, text):
    """Returns an `answer` that makes a change, and waits for `text` on a stream or a connection."""

    def answer(source):
        change()
        if hasattr(source, "read_until"):
            source.read_until(text)
        else:
            read_until(source, text)

    return answer


@call(CASES, TASKS)
def grpc_register(deployment, name, ending):
    def answer(stream):
        stream.send(pb.RegisterRequest(instance=new_instance(name, "a")))
        assert len(stream.finish()) == 1

    with instance(deployment, name):
        with grpc_call(deployment.server, "/roster.v1.Registry/Register", None, ending, answer, has_more_requests=True):
            yield


@call(CASES, WATCHES)
def grpc_watch(deployment, name, ending):
    request = pb.WatchRequest(selector=select_services(name))
    with instance(deployment, name) as add:
        with grpc_call(deployment.server, "/roster.v1.Registry/Watch", request, ending, after(add, NEW_ADDRESS)):
            yield


@call(CASES, WATCHES)
def grpc_watch_many(deployment, name, ending):
    def answer(stream):
        after(add, NEW_ADDRESS)(stream)
        stream.send(pb.WatchManyRequest(cancel=pb.CancelWatch(watch_id=1)))
        stream.finish()

    # Only a large selector counts towards the budget for subscriptions.
    watch = pb.WatchRequest(selector=select_services(name, *(f"{name}-{number}" for number in range(300))))
    request = pb.WatchManyRequest(create=pb.CreateWatch(watch_id=1, watch=watch))
    with instance(deployment, name) as add:
        with grpc_call(deployment.server, "/roster.v1.Registry/WatchMany", request, ending, answer, True):
            yield


@call(CASES, WATCHES)
def grpc_watch_services(deployment, name, ending):
    path, request = "/roster.v1.Registry/WatchServices", pb.WatchServicesRequest()
    with instance(deployment, name) as add, grpc_call(deployment.server, path, request, ending, after(add, name)):
        yield


@call(CASES, STREAMS)
def grpc_keep_alive(deployment, name, ending):
    def answer(stream):
        assert len(stream.finish()) == 1

    lease = grant_lease(deployment.node, TTL_S).lease.lease_id
    request = pb.RenewRequest(lease_ids=[lease])
    with grpc_call(deployment.server, "/roster.v1.Leases/KeepAlive", request, ending, answer, has_more_requests=True):
        yield
    deployment.node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease))


@call(CASES, ("node", "roster_client_connections"))
def http_register(deployment, name, ending):
    def check(connection):
        assert http_status(connection) == 200

    request = http_request("PUT", f"/v1/services/{name}/a", json.dumps({"address": NEW_ADDRESS}))
    with instance(deployment, name), unfinished_request(deployment.server.client_address, request, ending, check):
        yield


@call(CASES, ("node", "roster_event_streams"), has_timeout=False)
def http_events(deployment, name, ending):
    request = http_request("GET", f"/v1/services/{name}", accept="text/event-stream")
    with instance(deployment, name) as add:
        with tcp_call(deployment.server.client_address, request, ending, after(add, NEW_ADDRESS)):
            yield


@call(CASES, WATCHES)
def xds_stream(deployment, name, ending):
    kind = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
    path = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
    request = DiscoveryRequest(type_url=kind, resource_names=[name], node={"id": name})
    with instance(deployment, name) as add:
        add()
        with grpc_call(deployment.server, path, request, ending, lambda it: it.read_until(NEW_ADDRESS), True):
            yield


def etcd_request(method, **fields):
    return GetMessageClass(methods()[method].input_type)(**fields)


def etcd_call(deployment, method, ending, answer, **fields):
    descriptor = methods()[method]
    path = f"/{descriptor.containing_service.full_name}/{method}"
    request = etcd_request(method, **fields)
    return grpc_call(deployment.server, path, request, ending, answer, descriptor.client_streaming)


@contextmanager
def etcd_lease(deployment):
    lease = deployment.etcd.call("LeaseGrant", ttl=TTL_S).id
    try:
        yield lease
    finally:
        deployment.etcd.call("LeaseRevoke", id=lease)


@contextmanager
def etcd_key(deployment, key):
    """Yields a function that changes the key to `NEW_ADDRESS`, and the revision from which to watch for that."""
    with etcd_lease(deployment) as lease:
        revision = deployment.etcd.call("Put", key=key, lease=lease).header.revision
        yield lambda: deployment.etcd.call("Put", key=key, value=NEW_ADDRESS.encode(), lease=lease), revision


@call(CASES, WATCHES)
def etcd_watch(deployment, name, ending):
    def answer(stream):
        after(change, NEW_ADDRESS)(stream)
        stream.send(etcd_request("Watch", cancel_request={"watch_id": 0}))
        stream.finish()

    with etcd_key(deployment, name.encode()) as (change, revision):
        create = {"key": name.encode(), "start_revision": revision}
        with etcd_call(deployment, "Watch", ending, answer, create_request=create):
            yield


@call(CASES, WATCHES, has_timeout=False)
def etcd_gateway_watch(deployment, name, ending):
    with etcd_key(deployment, name.encode()) as (change, revision):
        body = json.dumps({"create_request": {"key": b64(name.encode()), "start_revision": revision}})
        answer = after(change, b64(NEW_ADDRESS.encode()))
        with tcp_call(deployment.server.client_address, http_request("POST", "/v3/watch", body), ending, answer):
            yield


@call(CASES, STREAMS)
def etcd_keep_alive(deployment, name, ending):
    def answer(stream):
        assert len(stream.finish()) == 1

    with etcd_lease(deployment) as lease, etcd_call(deployment, "LeaseKeepAlive", ending, answer, id=lease):
        yield


@call(CASES, WATCHES)
def etcd_lock(deployment, name, ending):
    def answer(stream):
        deployment.etcd.call("Unlock", key=held.key)
        assert len(stream.finish()) == 1

    with etcd_lease(deployment) as holder, etcd_lease(deployment) as waiter:
        held = deployment.etcd.call("Lock", name=name.encode(), lease=holder)
        with etcd_call(deployment, "Lock", ending, answer, name=name.encode(), lease=waiter):
            yield


@call(CASES, WATCHES)
def etcd_observe(deployment, name, ending):
    def campaign():
        deployment.etcd.call("Campaign", name=name.encode(), lease=lease, value=NEW_ADDRESS.encode())

    with etcd_lease(deployment) as lease:
        with etcd_call(deployment, "Observe", ending, after(campaign, NEW_ADDRESS), name=name.encode()):
            yield
