"""Waits for a key to change.

Values only come from linearizable reads, and a watch merely says when to read again. So a compaction, a restore and a
broken stream need no handling of their own. While a watch is quiet, regular reads find a node that hangs or is cut off.
"""

import asyncio
from collections.abc import Callable

from .. import _api as pb
from .._clock import jitter, now
from .._errors import Error
from .._node import Node
from .._tasks import log, spawn, stop, wait_for
from .client import KeyClient
from .methods import RANGE, WATCH
from .requests import without_value

_PROBE_INTERVAL_S = 2.0
# Prevents a busy loop if a node serves reads but ends each watch.
_REOPEN_DELAY_S = 0.5


async def wait_for_change(
    client: KeyClient, key: bytes, read: pb.EtcdRangeResponse, confirm: Callable[[float], None] = lambda _: None
) -> None:
    """Returns when the key may have changed since `read`. Calls `confirm` with times at which it hadn't."""
    node = client.nodes.current
    woken = asyncio.Event()
    watch = spawn(_watch(node, key, read.header.revision + 1, woken))
    try:
        while node is client.nodes.current and not await wait_for(woken, _PROBE_INTERVAL_S):
            sent_at = now()
            if _version(await _probe(client, key)) != _version(read):
                return
            confirm(sent_at)
    finally:
        await stop(watch)


async def wait_for_deletion(client: KeyClient, key: bytes, create_revision: int) -> None:
    """Waits until the key that was created at `create_revision` no longer exists."""
    while (read := await _probe(client, key)).kvs and read.kvs[0].create_revision == create_revision:
        await wait_for_change(client, key, read)


async def _probe(client: KeyClient, key: bytes) -> pb.EtcdRangeResponse:
    return await client.call(RANGE, without_value(key), has_succeeded=True)


def _version(read: pb.EtcdRangeResponse) -> tuple[int, int]:
    return read.header.cluster_id, read.kvs[0].mod_revision if read.kvs else 0


async def _watch(node: Node, key: bytes, start_revision: int, woken: asyncio.Event) -> None:
    def receive(response: pb.EtcdWatchResponse) -> None:
        if response.events or response.compact_revision:
            woken.set()
        elif response.canceled:
            raise Error(f"{node.endpoint} canceled the watch: {response.cancel_reason}")

    request = pb.EtcdWatchRequest(create_request=pb.EtcdWatchCreateRequest(key=key, start_revision=start_revision))
    try:
        await node.stream(WATCH, request, receive)
    except Error as error:
        log.debug("cannot watch a key: %s", error)
    await asyncio.sleep(_REOPEN_DELAY_S * jitter.uniform(0.5, 1.0))
    woken.set()
