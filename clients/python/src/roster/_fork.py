"""Notices that the process has forked, and lets each module drop what belongs to the parent.

A server that is written in C, such as uWSGI, forks without running Python's hooks. So every entry point of the library
calls `check`, which compares the process id.
"""

import os
import threading
from collections.abc import Callable

_pid = os.getpid()
_callbacks: list[Callable[[], None]] = []
# Each process has its own lock, because an inherited one may be held by a thread that no longer exists.
_locks: "dict[int, threading.RLock]" = {}
_resetting_pid = 0


def on_fork(callback: Callable[[], None]) -> None:
    """Runs `callback` in each child, after the callbacks that were added earlier. It must not wait for a thread."""
    _callbacks.append(callback)


def check() -> None:
    """Runs the callbacks if this is the first call in a child."""
    global _pid, _resetting_pid
    pid = os.getpid()
    if pid == _pid:
        return
    with _locks.setdefault(pid, threading.RLock()):
        # A callback may use the library, and so call this function again.
        if _resetting_pid != pid:
            _resetting_pid = pid
            for callback in _callbacks:
                callback()
            _pid = pid


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=check)
