"""Owns a background task that may outlive neither its event loop nor its process."""

import asyncio
import os
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from .._tasks import spawn, stop


class Background:
    def __init__(self) -> None:
        self._task: asyncio.Task[None] | None = None
        self._pid = 0

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The loop of the task, unless one of them has ended or they belong to the parent process."""
        task = self._task
        if task is None or task.done() or task.get_loop().is_closed() or self._pid != os.getpid():
            return None
        return task.get_loop()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        self._task = spawn(work)
        self._pid = os.getpid()

    def cancel(self) -> None:
        """Stops the task without waiting. Any thread may call it."""
        if self._task is not None and (loop := self.loop) is not None:
            # The loop may be closed by now.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(self._task.cancel)

    async def stop(self) -> None:
        if self.loop is asyncio.get_running_loop():
            await stop(self._task)
        else:
            self.cancel()
