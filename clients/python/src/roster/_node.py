"""Calls one node. Only this module and its channels speak gRPC."""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from google.protobuf.message import DecodeError, Message
from grpclib.client import Stream
from grpclib.const import Cardinality, Status
from grpclib.encoding.base import StatusDetailsCodecBase
from grpclib.encoding.proto import ProtoCodec
from grpclib.exceptions import GRPCError, StreamTerminatedError

from . import _api as pb
from ._channel import NodeChannel
from ._credentials import Token, Trust
from ._endpoints import Endpoint
from ._errors import Error, RejectedError, UnavailableError, UnreachableError
from ._known_cluster import KnownCluster
from ._named_channel import NamedChannel
from ._resolver import find_name
from ._tasks import ignore_result, spawn
from ._tcp_channel import TcpChannel

Request = TypeVar("Request", bound=Message)
Response = TypeVar("Response", bound=Message)

ETCD = "etcdserverpb"
OVERLOADED = "OVERLOADED"

_ETCD_PERMANENT = {
    Status.INVALID_ARGUMENT,
    Status.NOT_FOUND,
    Status.FAILED_PRECONDITION,
    Status.OUT_OF_RANGE,
    Status.RESOURCE_EXHAUSTED,
}
_ETCD_OVERLOADED = "etcdserver: too many requests"
_DENIED = {Status.UNIMPLEMENTED, Status.UNAUTHENTICATED, Status.PERMISSION_DENIED}
_TEMPORARY = {Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED, Status.RESOURCE_EXHAUSTED, Status.INTERNAL}
# The time for which a connection follows its host name after an error. It exceeds every backoff.
_CHECK_AFTER_ERROR_S = 3.0


@dataclass(frozen=True)
class Method(Generic[Request, Response]):
    name: str
    request: type[Request]
    response: type[Response]
    cardinality: Cardinality = Cardinality.UNARY_UNARY
    package: str = "roster.v1"
    is_write: bool = False


REGISTER = Method("Registry/Register", pb.RegisterRequest, pb.RegisterResponse, is_write=True)
UPDATE = Method("Registry/Update", pb.UpdateRequest, pb.UpdateResponse, is_write=True)
DEREGISTER = Method("Registry/Deregister", pb.DeregisterRequest, pb.DeregisterResponse, is_write=True)
GET = Method("Registry/Get", pb.GetRequest, pb.GetResponse)
LIST = Method("Registry/List", pb.ListRequest, pb.ListResponse)
WATCH_MANY = Method("Registry/WatchMany", pb.WatchManyRequest, pb.WatchResponse, Cardinality.STREAM_STREAM)
COUNT_WATCHERS = Method("Registry/CountWatchers", pb.CountWatchersRequest, pb.CountWatchersResponse)
RENEW = Method("Leases/Renew", pb.RenewRequest, pb.RenewResponse, is_write=True)
LIST_MEMBERS = Method("Cluster/ListMembers", pb.ListMembersRequest, pb.ListMembersResponse)


class _ReasonCodec(StatusDetailsCodecBase):
    """Extracts Roster's `ErrorInfo` from the details of an error."""

    def encode(self, status: Status, message: str | None, details: Any) -> bytes:
        raise NotImplementedError("only servers send details")

    def decode(self, status: Status, message: str | None, data: bytes) -> pb.ErrorInfo | None:
        with suppress(DecodeError):
            return _error_info(pb.Status.FromString(data))
        return None


def _error_info(status: pb.Status) -> pb.ErrorInfo | None:
    with suppress(DecodeError):
        for detail in status.details:
            if detail.type_url.endswith("/google.rpc.ErrorInfo"):
                info = pb.ErrorInfo.FromString(detail.value)
                return info if info.domain == "roster" else None
    return None


async def _send_all(stream: Stream[Request, Response], next_request: Callable[[], Awaitable[Request]]) -> None:
    while True:
        await stream.send_message(await next_request())


async def _end_requests(stream: Stream[Request, Response]) -> None:
    """Ends the requests of a stream whose responses have ended. Only then does grpclib report its status."""
    try:
        await stream.end()
    except Exception as error:
        raise StreamTerminatedError(str(error)) from None


class Node:
    """A node and the connection to it. Connects on demand, so only the caller's backoff delays a reconnection."""

    def __init__(
        self,
        endpoint: Endpoint,
        tls: Trust | None,
        token: Token,
        known_cluster: KnownCluster,
        cluster_id: str = "",
    ) -> None:
        self.endpoint = endpoint
        self.name = None if endpoint.scheme == "unix" else find_name(endpoint.host)
        self._known_cluster = known_cluster
        self._check_until = 0.0
        # Set for a learned member, whose address may later belong to an unrelated cluster.
        self.cluster_id = cluster_id
        self._tls = tls if endpoint.scheme == "https" else None
        self._token = token
        self._channel: NodeChannel | None = None
        self._calls: Counter[NodeChannel] = Counter()
        # Increases whenever the client gives up a connection.
        self.generation = 0

    def secret(self) -> str | None:
        """Returns the token that a new call would send."""
        return self._token.secret()

    async def call(
        self,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float,
        metadata: dict[str, str] | None = None,
    ) -> Response:
        responses: list[Response] = []
        await self.stream(method, request, responses.append, timeout_s, metadata)
        if not responses:
            raise UnavailableError(f"{self.endpoint} ended the call without a response")
        return responses[0]

    async def stream(
        self,
        method: Method[Request, Response],
        request: Request | Callable[[], Awaitable[Request]],
        receive: Callable[[Response], None],
        timeout_s: float | None = None,
        metadata: dict[str, str] | None = None,
    ) -> None:
        """Passes each response to `receive`. For a stream of requests, `request` is a function that waits for the next
        one. The timeout covers the whole call, and is sent to the node."""
        # grpclib reports a lost connection by cancelling the task and replacing the exception, which can swallow a real
        # cancellation. A separate task protects the caller from that.
        task = spawn(self._exchange(method, request, receive, timeout_s, dict(metadata or {})))
        ignore_result(task)
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
        task.result()

    def disconnect(self) -> None:
        """Makes later calls use a new connection. The old one is closed when its last call has ended."""
        channel, self._channel = self._channel, None
        self.generation += 1
        if channel is not None:
            self._close_if_unused(channel)

    def disconnect_if_silent(self) -> None:
        """A firewall may have dropped all connections, and finding that out on each would outlast a lease."""
        if self._channel is not None and self._channel.may_be_dead():
            self.disconnect()

    def give_up(self, generation: int, since: float) -> UnavailableError:
        """Handles the timeout of a wait in `generation`, and returns its error. `since` is from `time.monotonic`."""
        if generation == self.generation and self._channel is not None and self._channel.probe_if_silent(since):
            self._check_until = time.monotonic() + _CHECK_AFTER_ERROR_S
        return UnavailableError(f"no response from {self.endpoint} within {time.monotonic() - since:.1f} s")

    def receiving_at(self) -> float:
        """Returns the last time at which a part of an incomplete message arrived, or negative infinity."""
        return -math.inf if self._channel is None else self._channel.receiving_at()

    def error_of(self, status: pb.Status, sent_secret: str | None) -> Error:
        """Returns the error for a status within a stream, as if a call had ended with it."""
        code = next((it for it in Status if it.value == status.code), Status.UNKNOWN)
        return self._on_status(GRPCError(code, status.message, _error_info(status)), sent_secret, WATCH_MANY.package)

    async def _exchange(
        self,
        method: Method[Request, Response],
        request: Request | Callable[[], Awaitable[Request]],
        receive: Callable[[Response], None],
        timeout_s: float | None,
        metadata: dict[str, str],
    ) -> None:
        channel = self._channel = self._channel or self._new_channel()
        generation, started_at = self.generation, time.monotonic()
        secret = self._token.secret()
        if secret:
            metadata["authorization"] = f"Bearer {secret}"
        if cluster_id := self.cluster_id or self._known_cluster.expected_at(self.name):
            metadata["roster-cluster-id"] = cluster_id
        path = f"/{method.package}.{method.name}"
        stream = channel.request(
            path, method.cardinality, method.request, method.response, timeout=timeout_s, metadata=metadata
        )
        self._calls[channel] += 1
        sender = None
        try:
            async with stream:
                if callable(request):
                    await stream.send_request()
                    # If sending fails, receiving reports why.
                    sender = spawn(_send_all(stream, request))
                    ignore_result(sender)
                else:
                    await stream.send_message(request, end=True)
                async for response in stream:
                    self._report_cluster(response)
                    receive(response)
                if sender is not None:
                    sender.cancel()
                    await _end_requests(stream)
        except Error:
            raise
        except GRPCError as error:
            raise self._on_status(error, secret, method.package) from None
        except TimeoutError:
            raise self.give_up(generation, started_at) from None
        except OSError as error:
            raise UnreachableError(f"cannot connect to {self.endpoint}: {str(error) or 'connection closed'}") from None
        except Exception as error:
            # grpclib and h2 raise many types of exceptions if the connection breaks.
            hint = "" if self._tls else "; if the cluster uses TLS, set ROSTER_CA"
            raise UnreachableError(f"connection to {self.endpoint} lost: {error}{hint}") from error
        finally:
            if sender is not None:
                sender.cancel()
            self._calls[channel] -= 1
            self._close_if_unused(channel)

    def _report_cluster(self, response: Any) -> None:
        # The header of a remote datacenter's instances names that cluster.
        if response.header.cluster_id and not getattr(response, "datacenter", ""):
            cluster_id = response.header.cluster_id
            # etcd's headers have the id as a number.
            self._known_cluster.on_response(f"{cluster_id:016x}" if isinstance(cluster_id, int) else cluster_id)

    def _is_in_doubt(self) -> bool:
        return time.monotonic() < self._check_until or self._known_cluster.is_in_doubt

    def _new_channel(self) -> NodeChannel:
        codecs: dict[str, Any] = {"codec": ProtoCodec(), "status_details_codec": _ReasonCodec()}
        if self.endpoint.scheme == "unix":
            return NodeChannel(path=self.endpoint.host, **codecs)
        if self.name is not None:
            return NamedChannel(self.name, self.endpoint.port, self._is_in_doubt, trust=self._tls, **codecs)
        return TcpChannel(self.endpoint.host, self.endpoint.port, trust=self._tls, **codecs)

    def _close_if_unused(self, channel: NodeChannel) -> None:
        if channel is not self._channel and not self._calls[channel]:
            del self._calls[channel]
            channel.close()

    def _on_status(self, error: GRPCError, sent_secret: str | None, package: str) -> Error:
        self._check_until = time.monotonic() + _CHECK_AFTER_ERROR_S
        if error.details is not None and error.details.reason == "NOT_READY":
            self._known_cluster.on_refusal()
        return self._classify(error, sent_secret, package)

    def _classify(self, error: GRPCError, sent_secret: str | None, package: str) -> Error:
        info: pb.ErrorInfo | None = error.details
        if info is None:
            if package == ETCD and error.message == _ETCD_OVERLOADED:
                return UnavailableError(f"{OVERLOADED}: {error.message}", OVERLOADED)
            # etcd's errors have no reason, so the code takes its place.
            if package == ETCD and error.status in _ETCD_PERMANENT:
                return RejectedError(f"{error.status.name}: {error.message}", error.status.name)
            # A proxy can end a call with any code.
            kind = RejectedError if error.status in _DENIED else UnavailableError
            return kind(f"{self.endpoint} returned {error.status.name}: {error.message}")
        has_new_token = error.status in _DENIED and self._token.secret(reload=True) != sent_secret
        is_temporary = error.status in _TEMPORARY or info.reason == "FORMAT_NOT_ACTIVE" or has_new_token
        kind = UnavailableError if is_temporary else RejectedError
        classified = kind(f"{info.reason}: {error.message}", info.reason)
        classified._metadata = dict(info.metadata)
        return classified
