"""A client for etcd's gRPC services and its gateway, which shows every response as it is."""

import base64
import functools
import json
import tempfile
import urllib.error
import urllib.request

import grpc
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from grpc_tools import protoc

from prove.runner import REPO_ROOT

TIMEOUT_S = 60


@functools.cache
def methods():
    """Returns the methods by name. They have their own pool, because python-etcd3 defines the same messages."""
    names = ["etcd/rpc.proto", "etcd/lock.proto", "etcd/election.proto"]
    pool = descriptor_pool.DescriptorPool()
    with tempfile.NamedTemporaryFile() as out:
        assert protoc.main(["protoc", f"-I{REPO_ROOT / 'proto'}", f"-o{out.name}", *names]) == 0
        for file in descriptor_pb2.FileDescriptorSet.FromString(out.read()).file:
            pool.Add(file)
    services = [service for name in names for service in pool.FindFileByName(name).services_by_name.values()]
    return {method.name: method for service in services for method in service.methods}


def b64(data):
    return base64.b64encode(data).decode()


def under(key):
    """Returns the fields that select all keys that start with `key` and a slash."""
    return {"key": key + b"/", "range_end": key + b"0"}


def error_of(function, *args, **kwargs):
    with pytest.raises(grpc.RpcError) as raised:
        function(*args, **kwargs)
    return raised.value.code().name, raised.value.details()


class Client:
    def __init__(self, address, options=(), credentials=None):
        self.address = address
        options = {"grpc.max_receive_message_length": -1, "grpc.enable_http_proxy": 0, **dict(options)}.items()
        if credentials:
            self.channel = grpc.secure_channel(address, credentials, options)
        else:
            self.channel = grpc.insecure_channel(address, options)

    def close(self):
        self.channel.close()

    def stream(self, name, requests, metadata=()):
        """Starts a call of any method, and returns its responses. Each request is a dictionary."""
        method = methods()[name]
        request, response = map(message_factory.GetMessageClass, (method.input_type, method.output_type))
        path = f"/{method.containing_service.full_name}/{name}"
        start = self.channel.stream_stream(path, request.SerializeToString, response.FromString)
        return start((request(**fields) for fields in requests), timeout=TIMEOUT_S, metadata=metadata)

    def call(self, method, /, metadata=(), **fields):
        (response,) = self.stream(method, [fields], metadata)
        return response

    def watch(self, metadata=(), **fields):
        responses = self.stream("Watch", [{"create_request": fields}], metadata)
        first = next(responses)
        assert first.created and not first.canceled, first
        return responses

    def grant(self):
        return self.call("LeaseGrant", ttl=600).id

    def open(self, path, body=None, headers=()):
        """Sends an HTTP request. Like `curl -d`, it declares the body as a form."""
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        request = urllib.request.Request(f"http://{self.address}{path}", data, dict(headers))
        try:
            return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_S)
        except urllib.error.HTTPError as error:
            return error

    def http(self, path, body=None, headers=(), status=200):
        with self.open(path, body, headers) as response:
            text = response.read()
        assert response.status == status, text[:300]
        return json.loads(text)
