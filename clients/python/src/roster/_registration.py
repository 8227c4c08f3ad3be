"""Keeps one instance registered.

One task sends all writes in order, and repeats each until a node responds. Otherwise, a delayed request could overwrite
a newer record. The instance is only registered again if its lease is gone, because that undoes an operator's changes.
"""

import asyncio
import time
import warnings
from collections import deque
from collections.abc import Callable, Generator
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Literal, Self, Unpack

from . import _api as pb
from . import _exit, _failure, _options, _record, _survivor
from ._address import host_address, source_address, wait_for_new_address
from ._clock import now
from ._config import is_registration_enabled, load_config
from ._drain import Drain
from ._errors import Error, RejectedError, UnavailableError, UnreachableError
from ._node import DEREGISTER, REGISTER, UPDATE
from ._options import RegisterOptions, UpdateOptions
from ._renewer import Lease
from ._session import Session, use_session
from ._tasks import ignore_result, log, spawn, stop, wait_for

State = Literal["registering", "registered", "lost", "failed", "closed"]

_DEFAULT_TTL_S = 15.0
_TTL_MAX_S = 24 * 3600.0
# After a timeout or a cancellation, the caller waits this long for the deregistration, which then goes on.
_ABORT_WAIT_S = 0.1
_KEY_INTERVAL_S = 0.25
_ADDRESS_INTERVAL_S = 5.0
_VACANCY_INTERVAL_S = 1.0


@dataclass
class _Change:
    request: pb.UpdateRequest
    fields: frozenset[str]
    # 0 if the change waits for the return of a fenced instance.
    revision: asyncio.Future[int]


class Registration:
    """An instance that is kept registered. Await it, or use it with `async with`."""

    _session: Session
    _is_unused = False

    def __init__(self, service: str, options: RegisterOptions) -> None:
        _options.reject_unknown(options, RegisterOptions.__optional_keys__)
        self._config = load_config(options)
        self._record = _record.new_record(self._config.namespace, service, options)
        self._ttl_s = round(_options.seconds("ttl", options.get("ttl", _DEFAULT_TTL_S), 1, _TTL_MAX_S), 3)
        self._waits = _options.boolean("wait", options.get("wait", True))
        self._is_enabled = is_registration_enabled(options.get("enabled"))
        if not self._record.address and all(it.scheme == "unix" for it in self._config.endpoints):
            raise ValueError("missing address: it can't be detected through a Unix socket")
        self._detects_address = not self.address
        self._has_route = not self._detects_address
        self._has_default_id = not self.id
        # The incarnation to deregister. `None` while a successor has the id.
        self._sent_incarnation: int | None = None
        self._is_fenced = False
        self._is_retired = False
        self._removals: list[asyncio.Task[None]] = []
        self._resources = ExitStack()
        self._lease: Lease | None = None
        self._changes: deque[_Change] = deque()
        self._error: Error | None = None
        self._has_failed = False
        self._failure = ""
        self._wakeup = asyncio.Event()
        self._settled = asyncio.Event()
        self._starting: asyncio.Task[None] | None = None
        self._running: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._is_unused = True

    def __del__(self) -> None:
        if self._is_unused:
            warnings.warn(f"the registration of {self._name()} was never awaited", RuntimeWarning, stacklevel=2)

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
        if not self._is_enabled:
            return "registered"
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
        if not self._is_enabled and self._closing is None:
            _record.new_update(fields)
            return
        revision = self._submit(fields)
        await asyncio.wait([revision], timeout=self._config.timeout_s)
        if not revision.done():
            raise self._timeout_error("update")
        revision.result()

    async def drain(self) -> bool:
        """Takes the instance out of service, and waits up to 5 s until its watchers know. Returns True if they do."""
        if not self._is_enabled:
            return self._closing is None
        if self._running is None or self.state in ("failed", "closed"):
            return False
        revision = self._submit({"status": "draining"})
        if self._lease is None:
            # The cluster has never responded, so waiting would only delay the exit.
            return False
        drain = Drain(self._session, self._record.key, self._last_error)
        return await drain.wait(asyncio.shield(revision), self._config.timeout_s)

    async def close(self, *, failure: str | None = None) -> None:
        """Deregisters the instance. Without a cluster, gives up within 5 s and lets the lease expire.

        With a `failure`, the history shows a crash with that cause, and a service without other instances is lost.
        """
        if failure is not None and self._closing is None:
            self._failure = _failure.valid_cause(failure)
        await asyncio.shield(self._begin_close())

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if self._closing is not None:
            raise Error(f"the registration of {self._name()} is closed")
        self._is_unused = False
        self._starting = self._starting or spawn(self._start())
        ignore_result(self._starting)
        try:
            await asyncio.wait([self._starting])
            if self._starting.cancelled():
                raise self._final_error()
            self._starting.result()
        except (UnavailableError, asyncio.CancelledError):
            await asyncio.wait([self._begin_close()], timeout=_ABORT_WAIT_S)
            raise
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, _type: object = None, error: BaseException | None = None, *_: object) -> None:
        await self.close(failure=_failure.cause_of(error))

    def __repr__(self) -> str:
        return f"<Registration {self._name()}: {self.state}>"

    def _retire(self) -> None:
        """Announces a successor. The record is kept until that replaces it, and isn't registered again."""
        self._is_retired = True

    def _exit_handle(self) -> _exit.Closable:
        """Returns the object that SIGTERM drains and closes."""
        return self

    async def _claim_id(self, instance_id: str) -> str | None:
        """Returns this process's variant of an id, or `None` if it has to wait for one."""
        return instance_id

    async def _start(self) -> None:
        if not self._is_enabled:
            self._record.address = self.address or "127.0.0.1"
            self._record.key.id = self.id or _record.default_id(self._record)
            log.warning("registration is turned off; not registering %s", self._name())
            return
        deadline = now() + self._config.timeout_s
        self._session = self._resources.enter_context(use_session(self._config))
        has_tried_key = asyncio.Event()
        self._running = spawn(self._run(has_tried_key))
        _exit.track(self._exit_handle())
        _exit.postpone_sigterm()
        if not await wait_for(has_tried_key, self._config.timeout_s) and not self._has_route:
            self._error = UnavailableError("cannot detect this host's address: no answer from DNS")
        if self._waits and not await self._settle(deadline - now()):
            raise self._timeout_error("register")

    async def _complete_key(self, on_error: Callable[[Error], None]) -> bool:
        """Fills in the address and the id, unless no node's name resolves. In Docker, a stopped node's name doesn't."""
        try:
            if not self.address:
                source = await source_address(self._session.nodes)
                self._has_route = True
                self._record.address = await host_address(self._session.nodes, source, on_error)
        except UnavailableError as error:
            self._error = error
            return False
        instance_id = await self._claim_id(_record.default_id(self._record) if self._has_default_id else self.id)
        self._record.key.id = instance_id or self.id
        return instance_id is not None

    async def _settle(self, timeout_s: float) -> bool:
        """Waits for the outcome of the first Register call. Returns False after a timeout, and raises a rejection."""
        is_settled = await wait_for(self._settled, timeout_s)
        if self._has_failed and self._error is not None:
            raise self._error
        return is_settled

    async def _run(self, has_tried_key: asyncio.Event) -> None:
        def on_error(error: Error) -> None:
            self._on_error(error)
            has_tried_key.set()

        try:
            while not await self._complete_key(on_error):
                has_tried_key.set()
                await asyncio.sleep(_KEY_INTERVAL_S)
            has_tried_key.set()
            while address := await self._keep_until_moved():
                await self._move_to(address)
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

    async def _keep_until_moved(self) -> str | None:
        """Keeps the instance registered. Returns the host's new address, or `None` once a retired record is gone."""
        tasks: list[asyncio.Task[Any]] = [spawn(self._keep_registered())]
        if self._detects_address:
            interval_s = min(_ADDRESS_INTERVAL_S, self._ttl_s / 3)
            tasks.append(spawn(wait_for_new_address(self._session.nodes, self.address, interval_s)))
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            address: str | None = next(task for task in tasks if task.done()).result()
            return address
        finally:
            for task in tasks:
                ignore_result(task)
                task.cancel()
            await asyncio.wait(tasks)

    async def _move_to(self, address: str) -> None:
        log.warning("this host no longer has the address %s; moving %s to %s", self.address, self._name(), address)
        # Connections from the lost address hang.
        self._session.nodes.disconnect()
        self._record.address = address
        # An explicit id keeps its incarnation, or it would fence a successor on another host.
        if self._has_default_id:
            self._record.incarnation = max(time.time_ns(), self._record.incarnation + 1)
            self._start_removal()
            await self._complete_key(self._on_error)

    async def _keep_registered(self) -> None:
        while not self._is_retired:
            try:
                lease = await self._register(self._record.incarnation)
            except RejectedError as error:
                is_first = not self._settled.is_set()
                if not _survivor.may_return(self._record, error, is_first):
                    raise
                if self._waits and is_first and not await _survivor.is_vacant(self._session.nodes, self._record):
                    raise
                lease = await self._outlast_successor(error)
            self._session.renewer.add(lease)
            try:
                await self._send_changes(lease)
            finally:
                lease.has_ended = True
                self._session.renewer.remove(lease)
            log.info("the lease has ended: %s", self._name())

    async def _outlast_successor(self, fenced: Error) -> Lease:
        """Registers the instance again once no other process has its id."""
        log.warning("another process has registered %s; waiting until it has gone: %s", self._name(), fenced)
        fence = _survivor.fence(fenced)
        interval_s = min(_VACANCY_INTERVAL_S, self._ttl_s / 3)
        while True:
            self._error, self._sent_incarnation, self._is_fenced = fenced, None, True
            self._apply_changes_locally()
            try:
                await _survivor.wait_until_vacant(self._session.nodes, self._record, interval_s)
            finally:
                self._is_fenced = False
            try:
                return await self._register(_survivor.incarnation_after(fence), expected_mod_revision=0)
            except RejectedError as error:
                if error.reason != "REVISION_MISMATCH" and _survivor.fence(error) <= fence:
                    raise
                fence = max(fence, _survivor.fence(error))

    def _apply_changes_locally(self) -> None:
        while self._changes:
            change = self._changes.popleft()
            _record.remove_others(change.request, self._record, change.fields)
            _record.apply_update(self._record, change.request)
            change.revision.set_result(0)

    async def _register(self, incarnation: int, expected_mod_revision: int | None = None) -> Lease:
        request = pb.RegisterRequest(
            instance=self._record, expected_mod_revision=expected_mod_revision, request_id=_record.request_id()
        )
        request.instance.incarnation = self._sent_incarnation = incarnation
        request.own_lease.ttl.FromMilliseconds(round(self._ttl_s * 1000))
        # A retry may return the result of the first attempt, so the lease is counted from that one.
        sent_at = now()
        response = await self._session.nodes.call(REGISTER, request, self._on_error, self._settled.is_set())
        self._record.incarnation = incarnation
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
        """Sends the first change of the queue. Returns False if the instance is gone or replaced."""
        request = change.request
        request.key.CopyFrom(self._record.key)
        request.incarnation = self._record.incarnation
        request.request_id = _record.request_id()
        _record.remove_others(request, self._record, change.fields)
        try:
            response = await self._session.nodes.call(UPDATE, request, self._on_error, has_succeeded=True)
        except RejectedError as error:
            if error.reason in ("INSTANCE_NOT_FOUND", "FENCED"):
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
        if self._is_fenced:
            self._apply_changes_locally()
        self._wakeup.set()
        return change.revision

    def _begin_close(self) -> asyncio.Task[None]:
        self._is_unused = False
        self._closing = self._closing or spawn(self._close())
        return self._closing

    async def _close(self) -> None:
        try:
            await stop(self._starting)
            may_exist = self._running is not None and not self._running.done()
            await stop(self._running)
            if may_exist:
                self._start_removal()
            await asyncio.gather(*self._removals)
        finally:
            self._release()

    def _release(self) -> None:
        for removal in self._removals:
            removal.cancel()
        self._removals = []
        self._resources.close()
        _exit.untrack(self._exit_handle())

    def _start_removal(self) -> None:
        """Deregisters the current id in the background. It may exist even if its Register call has had no response."""
        incarnation, self._sent_incarnation = self._sent_incarnation, None
        if incarnation is not None:
            request = pb.DeregisterRequest(
                key=self._record.key, incarnation=incarnation, failure=self._failure, request_id=_record.request_id()
            )
            self._removals = [task for task in self._removals if not task.done()]
            self._removals.append(spawn(self._deregister(request, self._name())))

    async def _deregister(self, request: pb.DeregisterRequest, name: str) -> None:
        nodes, shutdown = self._session.nodes, self._session.shutdown
        unreachable = 0
        cause: Error = nodes.no_response()

        def give_up_without_nodes(error: Error) -> None:
            nonlocal unreachable, cause
            cause = error
            unreachable = unreachable + 1 if isinstance(error, UnreachableError) else 0
            if unreachable >= len(nodes):
                raise error

        try:
            async with asyncio.timeout(shutdown.step_timeout_s(self._config.timeout_s)):
                await nodes.call(DEREGISTER, request, give_up_without_nodes)
            shutdown.on_success()
            return
        except TimeoutError:
            shutdown.on_timeout()
            cause = UnavailableError(f"timed out: {cause}")
        except Error as error:
            cause = error
        if self._lease is not None and cause.reason != "FENCED":
            log.warning("cannot deregister %s; its lease will expire: %s", name, cause)

    def _on_error(self, error: Error) -> None:
        # A node's own explanation says more than a connection error of another node.
        if error.reason or self._error is None or not self._error.reason:
            self._error = error

    def _last_error(self) -> Error:
        return self._error or self._session.nodes.no_response()

    def _timeout_error(self, action: str) -> UnavailableError:
        cause = self._last_error()
        message = f"cannot {action} {self._name()} within {self._config.timeout_s:g} s: {cause}"
        return UnavailableError(message, cause.reason)

    def _final_error(self) -> Error:
        if self._has_failed and self._error is not None:
            return self._error
        return Error(f"the registration of {self._name()} is {'closed' if self._starting else 'not started'}")

    def _name(self) -> str:
        return f"{self._record.key.service}/{self.id}".removesuffix("/")


def check_server_options(service: str, options: RegisterOptions) -> None:
    """Reports invalid options of a server that is registered later."""
    if "wait" in options:
        raise TypeError("unknown option 'wait': the application always starts, even without a cluster")
    Registration(service, options)._is_unused = False
    if "port" not in options and not options.get("ports"):
        raise TypeError("missing option 'port': pass the port on which the server listens")
