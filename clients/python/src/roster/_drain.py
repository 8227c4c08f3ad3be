"""Waits until the watchers of an instance have learned that it is draining."""

import asyncio
from collections.abc import Awaitable

from . import _api as pb
from ._errors import Error
from ._node import COUNT_WATCHERS
from ._nodes import Nodes
from ._tasks import log

TIMEOUT_S = 5.0
# The watchers on a hung or cut-off node leave it within this time, and get the change from another node.
_FAILOVER_S = 3.0
# A watcher counts as informed once its node has queued the change.
_TRANSIT_S = 0.2
_POLL_INTERVAL_S = 0.05


async def wait_for_watchers(nodes: Nodes, key: pb.InstanceKey, change: Awaitable[int]) -> bool:
    """Waits for the change, which returns its revision, and then for the watchers. Returns False after a timeout."""
    loop = asyncio.get_running_loop()
    failed_over_at = loop.time() + _FAILOVER_S
    try:
        async with asyncio.timeout(TIMEOUT_S):
            request = pb.CountWatchersRequest(key=key, revision=await change)
            if not request.revision:
                # The record belongs to a successor.
                return False
            while True:
                counts = (await nodes.call(COUNT_WATCHERS, request)).nodes
                lacks_node = any(count.error for count in counts)
                is_seen = all(count.seen >= count.watchers for count in counts)
                if is_seen and (not lacks_node or loop.time() >= failed_over_at):
                    break
                await asyncio.sleep(_POLL_INTERVAL_S)
            if lacks_node or any(count.watchers for count in counts):
                await asyncio.sleep(_TRANSIT_S)
    except (TimeoutError, Error) as error:
        log.warning("cannot confirm that all watchers have seen the drain: %s", str(error) or "timed out")
        return False
    return True
