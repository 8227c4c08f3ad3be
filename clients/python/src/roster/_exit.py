"""Takes instances out of service before the process ends.

SIGTERM is postponed: the instances are drained and deregistered while the program still serves, and then the signal is
delivered again, to the previous handler. If there is none, the program is unwound, so that its own cleanup runs. A
second SIGTERM takes effect at once.
"""

import _thread
import asyncio
import atexit
import concurrent.futures
import os
import signal
import threading
from collections.abc import Callable, Coroutine
from types import FrameType
from typing import Any, Protocol

from . import _failure, _fork, _unwind

# Longer than a drain and a deregistration. It only matters if an event loop is blocked.
_TIMEOUT_S = 12.0
HANDOVER_TIMEOUT_S = 30.0
"""The additional time that a server's worker may take to hand its record over."""


class Closable(Protocol):
    async def drain(self) -> bool: ...
    async def close(self, *, failure: str | None = None) -> None: ...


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
        _fork.check()
        following = _unwind.Handler() if self.previous is signal.SIG_DFL else self.previous
        signal.signal(signal.SIGTERM, following)
        # `Thread.start` blocks, which gevent forbids in a signal handler.
        _thread.start_new_thread(_terminate, (following,))


def postpone_sigterm(even_if_handled: bool = False) -> None:
    """Installs the handler. Python only allows that on the main thread."""
    _fork.check()
    handler = signal.getsignal(signal.SIGTERM)
    if threading.current_thread() is not threading.main_thread() or isinstance(handler, _Handler | _unwind.Handler):
        return
    if handler is signal.SIG_DFL or (even_if_handled and callable(handler)):
        signal.signal(signal.SIGTERM, _Handler(handler))


def restore_sigterm() -> None:
    """Removes the handler if no registration needs it."""
    handler = signal.getsignal(signal.SIGTERM)
    if threading.current_thread() is threading.main_thread() and not _registrations and isinstance(handler, _Handler):
        signal.signal(signal.SIGTERM, handler.previous)


def own_handler() -> object:
    """Returns the program's handler of SIGTERM, even while the library postpones it."""
    handler = signal.getsignal(signal.SIGTERM)
    return handler.previous if isinstance(handler, _Handler) else handler


def _terminate(following: object) -> None:
    async def leave(registration: Closable) -> None:
        await registration.drain()
        await registration.close()

    _run_for_all(leave, _TIMEOUT_S if isinstance(following, _unwind.Handler) else _TIMEOUT_S + HANDOVER_TIMEOUT_S)
    handler = signal.getsignal(signal.SIGTERM)
    if isinstance(handler, _unwind.Handler):
        handler.unwind()
    else:
        os.kill(os.getpid(), signal.SIGTERM)


def _run_for_all(action: Callable[[Closable], Coroutine[Any, Any, None]], timeout_s: float) -> None:
    _fork.check()
    running = [(registration, loop) for registration, loop in _registrations.copy().items() if loop.is_running()]
    futures = [asyncio.run_coroutine_threadsafe(action(registration), loop) for registration, loop in running]
    concurrent.futures.wait(futures, timeout_s)


def _after_fork() -> None:
    # The registrations belong to the parent.
    _registrations.clear()
    restore_sigterm()


atexit.register(_run_for_all, lambda registration: registration.close(failure=_failure.cause_of_exit()), _TIMEOUT_S)
_fork.on_fork(_after_fork)
