"""Writes keys through etcd's API, for the suites that read them over HTTP.

python-etcd3 would force the slow implementation of protobuf on these suites, so the stubs come from `proto/etcd`.
"""

from __future__ import annotations

import functools
import sys

import grpc
from prove.client import CHANNEL_OPTIONS
from prove.cluster import Server
from prove.runner import REPO_ROOT

TIMEOUT_S = 30
OPERATIONS_PER_TXN = 128
# etcd's lease ids are Roster's with this bit inverted.
LEASE_BIT = 1 << 62


@functools.cache
def _stubs():
    sys.path.append(str(REPO_ROOT / "proto"))
    return grpc.protos_and_services("etcd/rpc.proto")


def _encode(text: str | bytes) -> bytes:
    return text.encode() if isinstance(text, str) else text


class Keys:
    """A client of one node. Its lease ids are Roster's, as in the HTTP API."""

    def __init__(self, server: Server):
        self._messages, services = _stubs()
        channel = grpc.insecure_channel(server.client_address, CHANNEL_OPTIONS)
        self._kv, self._leases = services.KVStub(channel), services.LeaseStub(channel)

    def put(self, key: str | bytes, value: str | bytes = "", lease: int = 0) -> int:
        """Puts a key, and returns the revision."""
        request = self._messages.PutRequest(key=_encode(key), value=_encode(value), lease=lease and lease ^ LEASE_BIT)
        return self._kv.Put(request, TIMEOUT_S).header.revision

    def put_all(self, keys: list[str], value: str = "") -> None:
        """Puts any number of keys with the same value."""
        for start in range(0, len(keys), OPERATIONS_PER_TXN):
            batch = keys[start : start + OPERATIONS_PER_TXN]
            puts = [{"request_put": {"key": key.encode(), "value": value.encode()}} for key in batch]
            self._kv.Txn(self._messages.TxnRequest(success=puts), TIMEOUT_S)

    def delete(self, key: str | bytes) -> int:
        """Deletes a key, and returns the revision."""
        return self._kv.DeleteRange(self._messages.DeleteRangeRequest(key=_encode(key)), TIMEOUT_S).header.revision

    def compact(self, revision: int) -> None:
        """Makes the node discard its history before a revision."""
        self._kv.Compact(self._messages.CompactionRequest(revision=revision), TIMEOUT_S)

    def grant(self, ttl_s: int = 1800) -> int:
        """Grants a lease, and returns its id."""
        return self._leases.LeaseGrant(self._messages.LeaseGrantRequest(ttl=ttl_s), TIMEOUT_S).id ^ LEASE_BIT

    def contend(self, name: str, value: str = "", lease: int = 0) -> tuple[int, int]:
        """Queues for a lock like `etcdctl lock`, by default under a new lease. Returns (lease id, fencing token)."""
        lease = lease or self.grant()
        return lease, self.put(f"{name}/{lease ^ LEASE_BIT:x}", value, lease)
