"""The calls for keys and locks."""

from grpclib.const import Cardinality

from .. import _api as pb
from .._node import ETCD, Method

RANGE = Method("KV/Range", pb.EtcdRangeRequest, pb.EtcdRangeResponse, package=ETCD)
TXN = Method("KV/Txn", pb.EtcdTxnRequest, pb.EtcdTxnResponse, package=ETCD, is_write=True)
# A node goes on serving a watch after the last request.
WATCH = Method("Watch/Watch", pb.EtcdWatchRequest, pb.EtcdWatchResponse, Cardinality.UNARY_STREAM, ETCD)
GRANT_LEASE = Method("Leases/GrantLease", pb.GrantLeaseRequest, pb.GrantLeaseResponse, is_write=True)
REVOKE_LEASE = Method("Leases/RevokeLease", pb.RevokeLeaseRequest, pb.RevokeLeaseResponse, is_write=True)
