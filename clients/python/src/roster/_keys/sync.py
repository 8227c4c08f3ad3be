"""The synchronous API of keys and locks, which runs the one for asyncio on the library's thread."""

from contextlib import suppress
from typing import Self, Unpack

from .. import _fork, _thread, _uwsgi
from .._clock import now
from .._errors import Error
from .._options import Duration
from . import store
from .candidate import CLEANUP_WAIT_S
from .entry import Entry, Leader
from .lock import BaseLock
from .options import KeyOptions, LockOptions, WatchOptions, optional_seconds
from .value import BaseWatchedValue

# uWSGI's master reads a value again if it is older than this.
_RELOAD_INTERVAL_S = 1.0
# Long enough to get past one hung node.
_RELOAD_TIMEOUT_S = 3.0


class Keys:
    """The stored keys. It connects on demand, also after a fork, and stays connected until closed or collected."""

    def __init__(self, options: KeyOptions) -> None:
        self._inner = store.Keys(options)
        self._timeout_s = self._inner._config.timeout_s

    def get(self, key: str) -> Entry | None:
        """Reads a key. Returns `None` if it doesn't exist."""
        return _thread.run(self._inner.get(key), self._timeout_s)

    def list(self, prefix: str) -> list[Entry]:
        """Reads all keys that start with `prefix`, in order and at one revision."""
        return _thread.run(self._inner.list(prefix), self._timeout_s)

    def leader(self, name: str) -> Leader | None:
        """Returns the holder of a lock or the leader of an election, or `None` if there is no candidate."""
        return _thread.run(self._inner.leader(name), self._timeout_s)

    def put(self, key: str, value: str | bytes, *, revision: int | None = None, fence: BaseLock | None = None) -> int:
        """Writes a key at most once, and returns its new revision.

        Raises `ConflictError` unless the key has `revision`, where 0 means that it must not exist. Raises
        `LockLostError` unless the cluster finds that `fence` is still held.
        """
        return _thread.run(self._inner.put(key, value, revision=revision, fence=fence), self._timeout_s)

    def delete(self, key: str, *, revision: int | None = None, fence: BaseLock | None = None) -> bool:
        """Deletes a key at most once, under the same conditions as `put`. Returns True if it existed."""
        return _thread.run(self._inner.delete(key, revision=revision, fence=fence), self._timeout_s)

    def close(self) -> None:
        """Disconnects from the cluster."""
        _thread.run(self._inner.close(), self._timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class WatchedValue(BaseWatchedValue):
    """The live value of a key. It follows the key until it is closed or collected."""

    def __init__(self, key: str, options: KeyOptions) -> None:
        super().__init__(key, options)
        self._load(self._follower.config.timeout_s)

    def wait_for_change(self, seen: Entry | None, timeout: Duration | None = None) -> Entry | None:
        """Returns `entry` as soon as it differs from `seen`. Raises `TimeoutError` after `timeout`."""
        timeout_s = optional_seconds("timeout", timeout)
        return _thread.run(self._follower.wait_for_change(seen, timeout_s), timeout_s)

    def close(self) -> None:
        """Stops following the key."""
        _thread.run(self._follower.close(), self._follower.config.timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _load(self, timeout_s: float) -> None:
        try:
            _thread.run(self._follower.start(timeout_s), timeout_s)
        finally:
            self._loaded_at = now()

    def _before_read(self) -> None:
        _fork.check()
        is_recent = _uwsgi.forks_unsafely() and now() - self._loaded_at < _RELOAD_INTERVAL_S
        # A fork may have been long ago, so the caller waits for the current value.
        if self._follower.is_suspended and not is_recent:
            with suppress(Error):
                self._load(min(self._follower.config.timeout_s, _RELOAD_TIMEOUT_S))
        super()._before_read()


class Lock(BaseLock):
    """One turn at a lock or an election. It lasts until `release` or the end of a `with` block, unless it is lost."""

    def __init__(self, name: str, options: LockOptions) -> None:
        super().__init__(name, options)
        candidate = self._candidate
        limit_s = None
        if candidate.wait_s is not None:
            limit_s = max(candidate.wait_s, candidate.config.timeout_s) + CLEANUP_WAIT_S
        try:
            _thread.run(candidate.acquire(), limit_s)
        except Error:
            # The time is up, so the cleanup goes on in the background. A blocked thread hasn't begun it yet.
            if not candidate.is_released:
                _thread.submit(candidate.release())
            raise
        except BaseException:
            # After a `KeyboardInterrupt`, the process must not exit before it has left the queue.
            self.release()
            raise

    def wait_until_lost(self, timeout: Duration | None = None) -> bool:
        """Returns True once the lock is lost or released, or False after `timeout`."""
        timeout_s = optional_seconds("timeout", timeout)
        return not self.held or _thread.run(self._wait_until_lost(timeout_s), timeout_s)

    def release(self) -> None:
        """Releases the lock, even a lost one. Without a cluster, gives up within 5 s and lets the lease expire."""
        if not self._candidate.is_inherited:
            _thread.run(self._candidate.release(), self._candidate.release_timeout_s)

    def __enter__(self) -> Self:
        self._enter()
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        try:
            self._check_at_exit(error_type)
        finally:
            self.release()


def keys(**options: Unpack[KeyOptions]) -> Keys:
    """Returns a client for the stored keys.

    Its calls raise `RejectedError` if the cluster refuses them, and `UnavailableError` after `timeout`.
    """
    return Keys(options)


def watch(key: str, **options: Unpack[WatchOptions]) -> WatchedValue:
    """Reads a key, which needn't exist, and keeps its value up to date.

    Raises `RejectedError` if the cluster refuses the read, and `UnavailableError` after `timeout` unless a node or
    the cache file has an older value.
    """
    return WatchedValue(key, options)


def lock(name: str, **options: Unpack[LockOptions]) -> Lock:
    """Waits for a lock, and keeps it. An election is a lock whose `value` others read with `Keys.leader`.

    Raises `LockBusyError` after `wait`, `LockLostError` if the lease ends while waiting, and `UnavailableError` if the
    queue can't be joined within `timeout`.
    """
    return Lock(name, options)
