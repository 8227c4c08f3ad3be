"""Reads and writes keys."""

import asyncio
import weakref
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Any, Self

from .. import _api as pb
from .. import _options, _uwsgi
from .._clock import now
from .._config import Config
from .._errors import Error, RejectedError, UnavailableError
from . import requests
from .background import Background
from .client import KeyClient, described_as, use_client
from .entry import Entry, Leader, decode_key, encode_key, encode_value, to_entry
from .errors import ConflictError, LockLostError
from .lock import BaseLock
from .methods import RANGE, TXN
from .options import KeyOptions, key_config

_PAGE_SIZE = 1000
# The cluster remembers a request id for 60 s.
_WRITE_TIMEOUT_MAX_S = 50.0
_REVISION_MAX = 2**63 - 1


class Keys:
    """The stored keys. It connects on demand, and stays connected until it is closed or collected."""

    def __init__(self, options: KeyOptions) -> None:
        self._config = key_config(options)
        self._is_closed = False
        self._connection = Background()
        weakref.finalize(self, self._connection.cancel).atexit = False

    async def get(self, key: str) -> Entry | None:
        """Reads a key. Returns `None` if it doesn't exist."""
        stored = await self._first(f"read {key}", pb.EtcdRangeRequest(key=encode_key(key)))
        return None if stored is None else to_entry(stored)

    async def list(self, prefix: str) -> list[Entry]:
        """Reads all keys that start with `prefix`, in order and at one revision."""
        encoded = b"" if prefix == "" else encode_key(prefix, "prefix")
        with self._client(f"list {prefix!r}") as client:
            return await _read_pages(client, encoded, now() + self._config.timeout_s)

    async def leader(self, name: str) -> Leader | None:
        """Returns the holder of a lock or the leader of an election, or `None` if there is no candidate."""
        request = requests.queue(encode_key(name, "name"), pb.EtcdRangeRequest.ASCEND, limit=1)
        stored = await self._first(f"read the leader of {name}", request)
        if stored is None:
            return None
        return Leader(decode_key(stored.key), stored.value, stored.mod_revision, stored.create_revision)

    async def put(
        self, key: str, value: str | bytes, *, revision: int | None = None, fence: BaseLock | None = None
    ) -> int:
        """Writes a key at most once, and returns its new revision.

        Raises `ConflictError` unless the key has `revision`, where 0 means that it must not exist. Raises
        `LockLostError` unless the cluster finds that `fence` is still held.
        """
        # Without its lease, a lock's key would block the lock forever after a crash.
        is_lock_key = isinstance(fence, BaseLock) and fence.key == key
        put = pb.EtcdPutRequest(key=encode_key(key), value=encode_value(value), ignore_lease=is_lock_key)
        response = await self._write(f"write {key}", put.key, pb.EtcdRequestOp(request_put=put), revision, fence)
        return response.header.revision

    async def delete(self, key: str, *, revision: int | None = None, fence: BaseLock | None = None) -> bool:
        """Deletes a key at most once, under the same conditions as `put`. Returns True if it existed."""
        encoded = encode_key(key)
        response = await self._write(f"delete {key}", encoded, requests.delete(encoded), revision, fence)
        return response.responses[0].response_delete_range.deleted > 0

    async def close(self) -> None:
        """Disconnects from the cluster."""
        self._is_closed = True
        await self._connection.stop()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @contextmanager
    def _client(self, action: str) -> Iterator[KeyClient]:
        if self._is_closed:
            raise Error(f"cannot {action}: the connection is closed")
        with described_as(action), use_client(self._config) as client:
            if self._connection.loop is None and not _uwsgi.forks_unsafely():
                self._connection.start(_stay_connected(self._config))
            yield client

    async def _first(self, action: str, request: pb.EtcdRangeRequest) -> pb.EtcdKeyValue | None:
        with self._client(action) as client:
            response = await client.call(RANGE, request, now() + self._config.timeout_s)
        return response.kvs[0] if response.kvs else None

    async def _write(
        self, action: str, key: bytes, operation: pb.EtcdRequestOp, revision: int | None, fence: BaseLock | None
    ) -> pb.EtcdTxnResponse:
        with self._client(action) as client:
            request = _transaction(key, operation, revision, fence)
            try:
                response = await client.call(TXN, request, now() + min(self._config.timeout_s, _WRITE_TIMEOUT_MAX_S))
            except UnavailableError as error:
                raise UnavailableError(f"{error}; the write may have been applied", error.reason) from None
            if response.succeeded:
                return response
            tokens = [stored.create_revision for read in response.responses for stored in read.response_range.kvs]
            if fence is not None and fence.token not in tokens:
                raise LockLostError(f"the lock {fence.name} was lost")
            detail = f"its revision isn't {revision}" if revision else "it exists"
            raise ConflictError(f"the key has changed: {detail}; read it again before retrying", "REVISION_MISMATCH")


def _transaction(
    key: bytes, operation: pb.EtcdRequestOp, revision: int | None, fence: BaseLock | None
) -> pb.EtcdTxnRequest:
    request = pb.EtcdTxnRequest(success=[operation], request_id=requests.request_id())
    if revision is not None:
        request.compare.append(requests.changed_at(key, _options.integer("revision", revision, 0, _REVISION_MAX)))
    if fence is not None:
        if not isinstance(fence, BaseLock):
            raise TypeError(f"invalid fence {fence!r}: expected a lock")
        is_held = fence._condition()
        request.compare.append(is_held)
        if revision is not None:
            # This read shows which of the two comparisons has failed.
            request.failure.add(request_range=requests.without_value(is_held.key))
    return request


async def _read_pages(client: KeyClient, prefix: bytes, deadline: float) -> list[Entry]:
    request = requests.with_prefix(prefix, _PAGE_SIZE)
    entries: list[Entry] = []
    while True:
        try:
            page = await client.call(RANGE, request, deadline)
        except RejectedError as error:
            if error.reason != "OUT_OF_RANGE" or not request.revision:
                raise
            # The revision of the first page has been compacted.
            request = requests.with_prefix(prefix, _PAGE_SIZE)
            entries.clear()
            continue
        entries += map(to_entry, page.kvs)
        if not page.more:
            return entries
        request.revision = request.revision or page.header.revision
        request.key = page.kvs[-1].key + b"\0"


async def _stay_connected(config: Config) -> None:
    """Keeps the connections, and the choice of a healthy node, between calls."""
    with use_client(config):
        await asyncio.Event().wait()
