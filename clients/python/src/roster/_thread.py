"""Runs the event loop of the synchronous API on a daemon thread."""

import asyncio
import selectors
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from typing import Any, ParamSpec, TypeVar

from . import _fork, _uwsgi
from ._errors import UnavailableError
from ._tasks import log

P = ParamSpec("P")
T = TypeVar("T")

# A coroutine gets this long to report its own timeout, whose error names the cause.
_TIMEOUT_MARGIN_S = 1.0
# The tasks of a finished call end within this time.
_IDLE_TIMEOUT_S = 0.25

_lock = threading.Lock()
_runner: threading.Thread | None = None
_has_warned = False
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
    global _loop, _runner
    _fork.check()
    with _lock:
        if _loop is None:
            _uwsgi.report_missing_threads()
            _loop = asyncio.SelectorEventLoop(_new_selector())
            _loop.set_default_executor(_DaemonExecutor())
        if _runner is None:
            runner = threading.Thread(target=_loop.run_forever, name="roster", daemon=True)
            runner.start()
            _runner = runner
        return asyncio.run_coroutine_threadsafe(coroutine, _loop)


def run(coroutine: Coroutine[Any, Any, T], timeout_s: float | None = None) -> T:
    """Runs a coroutine on the loop and waits for it. Cancels it after a `KeyboardInterrupt`.

    `timeout_s` is the coroutine's own time limit. With it, the call also ends if the loop is blocked.
    """
    future = submit(coroutine)
    try:
        if timeout_s is not None and not wait([future], min(timeout_s + _TIMEOUT_MARGIN_S, threading.TIMEOUT_MAX)).done:
            raise UnavailableError(f"no result within {timeout_s:g} s: the library's thread is blocked")
        return future.result()
    finally:
        future.cancel()
        if _uwsgi.forks_unsafely():
            _stop_if_idle()


def _stop_if_idle() -> None:
    """Ends the thread until the next call, unless it has work in the background."""
    global _runner, _has_warned
    with _lock:
        if _loop is None or _runner is None:
            return
        is_idle = asyncio.run_coroutine_threadsafe(_becomes_idle(), _loop)
        if wait([is_idle], _TIMEOUT_MARGIN_S).done and is_idle.result():
            _loop.call_soon_threadsafe(_loop.stop)
            _runner.join()
            _runner = None
        elif not _has_warned:
            _has_warned = True
            log.warning("a thread in uWSGI's master can block new workers; start it with --py-call-uwsgi-fork-hooks")


async def _becomes_idle() -> bool:
    if others := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(others, timeout=_IDLE_TIMEOUT_S)
    return len(asyncio.all_tasks()) == 1


def _after_fork() -> None:
    global _lock, _loop, _runner
    if _loop is not None:
        _inherited_loops.append(_loop)
    _lock = threading.Lock()
    _loop = _runner = None


_fork.on_fork(_after_fork)
