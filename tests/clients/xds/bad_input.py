"""Sends invalid and mutated requests on ADS streams. Responses are decoded with Envoy's complete schema."""

from __future__ import annotations

from collections import Counter
from contextlib import closing

import grpc
from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse
from prove.checks import assert_equal, check, require
from prove.client import new_instance, register

from ..support import mutate, registry_state
from .support import CLIENT_PROBLEM_LOG

SERVICE = "/envoy.service.discovery.v3.AggregatedDiscoveryService"
RESOURCE_TYPES = {
    f"type.googleapis.com/{message.DESCRIPTOR.full_name}": message
    for message in (Listener, RouteConfiguration, Cluster, ClusterLoadAssignment)
}
LISTENER, _, CLUSTER, ENDPOINTS = RESOURCE_TYPES
INVALID_NAMES = ["", "-", "a b", "a/b/c", "/a", "a/", "a:", "a\0", "ü", "x" * 100_000]
MUTATED_REQUESTS = 300


def encode(type_url: str, *names: str, **fields) -> bytes:
    """Encodes a DiscoveryRequest."""
    return DiscoveryRequest(type_url=type_url, resource_names=names, **fields).SerializeToString()


def open_stream(server, *requests: bytes, method: str = "StreamAggregatedResources", timeout_s: float = 10.0):
    """Sends the requests on a new stream, and returns the call."""
    stream = server.node.channel.stream_stream(f"{SERVICE}/{method}", None, DiscoveryResponse.FromString)
    return stream(iter(requests), timeout=timeout_s)


def first_response(server, request: bytes) -> DiscoveryResponse:
    """Returns the response to a single request."""
    call = open_stream(server, request)
    try:
        return next(call)
    finally:
        call.cancel()


def resource_names(response: DiscoveryResponse) -> list[str]:
    """Decodes the resources in a response, and returns their names."""
    resources = [RESOURCE_TYPES[response.type_url].FromString(resource.value) for resource in response.resources]
    return [getattr(resource, "name", None) or resource.cluster_name for resource in resources]


def final_code(call) -> str:
    """Reads a stream to its end, and returns its status code. An error must have a short message."""
    try:
        for response in call:
            resource_names(response)
    except grpc.RpcError as error:
        require(0 < len(error.details()) < 1000, f"{error.code().name} has the message {error.details()[:100]!r}")
    return call.code().name


@check("invalid-requests", expected_logs=CLIENT_PROBLEM_LOG)
def invalid_requests_get_clear_errors(harness):
    cluster = harness.healthy_cluster()
    server = cluster.follower()
    invalid = {
        "an empty request": b"",
        "invalid Protobuf": b"\xff" * 11,
        "an unknown type": encode("type.googleapis.com/envoy.api.v2.Cluster", "web"),
        "a long type": encode("x" * 100_000, "web"),
        "an oversized request": encode(CLUSTER, "x" * (3 << 20)),
        "too many names": encode(ENDPOINTS, *(f"s{number}" for number in range(10_001))),
    }
    for description, request in invalid.items():
        assert_equal(final_code(open_stream(server, request)), "INVALID_ARGUMENT", description)

    for type_url in RESOURCE_TYPES:
        response = first_response(server, encode(type_url, "web", *INVALID_NAMES, version_info="not a revision"))
        assert_equal(resource_names(response), ["web"], f"resources of {type_url}")
        errors = {error.resource_name.name: error.error_detail.message for error in response.resource_errors}
        assert_equal(len(errors), len(INVALID_NAMES), f"number of resource errors of {type_url}")
        require(all(errors.values()), f"a resource error of {type_url} has no message")
    return f"{len(invalid)} streams ended with an error; {len(INVALID_NAMES)} invalid names were reported"


@check("incremental-xds")
def incremental_xds_is_refused_with_a_reason(harness):
    call = open_stream(harness.healthy_cluster().follower(), b"", method="DeltaAggregatedResources")
    assert_equal(final_code(call), "UNIMPLEMENTED", "status")
    return call.details()


@check("mutated-requests", expected_logs=CLIENT_PROBLEM_LOG)
def mutated_requests_change_nothing(harness):
    node = {"id": "fuzz", "locality": {"region": "r", "zone": "a"}, "metadata": {"roster_prefer_zone": True}}
    nack = {"response_nonce": "1", "error_detail": {"code": 3, "message": "bad\nresource"}}
    valid = [encode(type_url, "web", "staging/web:admin", node=node) for type_url in RESOURCE_TYPES]
    valid += [encode(CLUSTER), encode(LISTENER, "*"), encode(ENDPOINTS, "web", version_info="1", **nack)]
    with closing(harness.new_cluster("bad-input").start()) as cluster:
        server = cluster.follower()
        register(server.node, new_instance("web", "a"), permanent=True)
        before, codes, rng = registry_state(cluster), Counter(), harness.rng
        for _ in range(MUTATED_REQUESTS):
            requests = [*rng.sample(valid, rng.randrange(3)), mutate(rng, rng.choice(valid))]
            code = final_code(open_stream(server, *requests))
            # A mutated request may still be valid.
            require(code in ("OK", "INVALID_ARGUMENT"), f"{requests[-1]!r} ended the stream with {code}")
            codes[code] += 1
        assert_equal(registry_state(cluster), before, "state of the registry")
        cluster.assert_same_state()
        endpoints = first_response(server, encode(ENDPOINTS, "web")).resources[0].value
        require(b"10.0.0.1" in endpoints, f"web has lost its endpoint: {endpoints!r}")
    return f"{codes['INVALID_ARGUMENT']} rejected, {codes['OK']} still valid; the registry is unchanged"
