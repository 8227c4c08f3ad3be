"""Helpers for background tasks."""

import asyncio
import logging
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")

log = logging.getLogger("roster")
# An event loop holds only weak references to its tasks.
_running: set[asyncio.Task[Any]] = set()


def spawn(coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task that runs to its end even if the caller drops it."""
    task = asyncio.create_task(coroutine)
    _running.add(task)
    task.add_done_callback(_running.discard)
    return task


async def stop(task: asyncio.Task[Any] | None) -> None:
    """Cancels a task and waits for its end."""
    if task is not None:
        task.cancel()
        await asyncio.wait([task])


async def wait_for(event: asyncio.Event, timeout_s: float) -> bool:
    """Waits until the event is set or the time has passed. Returns True if the event is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


def ignore_result(future: asyncio.Future[Any]) -> None:
    """Keeps asyncio from logging the future's exception if nobody waits for it any more."""
    future.add_done_callback(lambda done: done.cancelled() or done.exception())
