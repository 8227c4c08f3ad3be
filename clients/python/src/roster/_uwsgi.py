"""Detects the setups of uWSGI in which a background thread can't run, or endangers the workers."""

import os
import sys

from ._tasks import log


def report_missing_threads() -> None:
    """Logs an error if uWSGI holds the GIL between requests, which is its default before 2.0.27. A program that reads
    a new list for each request works even so."""
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        log.error("uWSGI has threads turned off, so lists and leases stall between requests; use --enable-threads")


def forks_unsafely() -> bool:
    """Returns True in a process that forks workers without taking the GIL. If another thread has the GIL at that
    moment, the worker waits for it forever."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "masterpid"):
        return False
    is_parent = uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())
    return is_parent and "py-call-uwsgi-fork-hooks" not in uwsgi.opt
