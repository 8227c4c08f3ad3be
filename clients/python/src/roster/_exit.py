"""Takes instances out of service before the process ends.

SIGTERM is postponed: the instances are drained and deregistered while the program still serves, and then the signal is
delivered again, to the previous handler. A second SIGTERM takes effect at once.
"""

import asyncio
import atexit
import concurrent.futures
import os
import signal
import threading
from collections.abc import Callable, Coroutine
from types import FrameType
from typing import Any, Protocol

from . import _fork

# Longer than a drain and a deregistration. It only matters if an event loop is blocked.
_TIMEOUT_S = 12.0


class Closable(Protocol):
    async def drain(self) -> bool: ...
    async def close(self) -> None: ...


_registrations: dict[Closable, asyncio.AbstractEventLoop] = {}


def track(registration: Closable) -> None:
    _registrations[registration] = asyncio.get_running_loop()


def untrack(registration: Closable) -> None:
    _registrations.pop(registration, None)
    restore_sigterm()


class _Handler:
    def __init__(self, previous: Any) -> None:
        self.previous = previous

    def __call__(self, number: int, frame: FrameType | None) -> None:
        signal.signal(signal.SIGTERM, self.previous)
        threading.Thread(target=_terminate, name="roster-sigterm", daemon=True).start()


def postpone_sigterm(even_if_handled: bool = False) -> None:
    """Installs the handler. Python only allows that on the main thread."""
    handler = signal.getsignal(signal.SIGTERM)
    if threading.current_thread() is not threading.main_thread() or isinstance(handler, _Handler):
        return
    if handler is signal.SIG_DFL or (even_if_handled and callable(handler)):
        signal.signal(signal.SIGTERM, _Handler(handler))


def restore_sigterm() -> None:
    """Removes the handler if no registration needs it."""
    handler = signal.getsignal(signal.SIGTERM)
    if threading.current_thread() is threading.main_thread() and not _registrations and isinstance(handler, _Handler):
        signal.signal(signal.SIGTERM, handler.previous)


def _terminate() -> None:
    async def leave(registration: Closable) -> None:
        await registration.drain()
        await registration.close()

    _run_for_all(leave)
    # The kernel doesn't apply the default action to the first process of a container.
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        os._exit(128 + signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGTERM)


def _run_for_all(action: Callable[[Closable], Coroutine[Any, Any, None]]) -> None:
    _fork.check()
    running = [(registration, loop) for registration, loop in _registrations.copy().items() if loop.is_running()]
    futures = [asyncio.run_coroutine_threadsafe(action(registration), loop) for registration, loop in running]
    concurrent.futures.wait(futures, _TIMEOUT_S)


def _after_fork() -> None:
    # The registrations belong to the parent.
    _registrations.clear()
    restore_sigterm()


atexit.register(_run_for_all, lambda registration: registration.close())
_fork.on_fork(_after_fork)
