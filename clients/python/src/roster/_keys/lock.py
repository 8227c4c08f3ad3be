"""Defines what the holder of a lock can read and do."""

import math
from collections.abc import Generator
from typing import Any, Self

from .. import _api as pb
from .._errors import Error
from .._options import Duration
from .._tasks import wait_for
from .candidate import Candidate
from .entry import decode_key
from .errors import LockLostError
from .options import LockOptions, optional_seconds
from .requests import created_at


class BaseLock:
    """The part of a lock that is the same with and without asyncio. It does no I/O, and is thread-safe."""

    def __init__(self, name: str, options: LockOptions) -> None:
        self._candidate = Candidate(name, options)
        self._is_entered = False

    @property
    def name(self) -> str:
        """The name of the lock or election."""
        return self._candidate.name

    @property
    def key(self) -> str:
        """The holder's key, `NAME/LEASE`."""
        return decode_key(self._acquired().key)

    @property
    def token(self) -> int:
        """The fencing token, which is greater than those of all earlier holders."""
        return self._acquired().token

    @property
    def held(self) -> bool:
        """Turns false before the lease can expire, and then stays false. It is false in a forked child."""
        return self._candidate.was_acquired and self._candidate.loss() is None

    def __repr__(self) -> str:
        return f"<Lock {self.name}: {f'token {self.token}' if self.held else 'not held'}>"

    def _acquired(self) -> Candidate:
        if not self._candidate.was_acquired:
            raise Error(f"the lock {self.name} hasn't been acquired: await it first")
        return self._candidate

    def _condition(self) -> pb.EtcdCompare:
        """Returns the comparison that fences a write."""
        if self._candidate.is_inherited:
            raise self._lost()
        return created_at(self._candidate.key, self.token)

    def _lost(self) -> LockLostError:
        return LockLostError(f"lost the lock {self.name}: {self._candidate.loss()}")

    def _enter(self) -> None:
        # Threads or tasks that shared one holder would not exclude each other.
        if self._is_entered:
            raise Error(f"cannot acquire the lock {self.name} twice: call lock() for each use")
        self._is_entered = True
        if self._candidate.loss():
            raise self._lost()

    def _check_at_exit(self, error_type: object) -> None:
        """Reports that a block has run without the lock, unless the program knows of a failure already."""
        if error_type is None and not (self.held or self._candidate.is_released or self._candidate.is_inherited):
            raise self._lost()

    async def _wait_until_lost(self, timeout_s: float | None) -> bool:
        ended = self._acquired().ended
        if self.held:
            await wait_for(ended, math.inf if timeout_s is None else timeout_s)
        return not self.held


class Lock(BaseLock):
    """One turn at a lock or an election. Await it, or use it with `async with`."""

    async def wait_until_lost(self, timeout: Duration | None = None) -> bool:
        """Returns True once the lock is lost or released, or False after `timeout`."""
        return await self._wait_until_lost(optional_seconds("timeout", timeout))

    async def release(self) -> None:
        """Releases the lock, even a lost one. Without a cluster, gives up within 5 s and lets the lease expire."""
        if not self._candidate.is_inherited:
            await self._candidate.release()

    def __await__(self) -> Generator[Any, None, Self]:
        yield from self._candidate.acquire().__await__()
        return self

    async def __aenter__(self) -> Self:
        self._enter()
        return self if self._candidate.was_acquired else await self

    async def __aexit__(self, error_type: object, *_: object) -> None:
        try:
            self._check_at_exit(error_type)
        finally:
            await self.release()
