"""Renews all leases of a session in batches.

An acknowledged renewal guarantees a lease for one TTL, counted from the time at which the renewal was sent. An overdue
lease is still renewed, because leases don't expire while the cluster has no quorum.

Only leases with the same TTL share a call, because the shortest TTL decides how long a node waits for the commit. A
node rejects the whole call if the token may not renew one lease, so the leases of a rejected call continue one by one.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from . import _api as pb
from ._clock import backoff, now
from ._errors import Error, RejectedError, UnavailableError
from ._node import RENEW, Node
from ._nodes import Nodes
from ._patience import renewal_late_s
from ._tasks import log, spawn, wait_for

_BATCH_MAX = 10_000
# asyncio's timers stand still while the machine is suspended, so the renewer reads its own clock at least this often.
_SLEEP_MAX_S = 1.0
_EXPIRY_MARGIN_S = 0.1
_CLOCK_DRIFT = 0.01
# Lets a node hold a renewal for 2 % of its TTL, so that many share a log entry. A retry is too urgent for that.
_BACKGROUND = {"roster-background": "true"}


@dataclass(eq=False)
class Lease:
    """The lease of one instance."""

    id: int
    cluster_id: str
    ttl_s: float
    # A time before the last acknowledged grant or renewal was sent.
    sent_at: float
    on_end: Callable[[], None]
    has_ended: bool = False
    rejection: Error | None = None
    needs_own_call: bool = False

    def is_valid(self) -> bool:
        return not self.has_ended and now() < self.sent_at + self.ttl_s * (1 - _CLOCK_DRIFT) - _EXPIRY_MARGIN_S


async def send_renewal(nodes: Nodes, node: Node, ids: list[int], ttl_s: float, is_urgent: bool) -> pb.RenewResponse:
    request = pb.RenewRequest(lease_ids=ids)
    timeout_s = nodes.patience.renewal_timeout_s(now(), ttl_s)
    metadata = None if is_urgent else _BACKGROUND
    return await nodes.attempt(node, RENEW, request, timeout_s, renewal_late_s(ttl_s), metadata)


class Renewer:
    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self._groups: dict[float | Lease, _Group] = {}

    def add(self, lease: Lease) -> None:
        key = _group_key(lease)
        if key not in self._groups:
            self._groups[key] = _Group(self, lease.ttl_s)
        self._groups[key].add(lease)

    def remove(self, lease: Lease) -> None:
        key = _group_key(lease)
        if group := self._groups.get(key):
            group.leases.discard(lease)
            if not group.leases:
                self._groups.pop(key).task.cancel()

    def close(self) -> None:
        for group in self._groups.values():
            group.task.cancel()


def _group_key(lease: Lease) -> float | Lease:
    return lease if lease.needs_own_call else lease.ttl_s


class _Group:
    """Renews leases that can share a call."""

    def __init__(self, renewer: Renewer, ttl_s: float) -> None:
        self.leases: set[Lease] = set()
        self._renewer = renewer
        self._nodes = renewer.nodes
        self._ttl_s = ttl_s
        self._added = asyncio.Event()
        self.task = spawn(self._run())

    def add(self, lease: Lease) -> None:
        self.leases.add(lease)
        self._added.set()

    async def _run(self) -> None:
        failures = 0
        while self.leases:
            await self._wait_until_due()
            node = self._nodes.current
            try:
                await self._renew(node, self._next_batch(), is_retry=failures > 0)
                failures = 0
            except Error as error:
                failures += 1
                self._nodes.fail_over(node, error)
                if isinstance(error, RejectedError) and failures == 1:
                    log.warning("cannot renew leases: %s", error)
                await asyncio.sleep(backoff(failures, len(self._nodes), min(1.0, self._ttl_s / 10)))

    async def _wait_until_due(self) -> None:
        while True:
            self._added.clear()
            due_at = min((lease.sent_at + lease.ttl_s / 3 for lease in self.leases), default=float("inf"))
            if due_at <= now():
                return
            await wait_for(self._added, min(due_at - now(), _SLEEP_MAX_S))

    def _next_batch(self) -> list[Lease]:
        """Returns the leases that are at least half due. Renewing them early aligns their schedules."""
        time = now()
        batch = [lease for lease in self.leases if lease.sent_at + lease.ttl_s / 6 <= time]
        return sorted(batch, key=lambda lease: lease.sent_at + lease.ttl_s)[:_BATCH_MAX]

    async def _renew(self, node: Node, batch: list[Lease], is_retry: bool) -> None:
        sent_at = now()
        is_urgent = is_retry or not all(lease.is_valid() for lease in batch)
        try:
            response = await send_renewal(self._nodes, node, [lease.id for lease in batch], self._ttl_s, is_urgent)
        except RejectedError as error:
            if error.reason == "NOT_ALLOWED" and len(batch) > 1:
                self._separate(batch)
                return
            if self._nodes.is_temporary(error, has_succeeded=True):
                raise
            for lease in batch:
                self._end(lease, error)
            return
        results = {result.lease_id: result for result in response.results}
        is_confirmed = True
        for lease in batch:
            result = results.get(lease.id, pb.RenewResult())
            # A restored cluster still has the lease, but may have an older record.
            if response.header.cluster_id != lease.cluster_id or result.outcome == pb.RenewResult.NOT_FOUND:
                self._end(lease)
            elif result.outcome != pb.RenewResult.RENEWED:
                is_confirmed = False
            elif result.instances == 0:
                self._end(lease)
            else:
                lease.sent_at = sent_at
        if not is_confirmed:
            raise UnavailableError(f"{node.endpoint} could not confirm a renewal in time")

    def _separate(self, batch: list[Lease]) -> None:
        for lease in self.leases.intersection(batch):
            self._renewer.remove(lease)
            lease.needs_own_call = True
            self._renewer.add(lease)

    def _end(self, lease: Lease, rejection: Error | None = None) -> None:
        self._renewer.remove(lease)
        lease.has_ended = True
        lease.rejection = rejection
        lease.on_end()
