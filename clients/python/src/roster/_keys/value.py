"""Keeps the value of one key up to date.

If the event loop that follows the key is gone, as after a fork, the library's own thread takes over.
"""

import asyncio
import math
import os
import weakref
from collections.abc import Callable, Generator
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from pathlib import Path
from typing import Any, Self, cast

from .. import _api as pb
from .. import _fork, _thread, _uwsgi
from .._clock import now
from .._errors import Error
from .._options import Duration
from .._tasks import log, spawn, stop
from .background import Background
from .cache import ValueCache
from .changes import wait_for_change
from .client import described_as, use_client
from .entry import Entry, encode_key, to_entry
from .first_read import read_first
from .methods import RANGE
from .options import KeyOptions, WatchOptions, key_config, optional_seconds

_REJECTION_DELAY_S = 1.0


class _Follower:
    """Follows a key. It doesn't refer to the watched value, so that an unused one can be collected."""

    def __init__(self, key: str, options: WatchOptions) -> None:
        self.key = key
        self._request = pb.EtcdRangeRequest(key=encode_key(key))
        self.config = key_config(options, WatchOptions.__optional_keys__)
        cache_file = options.get("cache_file")
        self._cache = None if cache_file is None else ValueCache(Path(cache_file), self._request.key)
        self.entry: Entry | None = None
        self.confirmed_at: float | None = None
        # The reason why the latest attempt to read the key has failed.
        self._error: Error | None = None
        self.has_started = False
        self.is_closed = False
        self._background = Background()
        self._is_resuming = False
        # A waiter may be on any event loop.
        self._waiters: set[Future[None]] = set()
        _followers.add(self)

    @property
    def is_suspended(self) -> bool:
        """True if nothing follows the key, as in uWSGI's master or after a fork."""
        return self.has_started and self._background.loop is None and not (self.is_closed or self._is_resuming)

    async def start(self, timeout_s: float) -> None:
        self._require_open()
        with described_as(f"watch {self.key}"), use_client(self.config) as client:
            if self.has_started:
                # A stale value could be older than the one that the program has seen.
                sent_at = now()
                read = await client.call(RANGE, self._request, sent_at + timeout_s)
                # A task that is already running may have a newer value.
                if self._background.loop is None:
                    self._publish(read, sent_at)
            else:
                read, current_at = await read_first(client.nodes, self._request.key, timeout_s, self._cache)
                if not self.has_started:
                    self._publish(read, current_at)
                    self.has_started = True
            if not _uwsgi.forks_unsafely():
                await self._resume()
                # The new task takes the connection over.
                await asyncio.sleep(0)

    def ensure_running(self) -> None:
        _fork.check()
        if not self.has_started:
            raise Error(f"the watch of {self.key} hasn't started: await it first")
        if self.is_suspended and not _uwsgi.forks_unsafely():
            self._is_resuming = True
            _thread.submit(self._resume())

    def after_fork(self) -> None:
        self._waiters = set()
        self._is_resuming = False

    async def wait_for_change(self, seen: Entry | None, timeout_s: float | None) -> Entry | None:
        if not isinstance(seen, Entry | None):
            raise TypeError(f"invalid entry {seen!r}: expected the `entry` that was last seen")
        self.ensure_running()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while (entry := self.entry) == seen:
                    await self._wait_for_wakeup(seen)
                return entry
        cause = "" if self._error is None else f"; cannot read it: {self._error}"
        raise TimeoutError(f"{self.key} hasn't changed within {timeout_s:g} s{cause}")

    def cancel(self) -> None:
        self.is_closed = True
        self._background.cancel()

    async def close(self) -> None:
        _fork.check()
        self.is_closed = True
        self._wake_waiters()
        await self._background.stop()

    def _require_open(self) -> None:
        if self.is_closed:
            raise Error(f"the watch of {self.key} is closed")

    async def _wait_for_wakeup(self, seen: Entry | None) -> None:
        waiter: Future[None] = Future()
        self._waiters.add(waiter)
        try:
            self._require_open()
            # In uWSGI's master, only a wait makes the key be followed.
            if not self._is_resuming:
                await self._resume()
            if self.entry == seen:
                await asyncio.wrap_future(waiter)
        finally:
            self._waiters.discard(waiter)

    async def _resume(self) -> None:
        if self._background.loop is None and not self.is_closed:
            self._background.start(self._follow())
        self._is_resuming = False

    async def _follow(self) -> None:
        changed = asyncio.Event()
        latest = pb.EtcdRangeResponse()
        writer: asyncio.Task[None] | None = None

        def store(read: pb.EtcdRangeResponse) -> None:
            nonlocal latest, writer
            if writer is None or (read.header.cluster_id, read.kvs) != (latest.header.cluster_id, latest.kvs):
                changed.set()
            latest = read
            if self._cache is not None and writer is None:
                writer = spawn(self._cache.follow(lambda: latest, changed))

        try:
            await self._keep_reading(store)
        finally:
            await stop(writer)

    async def _keep_reading(self, on_read: Callable[[pb.EtcdRangeResponse], None]) -> None:
        """Even a rejection is retried, because the alternative is a frozen value."""
        has_warned = False
        with use_client(self.config, self._on_error) as client:
            while not self.is_closed:
                try:
                    sent_at = now()
                    read = await client.call(RANGE, self._request)
                    self._publish(read, sent_at)
                    on_read(read)
                    has_warned = False
                    await wait_for_change(client, self._request.key, read, self._confirm)
                except Error as error:
                    if not has_warned:
                        log.warning("cannot watch %s; keeping the last value: %s", self.key, error)
                    has_warned = True
                    self._on_error(error)
                    await asyncio.sleep(_REJECTION_DELAY_S)

    def _publish(self, read: pb.EtcdRangeResponse, current_at: float | None) -> None:
        self.entry = to_entry(read.kvs[0]) if read.kvs else None
        self._confirm(current_at)
        self._wake_waiters()

    def _confirm(self, current_at: float | None) -> None:
        self.confirmed_at = current_at
        self._error = None

    def _on_error(self, error: Error) -> None:
        self._error = error

    def _wake_waiters(self) -> None:
        for waiter in self._waiters.copy():
            with suppress(InvalidStateError):
                waiter.set_result(None)


class BaseWatchedValue:
    """The part of a watched value that is the same with and without asyncio. It does no I/O, and is thread-safe."""

    def __init__(self, key: str, options: KeyOptions) -> None:
        self._follower = _Follower(key, cast(WatchOptions, options))
        weakref.finalize(self, self._follower.cancel).atexit = False

    @property
    def entry(self) -> Entry | None:
        """The key, or `None` while it doesn't exist. The last one stays while the cluster is unavailable."""
        self._before_read()
        return self._follower.entry

    @property
    def text(self) -> str | None:
        """The value of `entry`, decoded as UTF-8."""
        entry = self.entry
        return None if entry is None else entry.text

    @property
    def age(self) -> float:
        """An upper bound on the age of `entry` in seconds. Infinite after a start from the cache file or from a node
        that doesn't know its age, until the cluster has confirmed the value."""
        self._before_read()
        confirmed_at = self._follower.confirmed_at
        return math.inf if confirmed_at is None else now() - confirmed_at

    def __repr__(self) -> str:
        return f"<WatchedValue {self._follower.key}>"

    def _before_read(self) -> None:
        self._follower.ensure_running()


class WatchedValue(BaseWatchedValue):
    """The live value of a key. Await it, or use it with `async with`."""

    async def wait_for_change(self, seen: Entry | None, timeout: Duration | None = None) -> Entry | None:
        """Returns `entry` as soon as it differs from `seen`. Raises `TimeoutError` after `timeout`."""
        return await self._follower.wait_for_change(seen, optional_seconds("timeout", timeout))

    async def close(self) -> None:
        """Stops following the key."""
        await self._follower.close()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if not self._follower.has_started:
            await self._follower.start(self._follower.config.timeout_s)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


_followers: weakref.WeakSet[_Follower] = weakref.WeakSet()


def _after_fork() -> None:
    for follower in _followers:
        follower.after_fork()


def _resume_all() -> None:
    """Runs at the time of the fork, when the values are still current. Without hooks, each resumes on its first use."""
    for follower in _followers:
        if follower.has_started:
            follower.ensure_running()


_fork.on_fork(_after_fork)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_resume_all)
