"""Calls the gRPC paths in the Connect protocol, with Connect's Python client and with plain JSON."""

from __future__ import annotations

from connectrpc.client import ConnectClientSync
from connectrpc.code import Code
from connectrpc.compat import google_protobuf_binary_codec, google_protobuf_json_codec
from connectrpc.errors import ConnectError
from connectrpc.method import IdempotencyLevel, MethodInfo, StreamType
from google.rpc.error_details_pb2 import ErrorInfo
from prove.checks import CheckFailed, assert_equal, check, require
from prove.client import instance_key, new_instance, select_services
from prove.stubs import pb

from ..support import request, url

CODECS = {"proto": google_protobuf_binary_codec(), "json": google_protobuf_json_codec(ignore_unknown_fields=False)}


def call(client: ConnectClientSync, name: str, **fields):
    """Calls a method of the Registry service, as a generated Connect stub would."""
    method = MethodInfo(
        name=name,
        service_name="roster.v1.Registry",
        input=getattr(pb, f"{name}Request"),
        output=getattr(pb, f"{name}Response"),
        idempotency_level=IdempotencyLevel.UNKNOWN,
        stream_type=StreamType.UNARY,
    )
    return client.execute_unary(request=method.input(**fields), method=method, timeout_ms=10_000)


def expect_error(client: ConnectClientSync, name: str, **fields) -> tuple:
    """Asserts that a call fails, and returns its code and reason."""
    try:
        call(client, name, **fields)
    except ConnectError as error:
        infos = [detail for detail in error.details if detail.type_name == ErrorInfo.DESCRIPTOR.full_name]
        require(infos, f"{name} failed without an ErrorInfo: {error}")
        return error.code, ErrorInfo.FromString(infos[0].message_bytes).reason
    raise CheckFailed(f"{name} succeeded, want an error")


@check("connect-codecs")
def connect_client_gets_the_same_results_as_grpc(harness):
    server = harness.healthy_cluster().follower()
    for name, codec in CODECS.items():
        with ConnectClientSync(url(server), codec=codec, send_compression=None) as client:
            instance = new_instance("connected", name, weight=0, tags=["ü"], incarnation=2**62 + 1)
            registered = call(client, "Register", instance=instance, permanent=True).instance
            key = instance_key("connected", name)
            assert_equal(registered, server.node.registry.Get(pb.GetRequest(key=key)).instance, f"record with {name}")
            listed = call(client, "List", selector=select_services("connected")).instances
            assert_equal(list(listed), [registered], f"list with {name}")
            fenced = expect_error(client, "Update", key=key, incarnation=1)
            assert_equal(fenced, (Code.FAILED_PRECONDITION, "FENCED"), f"error with {name}")
            require(call(client, "Deregister", key=key).existed, f"Deregister with {name} found nothing")
            assert_equal(expect_error(client, "Get", key=key), (Code.NOT_FOUND, "INSTANCE_NOT_FOUND"), name)
    return f"responses and error details in {' and '.join(CODECS)}"


@check("connect-default-client")
def connect_client_works_with_its_defaults(harness):
    server = harness.healthy_cluster().follower()
    with ConnectClientSync(url(server), codec=CODECS["proto"]) as client:
        assert_equal(call(client, "ListNamespaces", page_size=1).header.node, server.name, "node in the header")
    return "a gzip-compressed request"


@check("connect-json")
def plain_json_reaches_every_unary_call(harness):
    server = harness.healthy_cluster().follower()
    methods = [method for file in pb.files for service in file.services_by_name.values() for method in service.methods]
    for method in methods:
        response = request(server, "POST", f"/{method.containing_service.full_name}/{method.name}", {})
        if method.client_streaming or method.server_streaming:
            assert_equal((response.status, response.json()["code"]), (501, "unimplemented"), response.request)
        elif response.status != 200:
            assert_equal((response.status, response.json()["code"]), (400, "invalid_argument"), response.request)

    body = {"instance": {"key": {"service": "json"}, "address": "10.0.0.1"}, "permanent": True, "requestId": "once"}
    keys = [request(server, "POST", "/roster.v1.Registry/Register", body).ok()["instance"]["key"] for _ in range(2)]
    assert_equal(keys[1], keys[0], "key after a retry with the same requestId")
    return f"{len(methods)} methods respond or give an error; requestId deduplicates"
