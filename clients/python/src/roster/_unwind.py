"""Ends a program that has no handler for SIGTERM, after running its cleanup.

The main thread gets a `SystemExit`, so `finally` blocks and `atexit` functions run. The process then dies of the
signal, which supervisors take for a clean stop. A program that doesn't end is killed after a timeout.
"""

import asyncio
import atexit
import os
import signal
import sys
import threading
import time
import traceback
from contextlib import suppress
from types import FrameType
from typing import Any, NoReturn

from ._tasks import log
from ._thread import start_daemon

_EXIT_CODE = 128 + signal.SIGTERM
_CLEANUP_TIMEOUT_S = 30.0
# Python waits for threads that aren't daemons, but a program may rely on the signal to end them.
_THREADS_TIMEOUT_S = 3.0
_POLL_INTERVAL_S = 0.1
# In these functions, the main thread runs no cleanup. It waits for workers, or serves on after swallowing the exit.
_WAITS = {
    ("asyncio.runners", "close"),
    ("concurrent.futures._base", "__exit__"),
    ("multiprocessing.util", "_exit_function"),
    ("socketserver", "serve_forever"),
    ("threading", "_shutdown"),
}


class Handler:
    """Handles SIGTERM during the drain. Only the signal that `unwind` sends lets the program clean up."""

    def __init__(self) -> None:
        self._is_drained = False
        self._has_run = False
        # Keeps `unwind` from sending a signal once that would end the process.
        self._sending = threading.RLock()

    def unwind(self) -> None:
        """Interrupts the main thread. Runs on another one."""
        self._is_drained = True
        start_daemon(_enforce_timeouts)
        # Python doesn't notice a signal that arrives just before the main thread blocks.
        while True:
            with self._sending:
                if self._has_run or signal.getsignal(signal.SIGTERM) is not self:
                    return
                os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(_POLL_INTERVAL_S)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self._has_run:
            return
        self._has_run = True
        with self._sending:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if not self._is_drained:
            _die()
        frames = [caller for caller, _ in traceback.walk_stack(frame)]
        if any(it.f_globals is vars(threading) and it.f_code.co_name == "_shutdown" for it in frames):
            # The main thread has nothing left to unwind, and only waits for other threads.
            _finish(os.getpid())
        if not threading.main_thread().is_alive():
            return
        _die_at_exit()
        task = _main_task(frames)
        if task is None or task.done():
            raise SystemExit(_EXIT_CODE)
        # An exception would make `asyncio.run` cancel all tasks at once, including those that serve calls.
        task.add_done_callback(_exit_if_cancelled)
        task.get_loop().call_soon_threadsafe(task.cancel)


def _enforce_timeouts() -> None:
    deadline = time.monotonic() + _CLEANUP_TIMEOUT_S
    cleaned_at = time.monotonic()
    while time.monotonic() < min(deadline, cleaned_at + _THREADS_TIMEOUT_S):
        time.sleep(_POLL_INTERVAL_S)
        if not _is_only_waiting():
            cleaned_at = time.monotonic()
    running = [thread.name for thread in threading.enumerate() if not thread.daemon and thread.is_alive()]
    log.warning("ending the process after SIGTERM; still running: %s", ", ".join(running) or "atexit functions")
    _die()


def _is_only_waiting() -> bool:
    main = threading.main_thread()
    if not main.is_alive() and any(not it.daemon and it.is_alive() for it in threading.enumerate()):
        return True
    top = sys._current_frames().get(main.ident or 0)
    for frame, _ in traceback.walk_stack(top) if top else ():
        if frame.f_code is _finish.__code__:
            return False
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) in _WAITS:
            return True
    return False


def _main_task(frames: list[FrameType]) -> asyncio.Task[Any] | None:
    """Returns the task for which `asyncio.run` waits."""
    runners = [frame for frame in frames if frame.f_code is asyncio.Runner.run.__code__]
    return next((it for frame in runners for it in frame.f_locals.values() if isinstance(it, asyncio.Task)), None)


def _exit_if_cancelled(task: asyncio.Task[Any]) -> None:
    if task.cancelled():
        raise SystemExit(_EXIT_CODE)


def _die_at_exit() -> None:
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        # Its children don't run atexit functions.
        multiprocessing.util.Finalize(None, _die, exitpriority=-sys.maxsize)
    else:
        atexit.register(_finish, os.getpid())


def _finish(pid: int) -> None:
    """Runs the other atexit functions, because there is no way to register one that runs last."""
    if pid == os.getpid():
        atexit.unregister(_finish)
        atexit._run_exitfuncs()
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):
                stream.flush()
        _die()


def _die() -> NoReturn:
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.raise_signal(signal.SIGTERM)
    # The kernel doesn't apply the default action to the first process of a container.
    os._exit(_EXIT_CODE)
