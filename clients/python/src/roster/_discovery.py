"""Starts and stops the work behind a discovery, and defines what the application can read."""

import asyncio
import math
import os
import weakref
from collections.abc import Generator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Self

from . import _api as pb
from . import _fork, _options
from ._balancer import Balancer, Pick, Policy
from ._cache import ListCache
from ._cache_file import START_TIMEOUT_S
from ._clock import now
from ._config import load_config
from ._datacenter import in_datacenter
from ._errors import Error, RejectedError, UnavailableError
from ._follower import Follower
from ._instance import Instance
from ._options import DiscoverOptions
from ._session import use_session
from ._stale import StaleList, read_list, read_stale
from ._tasks import ignore_result, log, spawn, stop, wait_for
from ._view import View

_REJECTION_DELAY_S = 1.0
_RACE_INTERVAL_S = 0.05
# A caller with a time limit gets the cached list after this part of it, and has the rest for its connection.
_CACHE_SHARE = 0.75


def _filters(options: DiscoverOptions) -> list[pb.Match]:
    """Returns the conditions in a fixed order, because a cache file is compared by them."""
    conditions = set()
    if (tags := options.get("tags")) is not None:
        conditions |= {("tag", tag) for tag in _options.tags(tags)}
    if (version := options.get("version")) is not None:
        conditions.add(("version", _options.text("version", version)))
    for field, value in conditions:
        if not value:
            raise ValueError(f"invalid {field} '': no instance would match; omit it to select all")
    if (metadata := options.get("metadata")) is not None:
        conditions |= {(f"metadata.{key}", value) for key, value in _options.metadata(metadata).items()}
    return [pb.Match(field=field, op=pb.Match.IN, values=[value]) for field, value in sorted(conditions)]


class Worker:
    """Fills a view. It doesn't refer to the discovery, so that an unused discovery can be collected."""

    def __init__(self, service: str, options: DiscoverOptions) -> None:
        _options.reject_unknown(options, DiscoverOptions.__optional_keys__)
        self.service = _options.name("service", service)
        self._config = load_config(options)
        self.timeout_s = self._config.timeout_s
        self._selector = pb.Selector(
            namespace=self._config.namespace,
            services=pb.Services(names=[service]),
            serving=True,
            matches=in_datacenter(_options.datacenter(options.get("datacenter"))) + _filters(options),
        )
        zone, port, cache_file = options.get("zone"), options.get("port"), options.get("cache_file")
        balancer = Balancer(
            service,
            _options.choice("policy", options.get("policy", "weighted"), Policy),
            None if zone is None else _options.text("zone", zone) or None,
            None if port is None else _options.text("port name", port),
        )
        self.view = View(balancer, _options.seconds("empty_grace", options.get("empty_grace", 0)))
        self._cache = None if cache_file is None else ListCache(Path(cache_file), self._selector)
        self._starting: asyncio.Task[None] | None = None
        self._running: asyncio.Task[None] | None = None
        self._error: Error | None = None
        self._resumed = asyncio.Event()
        self.has_list = False
        self.is_closed = False

    async def start(self, limit_s: float = math.inf) -> None:
        """Waits for the first list. Several callers may wait at the same time.

        After `limit_s`, it raises `TimeoutError` while the start goes on. The first caller's limit also shortens the
        wait before a stale or cached list is used.
        """
        if self.is_closed and self._starting is None:
            raise Error(f"the discovery of {self.service} is closed")
        if self._starting is None:
            self._starting = spawn(self._start(limit_s))
            ignore_result(self._starting)
        starting = self._starting
        if not starting.done():
            await asyncio.wait([starting], timeout=limit_s)
        if starting.done():
            starting.result()
        elif not self.has_list:
            raise TimeoutError(f"cannot discover {self.service} within {limit_s:g} s: {self._error or 'no response'}")

    def forget_tasks(self) -> None:
        """Drops what belongs to the parent's event loop after a fork."""
        self._starting = self._running = None
        self.view.forget_loop()

    async def resume(self, limit_s: float = math.inf) -> None:
        """Follows the service again, and waits a short time for the current list."""
        if self._running is None:
            self._resumed = asyncio.Event()
            self._running = spawn(self._run(self._resumed, settle_on_outage=True))
        await wait_for(self._resumed, min(self.timeout_s, START_TIMEOUT_S, limit_s / 2))

    async def load_once(self, limit_s: float) -> None:
        """Reads the current list, and leaves nothing running."""
        try:
            await (self.resume(limit_s) if self.has_list else self.start(limit_s))
        except TimeoutError:
            await self.close()
            raise
        running, self._running = self._running, None
        await stop(running)

    def has_lost_its_loop(self) -> bool:
        return not self.is_closed and self._running is not None and self._running.get_loop().is_closed()

    async def close(self) -> None:
        self.is_closed = True
        await stop(self._running)

    def cancel(self) -> None:
        """Stops the worker without waiting. Any thread may call it."""
        self.is_closed = True
        if self._running is not None:
            # The event loop may be closed already.
            with suppress(RuntimeError):
                self._running.get_loop().call_soon_threadsafe(self._running.cancel)

    async def _start(self, limit_s: float) -> None:
        cached = None if self._cache is None else self._cache.read()
        timeout_s = self.timeout_s if cached is None else min(self.timeout_s, START_TIMEOUT_S, limit_s * _CACHE_SHARE)
        settled = asyncio.Event()
        self._running = spawn(self._run(settled, settle_on_outage=cached is not None))
        self._running.add_done_callback(lambda _: settled.set())
        stale = await self._wait_for_list(settled, timeout_s, min(timeout_s, limit_s), has_cache=cached is not None)
        if self.has_list:
            return
        if self.is_closed:
            raise Error(f"the discovery of {self.service} is closed")
        error = self._error or UnavailableError("no response")
        if cached is not None and self._cache is not None and stale is not None and stale.current_at is not None:
            stale = None if self._cache.is_younger_than(now() - stale.current_at) else stale
        if stale is not None and not isinstance(error, RejectedError):
            log.warning("using a stale list of %s: %s", self.service, error)
            self._show_stale(stale)
            return
        if cached is not None and not isinstance(error, RejectedError):
            log.warning("using the cached list of %s: %s", self.service, error)
            self.view.replace({instance.id: instance for instance in cached})
            self.has_list = True
            return
        await self.close()
        if isinstance(error, RejectedError):
            raise RejectedError(f"cannot discover {self.service}: {error}", error.reason)
        raise UnavailableError(f"cannot discover {self.service} within {timeout_s:g} s: {error}", error.reason)

    async def _wait_for_list(
        self, settled: asyncio.Event, timeout_s: float, limit_s: float, has_cache: bool
    ) -> StaleList | None:
        """Waits for the outcome of the linearizable list. Returns a stale list if one arrives first."""
        started_at = now()
        with suppress(TimeoutError), use_session(self._config) as session:
            async with asyncio.timeout(timeout_s):
                await wait_for(settled, limit_s / 2)
                if not self._has_outcome():
                    read = partial(read_list, self._selector, timeout_s)
                    reading = spawn(read_stale(session.nodes, read, started_at, limit_s, has_cache))
                    try:
                        while not reading.done() and not self._has_outcome():
                            await asyncio.wait([reading], timeout=_RACE_INTERVAL_S)
                        if not self._has_outcome() and (stale := reading.result()):
                            return stale
                    finally:
                        reading.cancel()
                await settled.wait()
        return None

    def _has_outcome(self) -> bool:
        return self.has_list or self.is_closed or isinstance(self._error, RejectedError)

    def _show_stale(self, stale: StaleList) -> None:
        if stale.datacenter:
            self.view.switch_to(stale.datacenter)
        self.view.replace(stale.instances)
        if stale.current_at is not None:
            self.view.confirm(stale.current_at)
        self.has_list = True

    async def _run(self, settled: asyncio.Event, settle_on_outage: bool = False) -> None:
        with use_session(self._config) as session:
            failures = 0
            self._error = self._error or session.nodes.no_response()

            def on_error(error: Error) -> None:
                nonlocal failures
                failures += 1
                # A node's own explanation says more than a connection error of another node.
                if error.reason or self._error is None or not self._error.reason:
                    self._error = error
                if settle_on_outage and failures >= len(session.nodes):
                    settled.set()

            follower = Follower(session.nodes, session.watches, self._selector, self.view)
            while not self.is_closed:
                try:
                    await follower.load(on_error)
                except RejectedError as error:
                    if self.has_list and not isinstance(self._error, RejectedError):
                        log.warning("cannot list %s; keeping the last list: %s", self.service, error)
                    self._error = error
                    settled.set()
                    await asyncio.sleep(_REJECTION_DELAY_S)
                else:
                    self.has_list = True
                    await self._follow(follower, settled)

    async def _follow(self, follower: Follower, settled: asyncio.Event) -> None:
        # The start waits for the first write, so that even a short-lived program leaves a cache file.
        writer = None
        if self._cache is None:
            settled.set()
        else:
            changed = asyncio.Event()
            self.view.on_change = changed.set
            writer = spawn(self._cache.follow(lambda: self.view.instances, changed, settled.set))
        try:
            await follower.watch()
        finally:
            await stop(writer)


class BaseDiscovery:
    """The part of a discovery that is the same with and without asyncio. It is thread-safe."""

    def __init__(self, service: str, options: DiscoverOptions) -> None:
        _fork.check()
        self._worker = Worker(service, options)
        self._view = self._worker.view
        weakref.finalize(self, self._worker.cancel).atexit = False

    @property
    def instances(self) -> tuple[Instance, ...]:
        """The serving instances, ordered by id. The last list stays while the cluster is unavailable."""
        self._before_read()
        return self._view.instances

    @property
    def age(self) -> float | None:
        """An upper bound on the age of the list in seconds. `None` for a list from the cache file or from a node that
        doesn't know its age, and for a moment after a change of datacenters."""
        self._before_read()
        return self._view.age()

    @property
    def datacenter(self) -> str | None:
        """The datacenter of the list. `None` without the option `datacenter`, and for a list from the cache file."""
        self._before_read()
        return self._view.datacenter

    def pick(self) -> Pick:
        """Chooses an instance for one call. Raises `NoInstanceError` if there is none."""
        if self._worker.is_closed:
            raise Error(f"the discovery of {self._worker.service} is closed")
        if not self._worker.has_list:
            raise Error(f"the discovery of {self._worker.service} hasn't started: await it first")
        self._before_read()
        return self._view.balancer.pick()

    def __repr__(self) -> str:
        return f"<Discovery {self._worker.service}: {len(self._view.instances)} instances>"

    def _before_read(self) -> None:
        """Deals with a list that nothing keeps up to date."""


class Discovery(BaseDiscovery):
    """A live list of a service's instances. Await it, or use it with `async with`."""

    _pid: int | None = None
    _has_warned = False

    async def close(self) -> None:
        """Stops following the service."""
        await self._worker.close()

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        await self._start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _start(self, limit_s: float = math.inf) -> None:
        await self._worker.start(limit_s)
        self._pid = self._pid or os.getpid()

    def _before_read(self) -> None:
        _fork.check()
        if not self._has_warned and (self._pid not in (None, os.getpid()) or self._worker.has_lost_its_loop()):
            self._has_warned = True
            log.warning(
                "the list of %s is frozen: its event loop has ended, or belongs to the parent process; "
                "start the discovery on the loop that uses it, or use roster.discover",
                self._worker.service,
            )
