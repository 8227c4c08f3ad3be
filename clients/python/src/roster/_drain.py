"""Waits until the watchers of an instance have learned that it is draining."""

import asyncio
from collections.abc import Awaitable, Callable

from . import _api as pb
from ._errors import Error
from ._node import COUNT_WATCHERS
from ._session import Session
from ._shutdown import STEP_TIMEOUT_S
from ._tasks import log

# The watchers on a hung or cut-off node leave it within this time, and get the change from another node.
_FAILOVER_S = 3.0
# A watcher counts as informed once its node has queued the change.
_TRANSIT_S = 0.2
_POLL_INTERVAL_S = 0.05


class Drain:
    """One wait, for a change and then for its watchers. `write_error` returns why the change is still pending."""

    def __init__(self, session: Session, key: pb.InstanceKey, write_error: Callable[[], Error]) -> None:
        self._session = session
        self._key = key
        self._write_error = write_error
        self._started_at = asyncio.get_running_loop().time()
        # What the drain is waiting for, once the change has been written.
        self._obstacle: str | None = None
        self._is_cluster_healthy = False

    async def wait(self, change: Awaitable[int], write_timeout_s: float) -> bool:
        """`change` returns its revision. Returns False after a timeout."""
        shutdown = self._session.shutdown
        try:
            async with asyncio.timeout(shutdown.step_timeout_s(write_timeout_s)) as timeout:
                revision = await change
                if not revision:
                    # The record belongs to a successor.
                    return False
                shutdown.on_success()
                timeout.reschedule(self._started_at + STEP_TIMEOUT_S)
                await self._wait_for_watchers(revision)
                return True
        except TimeoutError:
            if not self._is_cluster_healthy:
                shutdown.on_timeout()
            cause = f"timed out: {self._obstacle or self._write_error()}"
        except Error as error:
            cause = str(error)
        log.warning("cannot confirm that all watchers have seen the drain: %s", cause)
        return False

    async def _wait_for_watchers(self, revision: int) -> None:
        nodes = self._session.nodes
        request = pb.CountWatchersRequest(key=self._key, revision=revision)
        self._on_error(nodes.no_response())
        while True:
            counts = (await nodes.call(COUNT_WATCHERS, request, self._on_error)).nodes
            missing = [count.node for count in counts if count.error]
            behind = [count.node for count in counts if count.seen < count.watchers]
            self._is_cluster_healthy = not missing
            self._obstacle = f"waiting for the watchers on {', '.join(behind or missing) or 'the network'}"
            if not behind and (not missing or asyncio.get_running_loop().time() >= self._started_at + _FAILOVER_S):
                break
            await asyncio.sleep(_POLL_INTERVAL_S)
        if missing or any(count.watchers for count in counts):
            await asyncio.sleep(_TRANSIT_S)

    def _on_error(self, error: Error) -> None:
        self._obstacle = str(error)
        self._is_cluster_healthy = False
