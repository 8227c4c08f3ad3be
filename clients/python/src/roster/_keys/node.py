"""Calls etcd's API on one node. Its paths, headers and errors differ from those of Roster's own API."""

from typing import Any

from grpclib.client import Channel
from grpclib.const import Cardinality, Status
from grpclib.exceptions import GRPCError

from .. import _api as pb
from .._errors import Error, RejectedError
from .._node import Method, Node

RANGE = Method("etcdserverpb.KV/Range", pb.EtcdRangeRequest, pb.EtcdRangeResponse)
TXN = Method("etcdserverpb.KV/Txn", pb.EtcdTxnRequest, pb.EtcdTxnResponse)
# A node goes on serving a watch after the last request.
WATCH = Method("etcdserverpb.Watch/Watch", pb.EtcdWatchRequest, pb.EtcdWatchResponse, Cardinality.UNARY_STREAM)
GRANT_LEASE = Method("Leases/GrantLease", pb.GrantLeaseRequest, pb.GrantLeaseResponse)
REVOKE_LEASE = Method("Leases/RevokeLease", pb.RevokeLeaseRequest, pb.RevokeLeaseResponse)

_PERMANENT = {
    Status.INVALID_ARGUMENT,
    Status.NOT_FOUND,
    Status.FAILED_PRECONDITION,
    Status.OUT_OF_RANGE,
    Status.RESOURCE_EXHAUSTED,
}
_OVERLOADED = "etcdserver: too many requests"


class KeyNode(Node):
    """A second connection to a node, which serves both APIs."""

    def __init__(self, node: Node) -> None:
        super().__init__(node.endpoint, node._tls, node._token, node._known_cluster, node.cluster_id)

    def _new_channel(self) -> Channel:
        channel = super()._new_channel()
        request = channel.request

        # `Node` puts each method into Roster's package.
        def request_in_package(name: str, *args: Any, **kwargs: Any) -> Any:
            return request(name.replace("/roster.v1.etcdserverpb.", "/etcdserverpb."), *args, **kwargs)

        channel.request = request_in_package  # type: ignore[method-assign]
        return channel

    def _report_cluster(self, response: Any) -> None:
        if isinstance(response.header, pb.Header):
            super()._report_cluster(response)
        elif response.header.cluster_id:
            self._known_cluster.on_response(f"{response.header.cluster_id:016x}")

    def _classify(self, error: GRPCError, sent_secret: str | None) -> Error:
        # etcd's errors have no reason, so the code takes its place.
        if error.details is None and error.status in _PERMANENT and error.message != _OVERLOADED:
            return RejectedError(f"{error.status.name}: {error.message}", error.status.name)
        return super()._classify(error, sent_secret)
