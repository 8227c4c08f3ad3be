"""Resolves the host names of nodes, and remembers their addresses for times when DNS is slow or down.

The cache belongs to the process. A lookup can't be cancelled, so each name has at most one in flight. It runs on a
daemon thread, which occupies no executor of the program and doesn't delay its exit.
"""

import asyncio
import ipaddress
import math
import socket
import threading
import time
from concurrent.futures import Future

from . import _fork
from ._thread import start_daemon

# A lookup that has run for this long is no longer awaited if the name has known addresses.
_LOOKUP_PATIENCE_S = 0.05
# The time for which the result of a lookup is used without starting another.
_RESULT_LIFETIME_S = 0.25
_NAMES_MAX = 1024

_lock = threading.Lock()
_names: dict[str, "Name"] = {}


class Name:
    """A host name and its addresses."""

    def __init__(self, host: str) -> None:
        self.host = host
        self.connected: str | None = None
        """The address that last accepted a connection."""
        self._addresses: list[str] = []
        self._error: str | None = None
        self._lookup: Future[None] | None = None
        self._started_at = self._finished_at = self._resolved_at = -math.inf

    def refresh(self) -> Future[None] | None:
        """Starts a lookup, unless one is in flight or has just finished. Returns the one in flight."""
        with _lock:
            if self._lookup is not None or time.monotonic() - self._finished_at < _RESULT_LIFETIME_S:
                return self._lookup
            lookup = self._lookup = Future[None]()
            lookup.set_running_or_notify_cancel()
            self._started_at = time.monotonic()
        if not start_daemon(lambda: self._look_up(lookup)):
            if self._addresses:
                self._finish(lookup, "cannot start a thread")
            else:
                self._look_up(lookup)
        return lookup

    async def resolve(self) -> list[str]:
        """Returns the addresses to try, in order. Only waits for a slow lookup if the name has never been resolved."""
        if lookup := self.refresh():
            patience_s = self._started_at + _LOOKUP_PATIENCE_S - time.monotonic() if self._addresses else None
            if patience_s is None or patience_s > 0:
                await _wait(lookup, patience_s)
        addresses = self._addresses
        if not addresses:
            raise OSError(self._error)
        # A current answer is final, because the previous address may have been given to another host.
        is_current = self._lookup is None and self._error is None
        if is_current or self.connected is None or self.connected in addresses:
            return addresses
        return [*addresses, self.connected]

    async def has_moved(self, address: str, since: float) -> bool:
        """Returns True if a lookup has succeeded after `since`, and the latest one hasn't returned `address`."""
        lookup = self.refresh()
        if lookup and not self._excludes(address, since):
            await _wait(lookup, None)
        return self._excludes(address, since)

    def has_answered_since(self, since: float) -> bool:
        """Returns True if the last lookup has succeeded, and has ended after `since`."""
        return self._error is None and self._resolved_at > since

    def forget_lookup(self) -> None:
        """Gives up the lookup in flight, whose thread doesn't exist in a forked child."""
        self._lookup = None

    def _excludes(self, address: str, since: float) -> bool:
        return self._resolved_at > since and address not in self._addresses

    def _look_up(self, lookup: Future[None]) -> None:
        try:
            routes = socket.getaddrinfo(self.host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            self._finish(lookup, str(error))
        else:
            self._addresses = list(dict.fromkeys(str(route[4][0]) for route in routes))
            self._resolved_at = time.monotonic()
            self._finish(lookup, None)

    def _finish(self, lookup: Future[None], error: str | None) -> None:
        self._error, self._finished_at, self._lookup = error, time.monotonic(), None
        lookup.set_result(None)


def find_name(host: str) -> Name | None:
    """Returns the cache's entry for a host, or None for an IP address."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        with _lock:
            if host not in _names and len(_names) >= _NAMES_MAX:
                # A node that still uses this entry keeps it.
                del _names[next(iter(_names))]
            return _names.setdefault(host, Name(host))
    return None


async def _wait(lookup: Future[None], timeout_s: float | None) -> None:
    waiter = asyncio.wrap_future(lookup)
    try:
        await asyncio.wait([waiter], timeout=timeout_s)
    finally:
        # The loop may be closed by the time that the lookup ends.
        waiter.cancel()


def _after_fork() -> None:
    global _lock
    _lock = threading.Lock()
    for name in _names.values():
        name.forget_lookup()


_fork.on_fork(_after_fork)
