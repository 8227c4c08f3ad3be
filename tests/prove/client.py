"""API client utilities: stubs with a default deadline, error parsing, and builders for records and selectors."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

import grpc
from google.protobuf import duration_pb2
from google.rpc import error_details_pb2, status_pb2
from grpc_status import rpc_status

from .checks import Failed, equal, require
from .stubs import pb

CALL_TIMEOUT_S = 10.0
# The documented maximum response size. Enforce it here, as a real client might.
RESPONSE_MAX_BYTES = 2 << 20
CHANNEL_OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", RESPONSE_MAX_BYTES),
    ("grpc.max_send_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 200),
]


def duration(seconds: float) -> duration_pb2.Duration:
    """Converts seconds to a `Duration`."""
    nanos = round(seconds * 1e9)
    return duration_pb2.Duration(seconds=nanos // 10**9, nanos=nanos % 10**9)


def seconds(duration: duration_pb2.Duration) -> float:
    """Converts a `Duration` to seconds."""
    return duration.seconds + duration.nanos / 1e9


@dataclass
class Refusal:
    """An API error with its parsed details."""

    code: str
    reason: str = ""
    domain: str = ""
    message: str = ""
    metadata: dict = field(default_factory=dict)
    violations: list = field(default_factory=list)
    retry_after: float | None = None
    quota: bool = False
    resource: str = ""

    @property
    def outcome(self) -> str:
        """Returns `not_applied`, `unknown`, or an empty string."""
        return self.metadata.get("outcome", "")

    @property
    def fields(self) -> list:
        """Returns the paths of the invalid fields."""
        return [path for path, _ in self.violations]

    def __str__(self):
        text = f"{self.code}/{self.reason or '-'}"
        if self.outcome:
            text += f" {self.outcome}"
        if self.fields:
            text += f" {self.fields}"
        return f"{text} ({self.message})"


def refusal_of_status(status: status_pb2.Status, code: str | None = None) -> Refusal:
    """Parses a `google.rpc.Status`."""
    if code is None:
        code = next((c.name for c in grpc.StatusCode if c.value[0] == status.code), str(status.code))
    refusal = Refusal(code, message=status.message)
    for detail in status.details:
        if detail.Is(error_details_pb2.ErrorInfo.DESCRIPTOR):
            info = error_details_pb2.ErrorInfo.FromString(detail.value)
            refusal.reason, refusal.domain, refusal.metadata = info.reason, info.domain, dict(info.metadata)
        elif detail.Is(error_details_pb2.RetryInfo.DESCRIPTOR):
            refusal.retry_after = seconds(error_details_pb2.RetryInfo.FromString(detail.value).retry_delay)
        elif detail.Is(error_details_pb2.BadRequest.DESCRIPTOR):
            bad_request = error_details_pb2.BadRequest.FromString(detail.value)
            refusal.violations = [(v.field, v.description) for v in bad_request.field_violations]
        elif detail.Is(error_details_pb2.QuotaFailure.DESCRIPTOR):
            refusal.quota = True
        elif detail.Is(error_details_pb2.ResourceInfo.DESCRIPTOR):
            info = error_details_pb2.ResourceInfo.FromString(detail.value)
            refusal.resource = info.resource_name or info.resource_type
    return refusal


def refusal_of(error: grpc.RpcError) -> Refusal:
    """Parses the error of a failed call."""
    try:
        status = rpc_status.from_call(error)
    except ValueError as mismatch:
        # If the status arrives before the whole request was sent, the library doesn't decode the message.
        status = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin")
        if status is None or "%20" not in (error.details() or ""):
            raise Failed(f"the status and its details disagree: {mismatch}") from None
        status = status_pb2.Status.FromString(status)
    if status is None:
        return Refusal(error.code().name, message=error.details() or "")
    return refusal_of_status(status, error.code().name)


def expect_error(call, code: str, *reasons: str, outcome: str | None = None, path: str | None = None) -> Refusal:
    """Asserts that the call fails with `code` and one of `reasons`, and returns the error. If `path` is given, the
    error must name that field."""
    try:
        response = call()
    except grpc.RpcError as error:
        refusal = refusal_of(error)
    else:
        raise Failed(f"returned {str(response)[:200]!r} instead of {code}/{'|'.join(reasons)}")
    is_expected = refusal.code == code and refusal.reason in reasons
    require(is_expected, f"{refusal} instead of {code}/{'|'.join(reasons)}")
    equal(refusal.domain, "roster", "ErrorInfo.domain")
    if outcome is not None:
        equal(refusal.outcome, outcome, f"outcome of {refusal}")
    if path is not None:
        require(path in refusal.fields, f"{refusal} does not name the field {path}")
    return refusal


class _Unary:
    """A unary call with a default deadline."""

    def __init__(self, method):
        self._method = method

    def __call__(self, request, timeout=CALL_TIMEOUT_S, **kwargs):
        return self._method(request, timeout=timeout, **kwargs)

    def future(self, request, timeout=CALL_TIMEOUT_S, **kwargs):
        """Makes the call without waiting for it."""
        return self._method.future(request, timeout=timeout, **kwargs)


class _Stub:
    """A generated stub whose unary calls have a default deadline. Streaming calls have none."""

    def __init__(self, stub):
        self._stub = stub

    def __getattr__(self, name):
        method = getattr(self._stub, name)
        return _Unary(method) if isinstance(method, grpc.UnaryUnaryMultiCallable) else method


class Node:
    """A client connected to one node."""

    def __init__(self, name: str, address: str):
        self.name = name
        self.address = address
        self.channel = grpc.insecure_channel(address, CHANNEL_OPTIONS)
        self.registry = _Stub(pb.RegistryStub(self.channel))
        self.leases = _Stub(pb.LeasesStub(self.channel))
        self.cluster = _Stub(pb.ClusterStub(self.channel))

    def status(self, timeout=2.0):
        """Returns the node's status, which needs no quorum."""
        return self.cluster.GetNodeStatus(pb.GetNodeStatusRequest(), timeout=timeout)

    def close(self) -> None:
        """Closes the connection and all its streams."""
        self.channel.close()


def key(service: str, id: str, namespace: str = ""):
    """Returns the key of an instance."""
    return pb.InstanceKey(namespace=namespace, service=service, id=id)


def record(service: str, id: str = "", namespace: str = "", **fields):
    """Returns an instance. It has a default address and port unless others are given."""
    fields.setdefault("address", "10.0.0.1")
    fields.setdefault("ports", [pb.Port(name="http", number=8080, protocol="http")])
    return pb.Instance(key=key(service, id, namespace), **fields)


def register(node: Node, instance, *, ttl=None, lease=None, permanent=False, expected=None, timeout=CALL_TIMEOUT_S):
    """Registers an instance. By default, it gets a dedicated lease with the default TTL."""
    request = pb.RegisterRequest(instance=instance)
    if permanent:
        request.permanent = True
    elif lease is not None:
        request.lease_id = lease
    elif ttl is not None:
        request.own_lease.ttl.CopyFrom(duration(ttl))
    if expected is not None:
        request.expected_mod_revision = expected
    return node.registry.Register(request, timeout=timeout)


def batch(node: Node, instances, *, lease=None, timeout=CALL_TIMEOUT_S):
    """Registers several instances with one call. Without a lease, they are permanent."""
    request = pb.BatchRegisterRequest(instances=instances)
    if lease is None:
        request.permanent = True
    else:
        request.lease_id = lease
    return node.registry.BatchRegister(request, timeout=timeout)


def grant(node: Node, ttl: float, lease_id: int = 0):
    """Grants a lease."""
    return node.leases.GrantLease(pb.GrantLeaseRequest(lease_id=lease_id, ttl=duration(ttl)))


def select(*services: str, namespace: str = "", **fields):
    """Returns a selector for these services."""
    return pb.Selector(namespace=namespace, services=pb.Services(names=services), **fields)


def select_all():
    """Returns a selector for all instances."""
    return pb.Selector(all_namespaces=True, all_services=True)


def stale(max_age: float | None = None):
    """Returns the options of a stale read."""
    options = pb.ReadOptions(consistency=pb.ReadOptions.STALE)
    if max_age is not None:
        options.max_age.CopyFrom(duration(max_age))
    return options


def key_of(instance_or_key) -> tuple:
    """Returns a key as a tuple that includes the default namespace."""
    k = getattr(instance_or_key, "key", instance_or_key)
    return (k.namespace or "default", k.service, k.id)


def pages(node: Node, selector, read=None, page_size: int = 5000, timeout=CALL_TIMEOUT_S, next_node=None):
    """Yields the pages of a list. `next_node` returns the node for each page after the first."""
    token = ""
    while True:
        request = pb.ListRequest(selector=selector, page_size=page_size, page_token=token)
        if read is not None:
            request.read.CopyFrom(read)
        response = node.registry.List(request, timeout=timeout)
        yield response
        token = response.next_page_token
        if not token:
            return
        node = next_node(node) if next_node else node


def list_all(node: Node, selector=None, read=None, page_size: int = 5000, timeout=CALL_TIMEOUT_S, next_node=None):
    """Fetches all pages and returns (revision, records). Fails if the pages differ in revision or overlap."""
    records, revision = {}, None
    for page in pages(node, select_all() if selector is None else selector, read, page_size, timeout, next_node):
        if revision is None:
            revision = page.header.revision
        equal(page.header.revision, revision, "revision of a later page")
        for instance in page.instances:
            require(key_of(instance) not in records, f"{key_of(instance)} is on two pages")
            records[key_of(instance)] = instance
    return revision, records


class WatchStream:
    """A watch that returns one message at a time, each with a deadline."""

    def __init__(self, node: Node, selector, timeout: float | None = None, **request):
        self.call = node.registry.Watch(pb.WatchRequest(selector=selector, **request), timeout=timeout)

    def next(self, within_s: float = CALL_TIMEOUT_S):
        """Returns the next message. Cancels the watch and fails if none arrives in time."""
        import threading

        timer = threading.Timer(within_s, self.call.cancel)
        timer.start()
        try:
            return next(self.call)
        except StopIteration:
            raise Failed("the watch ended without a status") from None
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.CANCELLED:
                raise Failed(f"no watch message within {within_s:g} s") from None
            raise
        finally:
            timer.cancel()

    def until(self, predicate, within_s: float = CALL_TIMEOUT_S):
        """Receives messages until one satisfies `predicate`, and returns it."""
        deadline = time.monotonic() + within_s
        while True:
            message = self.next(max(0.01, deadline - time.monotonic()))
            if predicate(message):
                return message

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.call.cancel()
