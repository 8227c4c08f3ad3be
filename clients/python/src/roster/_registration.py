"""Keeps one instance registered.

One task sends all writes in order, and repeats each until a node responds. Otherwise, a delayed request could overwrite
a newer record. The instance is only registered again if its lease is gone, because that undoes an operator's changes.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Literal, Self, Unpack

from . import _api as pb
from . import _exit, _options, _record
from ._clock import now
from ._config import load_config
from ._drain import wait_for_watchers
from ._errors import Error, RejectedError, UnavailableError, UnreachableError
from ._node import DEREGISTER, REGISTER, UPDATE
from ._options import RegisterOptions, UpdateOptions
from ._renewer import Lease
from ._session import Session, use_session
from ._tasks import ignore_result, log, spawn, stop, wait_for

State = Literal["registering", "registered", "lost", "failed", "closed"]

_DEFAULT_TTL_S = 15.0
_TTL_MAX_S = 24 * 3600.0
_CLOSE_TIMEOUT_S = 5.0
_RESOLVE_INTERVAL_S = 0.5


@dataclass
class _Change:
    request: pb.UpdateRequest
    fields: frozenset[str]
    revision: asyncio.Future[int]


class Registration:
    """An instance that is kept registered. Await it, or use it with `async with`."""

    _session: Session

    def __init__(self, service: str, options: RegisterOptions, adapt_id: Callable[[str], str] = str) -> None:
        _options.reject_unknown(options, RegisterOptions.__optional_keys__)
        self._config = load_config(options)
        self._record = _record.new_record(self._config.namespace, service, options)
        self._ttl_s = round(_options.seconds("ttl", options.get("ttl", _DEFAULT_TTL_S), 1, _TTL_MAX_S), 3)
        self._waits = options.get("wait", True)
        if not isinstance(self._waits, bool):
            raise TypeError(f"invalid wait {self._waits!r}: expected a bool")
        if not self._record.address and all(it.scheme == "unix" for it in self._config.endpoints):
            raise ValueError("missing address: it can't be detected through a Unix socket")
        self._adapt_id = adapt_id
        self._has_key = False
        self._resources = ExitStack()
        self._lease: Lease | None = None
        self._changes: deque[_Change] = deque()
        self._error: Error | None = None
        self._has_failed = False
        self._wakeup = asyncio.Event()
        self._settled = asyncio.Event()
        self._starting: asyncio.Task[None] | None = None
        self._running: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None

    @property
    def id(self) -> str:
        """The id of the instance within its service."""
        return self._record.key.id

    @property
    def address(self) -> str:
        """The host name or IP address that other programs connect to."""
        return self._record.address

    @property
    def state(self) -> State:
        """`lost` means that no renewal was acknowledged in time. Only `failed` and `closed` are final."""
        lease = self._lease
        if self._closing is not None:
            return "closed"
        if self._has_failed:
            return "failed"
        if lease is None or lease.has_ended:
            return "registering"
        return "registered" if lease.is_valid() else "lost"

    @property
    def error(self) -> Error | None:
        """The reason for the state `failed`, or the last error of a write that is still being retried."""
        return self._error

    async def update(self, **fields: Unpack[UpdateOptions]) -> None:
        """Changes the given fields, and waits until the cluster has stored them. After an `UnavailableError`, the
        change is still sent in the background."""
        _options.reject_unknown(fields, UpdateOptions.__optional_keys__)
        revision = self._submit(fields)
        await asyncio.wait([revision], timeout=self._config.timeout_s)
        if not revision.done():
            raise self._timeout_error("update")
        revision.result()

    async def drain(self) -> bool:
        """Takes the instance out of service, and waits up to 5 s until its watchers know. Returns True if they do."""
        if self._running is None or self.state in ("failed", "closed"):
            return False
        revision = self._submit({"status": "draining"})
        if self._lease is None:
            # The cluster has never responded, so waiting would only delay the exit.
            return False
        return await wait_for_watchers(self._session.nodes, self._record.key, asyncio.shield(revision))

    async def close(self) -> None:
        """Deregisters the instance. Without a cluster, gives up within 5 s and lets the lease expire."""
        self._closing = self._closing or spawn(self._close())
        await asyncio.shield(self._closing)

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if self._closing is not None:
            raise Error(f"the registration of {self._name()} is closed")
        self._starting = self._starting or spawn(self._start())
        ignore_result(self._starting)
        try:
            await asyncio.wait([self._starting])
            if self._starting.cancelled():
                raise self._final_error()
            self._starting.result()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<Registration {self._name()}: {self.state}>"

    async def _start(self) -> None:
        self._session = self._resources.enter_context(use_session(self._config))
        await self._complete_key()
        self._running = spawn(self._run())
        _exit.track(self)
        _exit.postpone_sigterm()
        if self._waits and not await self._settle(self._config.timeout_s):
            raise self._timeout_error("register")

    async def _complete_key(self) -> None:
        """Fills in the address and the id, unless no node's name resolves. In Docker, a stopped node's name doesn't."""
        try:
            self._record.address = self._record.address or await self._session.nodes.local_address()
        except UnavailableError as error:
            self._error = error
            return
        self._record.key.id = self._adapt_id(self._record.key.id or _record.default_id(self._record))
        self._has_key = True

    async def _settle(self, timeout_s: float) -> bool:
        """Waits for the outcome of the first Register call. Returns False after a timeout, and raises a rejection."""
        is_settled = await wait_for(self._settled, timeout_s)
        if self._has_failed and self._error is not None:
            raise self._error
        return is_settled

    def _is_starting(self) -> bool:
        return self._record.status == pb.Instance.STARTING and self.state not in ("failed", "closed")

    async def _run(self) -> None:
        try:
            while not self._has_key:
                await asyncio.sleep(_RESOLVE_INTERVAL_S)
                await self._complete_key()
            while True:
                lease = await self._register()
                self._session.renewer.add(lease)
                try:
                    await self._send_changes(lease)
                finally:
                    self._session.renewer.remove(lease)
                log.info("the lease has ended; registering again: %s", self._name())
        except Error as error:
            self._error = RejectedError(f"cannot register {self._name()}: {error}", error.reason)
            self._has_failed = True
            if self._settled.is_set() or not self._waits:
                log.error("%s", self._error)
            self._settled.set()
        finally:
            while self._changes:
                self._changes.popleft().revision.set_exception(self._final_error())
            if self._closing is None:
                self._release()

    async def _register(self) -> Lease:
        request = pb.RegisterRequest(instance=self._record, request_id=_record.request_id())
        request.own_lease.ttl.FromMilliseconds(round(self._ttl_s * 1000))
        # A retry may return the result of the first attempt, so the lease is counted from that one.
        sent_at = now()
        response = await self._session.nodes.call(REGISTER, request, self._on_error, self._settled.is_set())
        cluster_id = response.header.cluster_id
        self._lease = Lease(response.instance.lease_id, cluster_id, self._ttl_s, sent_at, self._wakeup.set)
        self._error = None
        self._settled.set()
        return self._lease

    async def _send_changes(self, lease: Lease) -> None:
        """Sends the application's changes until the instance must be registered again."""
        while not lease.has_ended:
            if self._changes:
                lease.has_ended |= not await self._send_change(self._changes[0])
            else:
                self._wakeup.clear()
                await self._wakeup.wait()
        if lease.rejection is not None:
            raise lease.rejection

    async def _send_change(self, change: _Change) -> bool:
        """Sends the first change of the queue. Returns False if the instance is gone."""
        request = change.request
        request.key.CopyFrom(self._record.key)
        request.incarnation = self._record.incarnation
        request.request_id = _record.request_id()
        _record.remove_others(request, self._record, change.fields)
        try:
            response = await self._session.nodes.call(UPDATE, request, self._on_error, has_succeeded=True)
        except RejectedError as error:
            if error.reason == "INSTANCE_NOT_FOUND":
                return False
            if error.reason != "INVALID_FIELD":
                raise
            change.revision.set_exception(RejectedError(f"cannot update {self._name()}: {error}", error.reason))
        else:
            _record.apply_update(self._record, request)
            change.revision.set_result(response.header.revision)
        self._error = None
        self._changes.popleft()
        return True

    def _submit(self, fields: UpdateOptions) -> asyncio.Future[int]:
        request = _record.new_update(fields)
        if self._running is None or self._running.done() or self._closing is not None:
            raise self._final_error()
        if fields.keys() == {"status"}:
            # If the instance has to be registered again first, it must not return to service in between.
            self._record.status = request.status
        change = _Change(request, frozenset(fields), asyncio.get_running_loop().create_future())
        ignore_result(change.revision)
        self._changes.append(change)
        self._wakeup.set()
        return change.revision

    async def _close(self) -> None:
        await stop(self._starting)
        # Even a registration that is still waiting for its first response may exist.
        may_exist = self._has_key and self._running is not None and not self._running.done()
        await stop(self._running)
        try:
            if may_exist:
                await self._deregister()
        except (Error, TimeoutError) as error:
            if self._lease is not None and getattr(error, "reason", None) != "FENCED":
                log.warning("cannot deregister %s; its lease will expire: %s", self._name(), str(error) or "timed out")
        finally:
            self._release()

    def _release(self) -> None:
        self._resources.close()
        _exit.untrack(self)

    async def _deregister(self) -> None:
        nodes = self._session.nodes
        unreachable = 0

        def give_up_without_nodes(error: Error) -> None:
            nonlocal unreachable
            unreachable = unreachable + 1 if isinstance(error, UnreachableError) else 0
            if unreachable >= len(nodes):
                raise error

        request = pb.DeregisterRequest(
            key=self._record.key, incarnation=self._record.incarnation, request_id=_record.request_id()
        )
        async with asyncio.timeout(min(_CLOSE_TIMEOUT_S, self._config.timeout_s)):
            await nodes.call(DEREGISTER, request, give_up_without_nodes)

    def _on_error(self, error: Error) -> None:
        # A node's own explanation says more than a connection error of another node.
        if error.reason or self._error is None or not self._error.reason:
            self._error = error

    def _timeout_error(self, action: str) -> UnavailableError:
        message = f"cannot {action} {self._name()} within {self._config.timeout_s:g} s: {self._error or 'no response'}"
        return UnavailableError(message, self._error.reason if self._error else None)

    def _final_error(self) -> Error:
        if self._has_failed and self._error is not None:
            return self._error
        return Error(f"the registration of {self._name()} is {'closed' if self._starting else 'not started'}")

    def _name(self) -> str:
        return f"{self._record.key.service}/{self.id}".removesuffix("/")
