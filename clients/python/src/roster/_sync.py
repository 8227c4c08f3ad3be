"""The synchronous API, which runs the one for asyncio on a background thread.

After a fork, the child's discoveries continue on its own thread and connections. Registrations stay with the parent.
"""

import math
import os
import weakref
from contextlib import suppress
from typing import Self, Unpack

from . import _exit, _failure, _fork, _registration, _thread, _uwsgi
from ._clock import now
from ._discovery import BaseDiscovery
from ._errors import Error, UnavailableError
from ._options import DiscoverOptions, RegisterOptions, UpdateOptions
from ._registration import State
from ._shutdown import STEP_TIMEOUT_S

# uWSGI's master reads a list again if it is older than this.
_RELOAD_INTERVAL_S = 1.0


class Registration:
    """An instance that is kept registered until `close`, the end of a `with` block, or the end of the process."""

    def __init__(self, service: str, options: RegisterOptions) -> None:
        self._inner = _registration.Registration(service, options)
        self._inner._is_unused = False
        self._pid = os.getpid()
        self._timeout_s = self._inner._config.timeout_s
        if not self._inner._is_enabled:
            _thread.run(self._inner.__aenter__(), self._timeout_s)
            return
        _exit.postpone_sigterm()
        try:
            _thread.run(self._inner.__aenter__(), self._timeout_s)
        except UnavailableError:
            # The time is up, so the deregistration goes on in the background.
            _exit.restore_sigterm()
            raise
        except BaseException:
            self.close()
            raise
        # Another registration may have been closed in the meantime, and removed the handler.
        _exit.postpone_sigterm()

    @property
    def id(self) -> str:
        """The id of the instance within its service."""
        return self._inner.id

    @property
    def address(self) -> str:
        """The host name or IP address that other programs connect to."""
        return self._inner.address

    @property
    def state(self) -> State:
        """`lost` means that no renewal was acknowledged in time. Only `failed` and `closed` are final."""
        return "closed" if self._is_inherited() else self._inner.state

    @property
    def error(self) -> Error | None:
        """The reason for the state `failed`, or the last error of a write that is still being retried."""
        return self._inner.error

    def update(self, **fields: Unpack[UpdateOptions]) -> None:
        """Changes the given fields, and waits until the cluster has stored them. After an `UnavailableError`, the
        change is still sent in the background."""
        if self._is_inherited():
            raise Error(f"the registration belongs to the parent process {self._pid}")
        _thread.run(self._inner.update(**fields), self._timeout_s)

    def drain(self) -> bool:
        """Takes the instance out of service, and waits up to 5 s until its watchers know. Returns True if they do."""
        with suppress(UnavailableError):
            return not self._is_inherited() and _thread.run(self._inner.drain(), STEP_TIMEOUT_S)
        return False

    def close(self, *, failure: str | None = None) -> None:
        """Deregisters the instance. Without a cluster, gives up within 5 s and lets the lease expire.

        With a `failure`, the history shows a crash with that cause, and a service without other instances is lost.
        """
        if not self._is_inherited():
            with suppress(UnavailableError):
                _thread.run(self._inner.close(failure=failure), STEP_TIMEOUT_S)
            _exit.restore_sigterm()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object = None, error: BaseException | None = None, *_: object) -> None:
        self.close(failure=_failure.cause_of(error))

    def __repr__(self) -> str:
        return repr(self._inner)

    def _is_inherited(self) -> bool:
        return os.getpid() != self._pid


class Discovery(BaseDiscovery):
    """A live list of a service's instances. It follows the service until it is closed or collected."""

    def __init__(self, service: str, options: DiscoverOptions) -> None:
        super().__init__(service, options)
        self._is_following = True
        self._loaded_at = -math.inf
        _discoveries.add(self)

    def close(self) -> None:
        """Stops following the service."""
        if not self._worker.is_closed:
            with suppress(UnavailableError):
                _thread.run(self._worker.close(), self._worker.timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self, limit_s: float = math.inf) -> Self:
        """Waits until the list can be read without waiting. Raises `TimeoutError` if there is none after `limit_s`."""
        if self._worker.has_list:
            self._catch_up(limit_s)
        elif _uwsgi.forks_unsafely():
            self._load_once(limit_s)
        else:
            _thread.run(self._worker.start(limit_s), min(self._worker.timeout_s, limit_s))
        return self

    def _before_read(self) -> None:
        self._catch_up(math.inf)

    def _catch_up(self, limit_s: float) -> None:
        _fork.check()
        if self._is_following or self._worker.is_closed:
            return
        with suppress(UnavailableError):
            if not _uwsgi.forks_unsafely():
                # The fork may have been long ago, so the caller waits for the current list.
                _thread.run(self._worker.resume(limit_s), min(self._worker.timeout_s, limit_s))
                self._is_following = True
            elif now() - self._loaded_at > _RELOAD_INTERVAL_S:
                self._load_once(limit_s)

    def _load_once(self, limit_s: float) -> None:
        self._is_following = False
        _thread.run(self._worker.load_once(limit_s), min(self._worker.timeout_s, limit_s))
        self._loaded_at = now()


def register(service: str, **options: Unpack[RegisterOptions]) -> Registration:
    """Registers an instance of a service, and keeps it registered.

    Raises `RejectedError` if the cluster refuses the instance, and `UnavailableError` after `timeout`. With
    `wait=False`, it returns at once and keeps trying in the background.
    """
    return Registration(service, options)


def discover(service: str, **options: Unpack[DiscoverOptions]) -> Discovery:
    """Lists the serving instances of a service, and keeps the list up to date.

    Raises `RejectedError` if the cluster refuses the call, and `UnavailableError` after `timeout` unless a node or
    the cache file has an older list. A service without instances has an empty list.
    """
    return Discovery(service, options)._start()


_discoveries: weakref.WeakSet[Discovery] = weakref.WeakSet()


def _after_fork() -> None:
    for discovery in _discoveries:
        discovery._worker.forget_tasks()
        discovery._is_following = not discovery._worker.has_list


def _resume_all() -> None:
    """Runs at the time of the fork, when the lists are still current. Without hooks, each resumes on its first use."""
    for discovery in _discoveries:
        if not discovery._is_following and not discovery._worker.is_closed:
            discovery._is_following = True
            _thread.submit(discovery._worker.resume())


_fork.on_fork(_after_fork)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_resume_all)
