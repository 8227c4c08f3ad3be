"""Reads the first value of a watched key: the latest one, or else a node's stale one, or else the cached one.

All later values come from linearizable reads, so an outdated first value can neither hide nor undo a change.
"""

import asyncio
from dataclasses import dataclass
from functools import partial

from .. import _api as pb
from .._cache_file import START_TIMEOUT_S
from .._clock import now
from .._errors import Error, UnavailableError
from .._node import LIST_MEMBERS, Node
from .._nodes import Nodes
from .._stale import Stale, current_at, read_stale
from .._tasks import ignore_result, log, spawn, wait_for
from .cache import ValueCache
from .client import KeyClient
from .entry import decode_key
from .methods import RANGE


@dataclass(frozen=True)
class _StaleValue(Stale):
    read: pb.EtcdRangeResponse


async def read_first(
    nodes: Nodes, key: bytes, timeout_s: float, cache: ValueCache | None
) -> tuple[pb.EtcdRangeResponse, float | None]:
    """Returns a read of the key, and the time at which it was current if that is known."""
    cached = None if cache is None else cache.read()
    if cached is not None:
        timeout_s = min(timeout_s, START_TIMEOUT_S)
    settled = asyncio.Event()
    errors: list[Error] = []

    def on_error(error: Error) -> None:
        errors.append(error)
        if cached is not None and len(errors) >= len(nodes):
            settled.set()

    sent_at = now()
    latest = spawn(KeyClient(nodes, on_error).call(RANGE, pb.EtcdRangeRequest(key=key), sent_at + timeout_s))
    ignore_result(latest)
    latest.add_done_callback(lambda _: settled.set())
    try:
        await wait_for(settled, timeout_s / 2)
        stale = None if latest.done() else await _race(latest, nodes, key, sent_at, timeout_s, cached is not None)
        if stale is None:
            await settled.wait()
        cause: Error = errors[-1] if errors else nodes.no_response()
        if latest.done():
            read = latest.result()
            if cache is not None:
                # Even a short-lived program leaves a cache file.
                await asyncio.wait([cache.write(read)], timeout=sent_at + timeout_s - now())
            return read, sent_at
    except UnavailableError as error:
        if stale is None and cached is None:
            raise
        cause = error
    finally:
        latest.cancel()
    if stale is not None and (cache is None or cached is None or _is_newer(stale, cached, cache)):
        log.warning("using a stale value of %s: %s", decode_key(key), cause)
        return stale.read, stale.current_at
    assert cached is not None
    log.warning("using the cached value of %s: %s", decode_key(key), cause)
    return cached, None


async def _race(
    latest: asyncio.Task[pb.EtcdRangeResponse],
    nodes: Nodes,
    key: bytes,
    sent_at: float,
    timeout_s: float,
    has_cache: bool,
) -> _StaleValue | None:
    """Returns a stale value if one arrives before the linearizable read has ended."""
    reading = spawn(read_stale(nodes, partial(_read_value, key, timeout_s), sent_at, timeout_s, has_cache))
    try:
        await asyncio.wait([latest, reading], return_when=asyncio.FIRST_COMPLETED)
        return reading.result() if reading.done() else None
    finally:
        reading.cancel()


async def _read_value(key: bytes, timeout_s: float, node: Node) -> _StaleValue:
    # etcd's header has no age. The age of an earlier state of the node also bounds that of the value.
    sent_at = now()
    earlier = (await node.call(LIST_MEMBERS, pb.ListMembersRequest(local=True), timeout_s)).header
    read = await node.call(RANGE, pb.EtcdRangeRequest(key=key, serializable=True), timeout_s)
    # Behind a proxy, the two calls may reach different nodes.
    is_later = f"{read.header.cluster_id:016x}" == earlier.cluster_id and read.header.revision >= earlier.revision
    return _StaleValue(current_at(sent_at, earlier) if is_later else None, read.header.revision, not read.kvs, read)


def _is_newer(stale: _StaleValue, cached: pb.EtcdRangeResponse, cache: ValueCache) -> bool:
    if stale.read.header.cluster_id == cached.header.cluster_id:
        return stale.revision >= cached.header.revision
    return stale.current_at is not None and not cache.is_younger_than(now() - stale.current_at)
