"""A candidate for a lock or an election, with the keys of `roster lock` and of etcd's `concurrency` package.

Each candidate creates the key `NAME/LEASE` under its lease. The key with the lowest `create_revision` holds the lock.
Each waiter watches only its predecessor, so a release wakes one process.
"""

import asyncio
import os
import socket
from collections.abc import Callable, Coroutine
from typing import Any

from .. import _api as pb
from .. import _options
from .._clock import now
from .._errors import Error, RejectedError, UnavailableError
from .._session import use_session
from .._shutdown import STEP_TIMEOUT_S
from .._tasks import ignore_result, log, spawn
from . import requests
from .changes import wait_for_deletion
from .client import KeyClient, described_as, use_client
from .entry import decode_key, encode_key, encode_value
from .errors import LockBusyError, LockLostError
from .lease import LockLease
from .methods import RANGE, REVOKE_LEASE, TXN
from .options import LockOptions, key_config, optional_seconds

_DEFAULT_TTL_S = 15.0
_TTL_MAX_S = 24 * 3600.0
# A caller whose time is up waits this long for the cleanup, which then goes on in the background.
CLEANUP_WAIT_S = 1.0
# The cleanup is unlikely to succeed if the cluster has just been unavailable.
_OUTAGE_CLEANUP_WAIT_S = 0.1
_KEY_GONE = "its key was deleted, or its lease has ended"
_OVERDUE = "its lease wasn't renewed in time"


class Candidate:
    def __init__(self, name: str, options: LockOptions) -> None:
        self.name = name
        self._encoded_name = encode_key(name, "name")
        self.config = key_config(options, LockOptions.__optional_keys__)
        self.wait_s = optional_seconds("wait", options.get("wait"))
        self.release_timeout_s = min(self.config.timeout_s, STEP_TIMEOUT_S)
        self._ttl_s = _options.seconds("ttl", options.get("ttl", _DEFAULT_TTL_S), 1, _TTL_MAX_S)
        self._value = encode_value(options.get("value", f"{socket.gethostname()}:{os.getpid()}"))
        self.key = b""
        self.token = 0
        self._pid: int | None = None
        self._granting: asyncio.Task[LockLease] | None = None
        self._leaving: asyncio.Task[None] | None = None
        self._tasks: list[asyncio.Task[None]] = []
        # Set once the lock has been acquired.
        self._held_lease: LockLease | None = None
        self._loss: str | None = None
        self._renewed = asyncio.Event()
        self.ended = asyncio.Event()

    @property
    def was_acquired(self) -> bool:
        return self._held_lease is not None

    @property
    def is_released(self) -> bool:
        return self._leaving is not None

    @property
    def is_inherited(self) -> bool:
        return self._pid not in (None, os.getpid())

    def loss(self) -> str | None:
        """Returns the reason why the candidacy has ended, which is final. It needs no running event loop."""
        if self.is_inherited:
            return f"it belongs to the parent process {self._pid}"
        if self._loss is None and self._held_lease is not None and self._held_lease.remaining_s() <= 0:
            self._loss = _OVERDUE
        return self._loss

    async def acquire(self) -> None:
        if self._pid is not None or self.is_released:
            raise Error(f"cannot acquire the lock {self.name} twice: call lock() for each use")
        self._pid = os.getpid()
        with described_as(f"acquire the lock {self.name}"), use_client(self.config) as client:
            try:
                # In a task, so that `_end` can interrupt it.
                campaign = spawn(self._campaign(client))
                ignore_result(campaign)
                self._tasks.append(campaign)
                await asyncio.wait([campaign])
                if loss := self.loss():
                    raise LockLostError(f"lost its place in the queue: {loss}")
                campaign.result()
            except (Exception, asyncio.CancelledError) as error:
                wait_s = _OUTAGE_CLEANUP_WAIT_S if isinstance(error, UnavailableError) else CLEANUP_WAIT_S
                await asyncio.wait([self._begin_leaving()], timeout=wait_s)
                raise

    async def release(self) -> None:
        """Leaves the queue. That goes on if the caller is cancelled."""
        await asyncio.shield(self._begin_leaving())

    def _begin_leaving(self) -> asyncio.Task[None]:
        if self._leaving is None:
            self._leaving = spawn(self._leave())
            self._end("it was released")
        return self._leaving

    async def _campaign(self, client: KeyClient) -> None:
        started_at = now()
        deadline = started_at + self.config.timeout_s
        # `_leave` needs the id of the lease, even if this task is cancelled.
        self._granting = spawn(LockLease.grant(client, self._ttl_s, deadline))
        ignore_result(self._granting)
        lease = await asyncio.shield(self._granting)
        self._end_after(lambda client: lease.keep_alive(client, self._on_renewal), _KEY_GONE)
        await self._join(client, lease, deadline)
        self._end_after(lambda client: wait_for_deletion(client, self.key, self.token), _KEY_GONE)

        ahead = self._predecessor(await client.call(RANGE, self._queue_request(), deadline))
        if ahead is not None and not ahead.lease and self.wait_s is None:
            log.warning("waiting for the lock %s: %s", self.name, _obstacle(ahead))
        if ahead is not None and self.wait_s is not None:
            deadline = started_at + self.wait_s
        try:
            async with asyncio.timeout(None if self.wait_s is None else deadline - now()):
                await self._wait_for_turn(client, lease, ahead)
        except TimeoutError:
            if ahead is None:
                raise UnavailableError("timed out: no response from a quorum") from None
            raise LockBusyError(_obstacle(ahead)) from None
        self._held_lease = lease
        self._end_after(lambda _: lease.wait_until_remaining(0), _OVERDUE)

    async def _join(self, client: KeyClient, lease: LockLease, deadline: float) -> None:
        """Creates the key. A repeated attempt only reads it, and a late one fails with the lease."""
        self.key = b"%s/%x" % (self._encoded_name, lease.etcd_id)
        request = pb.EtcdTxnRequest(compare=[requests.created_at(self.key, 0)])
        request.success.add(request_put=pb.EtcdPutRequest(key=self.key, value=self._value, lease=lease.etcd_id))
        request.failure.add(request_range=requests.without_value(self.key))
        try:
            response = await client.call(TXN, request, deadline)
        except RejectedError as error:
            if error.reason == "NOT_FOUND":
                self._end(_KEY_GONE)
            raise
        existing = response.responses[0].response_range.kvs
        self.token = existing[0].create_revision if existing else response.header.revision

    async def _wait_for_turn(self, client: KeyClient, lease: LockLease, ahead: pb.EtcdKeyValue | None) -> None:
        """Waits until the candidate is first and has half of its TTL left. Outlasts an outage."""
        while ahead is not None or lease.remaining_s() < lease.ttl_s / 2:
            if ahead is not None:
                await wait_for_deletion(client, ahead.key, ahead.create_revision)
            else:
                self._renewed.clear()
                await self._renewed.wait()
            ahead = self._predecessor(await client.call(RANGE, self._queue_request(), has_succeeded=True))

    def _queue_request(self) -> pb.EtcdRangeRequest:
        """Returns a request for the candidate's own key and the one before it."""
        request = requests.queue(self._encoded_name, pb.EtcdRangeRequest.DESCEND, limit=2)
        request.max_create_revision = self.token
        request.keys_only = True
        return request

    def _predecessor(self, queue: pb.EtcdRangeResponse) -> pb.EtcdKeyValue | None:
        if not queue.kvs or (queue.kvs[0].key, queue.kvs[0].create_revision) != (self.key, self.token):
            raise LockLostError(f"lost its place in the queue: {_KEY_GONE}")
        return queue.kvs[1] if len(queue.kvs) > 1 else None

    def _on_renewal(self) -> None:
        self._renewed.set()
        if loss := self.loss():
            self._end(loss)

    def _end_after(self, event: Callable[[KeyClient], Coroutine[Any, Any, None]], reason: str) -> None:
        async def monitor() -> None:
            with use_client(self.config) as client:
                await event(client)

        def on_done(task: asyncio.Task[None]) -> None:
            self._end("its event loop is stopping" if task.cancelled() else str(task.exception() or reason))

        self._tasks.append(spawn(monitor()))
        self._tasks[-1].add_done_callback(on_done)

    def _end(self, reason: str) -> None:
        """Stops renewing the lease, but doesn't revoke it: the holder may still be working."""
        if self.ended.is_set():
            return
        self._loss = self._loss or reason
        if self.was_acquired and not self.is_released:
            log.warning("lost the lock %s: %s", self.name, self._loss)
        self.ended.set()
        for task in self._tasks:
            task.cancel()

    async def _leave(self) -> None:
        if self._granting is None:
            return
        with use_session(self.config) as session:
            client = KeyClient(session.nodes)
            timeout_s = session.shutdown.step_timeout_s(self.config.timeout_s)
            deadline = now() + timeout_s
            await asyncio.wait([self._granting, *self._tasks], timeout=timeout_s)
            self._granting.cancel()
            if not self._granting.done() or self._granting.cancelled() or self._granting.exception():
                return
            try:
                await client.call(REVOKE_LEASE, pb.RevokeLeaseRequest(lease_id=self._granting.result().id), deadline)
                if self.was_acquired:
                    # The holder may have detached the key from the lease by overwriting it.
                    await client.call(TXN, pb.EtcdTxnRequest(success=[requests.delete(self.key)]), deadline)
                session.shutdown.on_success()
            except Error as error:
                if isinstance(error, UnavailableError):
                    session.shutdown.on_timeout()
                log.warning("cannot release the lock %s; leaving its lease to expire: %s", self.name, error)


def _obstacle(ahead: pb.EtcdKeyValue) -> str:
    if ahead.lease:
        return "it has another holder"
    return f"it is blocked by the key {decode_key(ahead.key)}, which has no lease; delete that, or use another name"
