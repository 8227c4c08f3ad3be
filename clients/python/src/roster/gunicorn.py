"""Registers a gunicorn server from its master, for as long as its workers can serve.

    # gunicorn.conf.py
    pre_fork = roster.gunicorn.register("web", port=8000)

The server has one record, which a reload with SIGHUP leaves alone. After SIGUSR2, the record stays with the old master
until that has ended, so neither the upgrade nor its rollback interrupts the service.
"""

import mmap
import selectors
import time
from collections.abc import Callable
from typing import Any, Unpack
from weakref import WeakKeyDictionary

from . import _exit, _thread
from ._options import RegisterOptions
from ._registration import check_server_options
from ._sync import Registration

__all__ = ["register"]

_POLL_INTERVAL_S = 0.05


def register(service: str, **options: Unpack[RegisterOptions]) -> Callable[[Any, Any], None]:
    """Returns a function for the setting `pre_fork`. It takes the options of `roster.register`, and needs a port."""
    check_server_options(service, options)

    def pre_fork(server: Any, worker: Any) -> None:
        if not hasattr(server, "_roster"):
            server._roster = _Master(server)
        server._roster.add_worker(service, options, worker)

    return pre_fork


class _Record:
    """One record, and the workers that serve it."""

    def __init__(self, service: str, options: RegisterOptions) -> None:
        self.service = service
        self.options = options
        # The last configuration that asked for this record. Each reload creates a new one.
        self.config: object = None
        self.registration: Registration | None = None
        self._has_started: WeakKeyDictionary[Any, mmap.mmap] = WeakKeyDictionary()
        self._served_at = 0.0
        self._is_up = True

    def add_worker(self, worker: Any) -> None:
        """Watches for the worker's first heartbeat, which follows the import and an ASGI application's startup."""
        has_started = self._has_started[worker] = mmap.mmap(-1, 1)
        notify = worker.notify

        def report_and_notify() -> None:
            has_started[0] = 1
            notify()

        worker.notify = report_and_notify

    def refresh(self, server: Any) -> None:
        can_serve = any(self._has_started[it][0] for it in server.WORKERS.values() if it in self._has_started)
        if can_serve:
            self._served_at = time.monotonic()
        if self.registration is None:
            if can_serve:
                self.registration = Registration(self.service, {**self.options, "wait": False})
            return
        # Connections wait in the backlog while workers are being replaced.
        is_replacing = server.num_workers > 0 and time.monotonic() - self._served_at < server.cfg.graceful_timeout
        is_up = can_serve or is_replacing or server.reexec_pid != 0
        if is_up != self._is_up:
            self._is_up = is_up
            status = self.options.get("status", "up") if is_up else "down"
            # The master must not wait for the cluster.
            _thread.submit(self.registration._inner.update(status=status))


class _Master:
    """Extends two methods of gunicorn's arbiter, which has hooks neither for its main loop nor before it stops."""

    def __init__(self, server: Any) -> None:
        self._server = server
        self._records: list[_Record] = []
        self._manage_workers, server.manage_workers = server.manage_workers, self._refresh
        self._stop, server.stop = server.stop, self._leave_and_stop

    def add_worker(self, service: str, options: RegisterOptions, worker: Any) -> None:
        record = next((it for it in self._records[::-1] if (it.service, it.options) == (service, options)), None)
        if record is None or (record.registration and record.registration._inner._is_retired):
            record = _Record(service, options)
            self._records.append(record)
        record.config = self._server.cfg
        record.add_worker(worker)

    def _refresh(self) -> None:
        self._manage_workers()
        if self._server.master_pid:
            return
        current = [record for record in self._records if record.config is self._server.cfg]
        outdated = _registrations([record for record in self._records if record not in current])
        for registration in outdated:
            registration._inner._retire()
        for record in current:
            record.refresh(self._server)
        if all(record.registration and record.registration.state == "registered" for record in current):
            self._records = current
            for registration in outdated:
                _thread.submit(registration._inner.close())

    def _leave_and_stop(self, graceful: bool = True) -> None:
        registrations, self._records = _registrations(self._records), []
        if self._server.reexec_pid:
            # The leases bridge the moment between this master's exit and the new one's registration.
            for registration in registrations:
                _exit.untrack(registration._inner)
        else:
            for registration in registrations:
                if graceful:
                    registration.drain()
                registration.close()
            if graceful and any(it._inner._is_enabled for it in registrations):
                self._wait_for_backlog()
        self._stop(graceful)

    def _wait_for_backlog(self) -> None:
        """Lets the workers accept the connections that are waiting, which closing the port would reset."""
        deadline = time.monotonic() + self._server.cfg.graceful_timeout
        with selectors.DefaultSelector() as selector:
            for listener in self._server.LISTENERS:
                selector.register(listener.fileno(), selectors.EVENT_READ)
            while self._server.WORKERS and selector.select(0) and time.monotonic() < deadline:
                time.sleep(_POLL_INTERVAL_S)


def _registrations(records: list[_Record]) -> list[Registration]:
    return [record.registration for record in records if record.registration is not None]
