"""API client utilities: stubs with a default deadline, error parsing, and builders for records and selectors."""

from __future__ import annotations

import copy
import time
from dataclasses import dataclass, field
from functools import partial

import grpc
from google.protobuf import duration_pb2
from google.rpc import error_details_pb2, status_pb2
from grpc_status import rpc_status

from .checks import CheckFailed, assert_equal, require
from .stubs import pb

CALL_TIMEOUT_S = 10.0
# The documented maximum response size. The channel enforces it, so an oversized response fails the check.
RESPONSE_MAX_BYTES = 2 << 20
CHANNEL_OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", RESPONSE_MAX_BYTES),
    ("grpc.max_send_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    # grpcio uses this as its connect timeout, which must suffice on a busy machine.
    ("grpc.min_reconnect_backoff_ms", 5000),
    ("grpc.max_reconnect_backoff_ms", 200),
]


def to_duration(seconds: float) -> duration_pb2.Duration:
    """Converts seconds to a `Duration`."""
    nanos = round(seconds * 1e9)
    return duration_pb2.Duration(seconds=nanos // 10**9, nanos=nanos % 10**9)


def to_seconds(duration: duration_pb2.Duration) -> float:
    """Converts a `Duration` to seconds."""
    return duration.seconds + duration.nanos / 1e9


@dataclass
class ApiError:
    """An API error with its parsed details."""

    code: str
    reason: str = ""
    domain: str = ""
    message: str = ""
    metadata: dict = field(default_factory=dict)
    violations: list = field(default_factory=list)
    retry_after: float | None = None
    has_quota_failure: bool = False
    resource: str = ""

    @property
    def outcome(self) -> str:
        """Returns the outcome of a failed write (`not_applied` or `unknown`), or "" if the error doesn't report one."""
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


def parse_status(status: status_pb2.Status, code: str | None = None) -> ApiError:
    """Parses a `google.rpc.Status`."""
    if code is None:
        code = next((c.name for c in grpc.StatusCode if c.value[0] == status.code), str(status.code))
    api_error = ApiError(code, message=status.message)
    for detail in status.details:
        if detail.Is(error_details_pb2.ErrorInfo.DESCRIPTOR):
            info = error_details_pb2.ErrorInfo.FromString(detail.value)
            api_error.reason, api_error.domain, api_error.metadata = info.reason, info.domain, dict(info.metadata)
        elif detail.Is(error_details_pb2.RetryInfo.DESCRIPTOR):
            api_error.retry_after = to_seconds(error_details_pb2.RetryInfo.FromString(detail.value).retry_delay)
        elif detail.Is(error_details_pb2.BadRequest.DESCRIPTOR):
            bad_request = error_details_pb2.BadRequest.FromString(detail.value)
            api_error.violations = [(v.field, v.description) for v in bad_request.field_violations]
        elif detail.Is(error_details_pb2.QuotaFailure.DESCRIPTOR):
            api_error.has_quota_failure = True
        elif detail.Is(error_details_pb2.ResourceInfo.DESCRIPTOR):
            info = error_details_pb2.ResourceInfo.FromString(detail.value)
            api_error.resource = info.resource_name or info.resource_type
    return api_error


def parse_error(error: grpc.RpcError) -> ApiError:
    """Parses the error of a failed call."""
    try:
        status = rpc_status.from_call(error)
    except ValueError as mismatch:
        # If the server fails a call before the request is fully sent, grpcio leaves the status message percent-encoded.
        # `from_call` then reports a mismatch with the details, so parse the details directly.
        status = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin")
        if status is None or "%20" not in (error.details() or ""):
            raise CheckFailed(f"gRPC status doesn't match its details: {mismatch}") from None
        status = status_pb2.Status.FromString(status)
    if status is None:
        return ApiError(error.code().name, message=error.details() or "")
    return parse_status(status, error.code().name)


def expect_error(call, code: str, *reasons: str, outcome: str | None = None, path: str | None = None) -> ApiError:
    """Asserts that the call fails with `code` and one of `reasons`, and returns the error. If `path` is given, the
    error must name that field."""
    try:
        response = call()
    except grpc.RpcError as error:
        api_error = parse_error(error)
    else:
        raise CheckFailed(f"call succeeded with {str(response)[:200]!r}, want {code}/{'|'.join(reasons)}")
    is_expected = api_error.code == code and api_error.reason in reasons
    require(is_expected, f"got {api_error}, want {code}/{'|'.join(reasons)}")
    assert_equal(api_error.domain, "roster", "ErrorInfo.domain")
    if outcome is not None:
        assert_equal(api_error.outcome, outcome, f"outcome of {api_error}")
    if path is not None:
        require(path in api_error.fields, f"{api_error} does not name the field {path}")
    return api_error


class _UnaryWithDeadline:
    """A unary call with a default deadline."""

    def __init__(self, method, metadata: tuple):
        self._method, self._metadata = method, metadata

    def __call__(self, request, timeout=CALL_TIMEOUT_S, metadata: tuple = (), **kwargs):
        return self._method(request, timeout=timeout, metadata=(*self._metadata, *metadata), **kwargs)

    def future(self, request, timeout=CALL_TIMEOUT_S, **kwargs):
        """Starts the call asynchronously and returns a future."""
        return self._method.future(request, timeout=timeout, metadata=self._metadata, **kwargs)


class _StubWithDeadline:
    """A generated stub that adds metadata to each call. Unary calls have a default deadline, and streams have none."""

    def __init__(self, stub, metadata: tuple):
        self._stub, self._metadata = stub, metadata

    def __getattr__(self, name):
        method = getattr(self._stub, name)
        if isinstance(method, grpc.UnaryUnaryMultiCallable):
            return _UnaryWithDeadline(method, self._metadata)
        return partial(method, metadata=self._metadata)


class NodeClient:
    """A client connected to one node. It uses TLS if `ca` holds the certificates of the CAs to trust."""

    def __init__(self, name: str, address: str, ca: bytes | None = None, token: str | None = None):
        self.name = name
        self.address = address
        self.ca = ca
        if ca is None:
            self.channel = grpc.insecure_channel(address, CHANNEL_OPTIONS)
        else:
            self.channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(ca), CHANNEL_OPTIONS)
        self._create_stubs(token)

    def _create_stubs(self, token: str | None) -> None:
        self.token = token
        metadata = (("authorization", f"Bearer {token}"),) if token else ()
        self.registry = _StubWithDeadline(pb.RegistryStub(self.channel), metadata)
        self.leases = _StubWithDeadline(pb.LeasesStub(self.channel), metadata)
        self.cluster = _StubWithDeadline(pb.ClusterStub(self.channel), metadata)
        self.auth = _StubWithDeadline(pb.AuthStub(self.channel), metadata)
        self.datacenters = _StubWithDeadline(pb.DatacentersStub(self.channel), metadata)
        self.history = _StubWithDeadline(pb.HistoryStub(self.channel), metadata)

    def with_token(self, token: str | None) -> "NodeClient":
        """Returns a client that uses the same connection, but another token."""
        if token == self.token:
            return self
        other = copy.copy(self)
        other._create_stubs(token)
        return other

    def status(self, timeout=2.0):
        """Returns the node's status. Works without a quorum."""
        return self.cluster.GetNodeStatus(pb.GetNodeStatusRequest(), timeout=timeout)

    def close(self) -> None:
        """Closes the connection and all its streams."""
        self.channel.close()


def instance_key(service: str, id: str, namespace: str = ""):
    """Returns the key of an instance."""
    return pb.InstanceKey(namespace=namespace, service=service, id=id)


def new_instance(service: str, id: str = "", namespace: str = "", **fields):
    """Builds an `Instance` message, with a default address and port unless `fields` overrides them."""
    fields.setdefault("address", "10.0.0.1")
    fields.setdefault("ports", [pb.Port(name="http", number=8080, protocol="http")])
    return pb.Instance(key=instance_key(service, id, namespace), **fields)


def register(
    node: NodeClient, instance, *, ttl=None, lease=None, permanent=False, expected_revision=None, timeout=CALL_TIMEOUT_S
):
    """Registers an instance. By default, it gets a dedicated lease with the default TTL."""
    request = pb.RegisterRequest(instance=instance)
    if permanent:
        request.permanent = True
    elif lease is not None:
        request.lease_id = lease
    elif ttl is not None:
        request.own_lease.ttl.CopyFrom(to_duration(ttl))
    if expected_revision is not None:
        request.expected_mod_revision = expected_revision
    return node.registry.Register(request, timeout=timeout)


def batch_register(node: NodeClient, instances, *, lease=None, timeout=CALL_TIMEOUT_S):
    """Registers several instances with one call. Without a lease, they are permanent."""
    request = pb.BatchRegisterRequest(instances=instances)
    if lease is None:
        request.permanent = True
    else:
        request.lease_id = lease
    return node.registry.BatchRegister(request, timeout=timeout)


def grant_lease(node: NodeClient, ttl: float, lease_id: int = 0):
    """Grants a lease."""
    return node.leases.GrantLease(pb.GrantLeaseRequest(lease_id=lease_id, ttl=to_duration(ttl)))


def renew_and_wait(node: NodeClient, lease_ids: list[int], seq: int = 0):
    """Renews leases, and waits for the commit. If one of them is missing, a node would otherwise only wait 250 ms."""
    request = pb.RenewRequest(seq=seq, lease_ids=lease_ids)
    return node.leases.Renew(request, metadata=(("roster-wait-for-commit", "true"),))


def select_services(*services: str, namespace: str = "", **fields):
    """Returns a selector for the given services."""
    return pb.Selector(namespace=namespace, services=pb.Services(names=services), **fields)


def select_all():
    """Returns a selector for all instances."""
    return pb.Selector(all_namespaces=True, all_services=True)


def stale_read(max_age: float | None = None):
    """Returns `ReadOptions` for a stale read."""
    options = pb.ReadOptions(consistency=pb.ReadOptions.STALE)
    if max_age is not None:
        options.max_age.CopyFrom(to_duration(max_age))
    return options


def key_tuple(instance_or_key) -> tuple:
    """Returns a key as a (namespace, service, id) tuple. An empty namespace becomes `default`."""
    k = getattr(instance_or_key, "key", instance_or_key)
    return (k.namespace or "default", k.service, k.id)


def list_pages(node: NodeClient, selector, read=None, page_size: int = 5000, timeout=CALL_TIMEOUT_S, next_node=None):
    """Yields each page of a List call. If `next_node` is given, it picks the node that serves the next page."""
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


def list_all(node: NodeClient, selector=None, read=None, page_size: int = 5000, timeout=CALL_TIMEOUT_S, next_node=None):
    """Fetches all pages and returns (revision, records). Fails if the pages differ in revision or overlap."""
    records, revision = {}, None
    for page in list_pages(node, select_all() if selector is None else selector, read, page_size, timeout, next_node):
        if revision is None:
            revision = page.header.revision
        assert_equal(page.header.revision, revision, "revision of a later page")
        for instance in page.instances:
            require(key_tuple(instance) not in records, f"{key_tuple(instance)} appears on two pages")
            records[key_tuple(instance)] = instance
    return revision, records


class WatchStream:
    """Wraps a Watch call so that messages can be read one at a time, with a timeout."""

    def __init__(self, node: NodeClient, selector, timeout: float | None = None, **request):
        self.call = node.registry.Watch(pb.WatchRequest(selector=selector, **request), timeout=timeout)

    def next(self, timeout_s: float = CALL_TIMEOUT_S):
        """Returns the next message. Cancels the watch and fails if none arrives in time."""
        import threading

        timer = threading.Timer(timeout_s, self.call.cancel)
        timer.start()
        try:
            return next(self.call)
        except StopIteration:
            raise CheckFailed("the watch ended without a status") from None
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.CANCELLED:
                raise CheckFailed(f"no watch message within {timeout_s:g} s") from None
            raise
        finally:
            timer.cancel()

    def until(self, predicate, timeout_s: float = CALL_TIMEOUT_S):
        """Receives messages until one satisfies `predicate`, and returns it."""
        deadline = time.monotonic() + timeout_s
        while True:
            message = self.next(max(0.01, deadline - time.monotonic()))
            if predicate(message):
                return message

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.call.cancel()
