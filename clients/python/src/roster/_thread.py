"""Runs the event loop of the synchronous API on a daemon thread."""

import asyncio
import os
import selectors
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
# A child process never runs its parent's loop. Collecting the loop would act on the connections that they share.
_inherited_loops: list[asyncio.AbstractEventLoop] = []


@contextmanager
def _hidden_loop() -> Iterator[None]:
    """Surrounds a call that blocks the loop's thread. With gevent, that is a greenlet, and the program runs on the same
    thread in the meantime. Django refuses database queries if it finds a running loop there."""
    loop = asyncio._get_running_loop()
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)


def _new_selector() -> selectors.BaseSelector:
    # Unlike epoll, poll has no state in the kernel that a forked child could change for its parent.
    selector = getattr(selectors, "PollSelector", selectors.SelectSelector)()
    selector.select = _hidden_loop()(selector.select)  # type: ignore[method-assign]
    return selector


def start_daemon(work: Callable[[], None]) -> bool:
    """Runs `work` on a new thread. Returns False if it can't, as in Python 3.12 and later during the exit."""
    try:
        with _hidden_loop():
            threading.Thread(target=work, name="roster-io", daemon=True).start()
    except RuntimeError:
        return False
    return True


class _DaemonExecutor(ThreadPoolExecutor):
    """Writes cache files. The standard executor refuses work once the main thread has ended, which is before other
    threads have finished and before the instances are deregistered."""

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def work() -> None:
            try:
                future.set_result(function(*args, **kwargs))
            except Exception as error:
                future.set_exception(error)

        if not start_daemon(work):
            work()
        return future


def submit(coroutine: Coroutine[Any, Any, T]) -> Future[T]:
    """Starts a coroutine on the loop, and the loop if necessary."""
    global _loop
    with _lock:
        if _loop is None:
            _loop = asyncio.SelectorEventLoop(_new_selector())
            _loop.set_default_executor(_DaemonExecutor())
            threading.Thread(target=_loop.run_forever, name="roster", daemon=True).start()
        return asyncio.run_coroutine_threadsafe(coroutine, _loop)


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine on the loop and waits for it. Cancels it after a `KeyboardInterrupt`."""
    future = submit(coroutine)
    try:
        return future.result()
    finally:
        future.cancel()


def _after_fork() -> None:
    global _lock, _loop
    if _loop is not None:
        _inherited_loops.append(_loop)
    _lock = threading.Lock()
    _loop = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
