"""The lease of a lock. Unlike that of an instance, it has no records, and is never replaced."""

import asyncio
import secrets
from collections.abc import Callable

from .. import _api as pb
from .._clock import backoff, now
from .._errors import Error, UnavailableError
from .._renewer import _CLOCK_DRIFT, _EXPIRY_MARGIN_S, _SLEEP_MAX_S, send_renewal
from .client import KeyClient
from .errors import LockLostError
from .methods import GRANT_LEASE
from .requests import request_id

# etcd's API shows each id with this bit inverted.
_ETCD_BIT = 1 << 62


class LockLease:
    def __init__(self, grant: pb.GrantLeaseResponse, sent_at: float) -> None:
        self.id = grant.lease.lease_id
        self.etcd_id = self.id ^ _ETCD_BIT
        self.ttl_s: float = grant.lease.ttl.ToMilliseconds() / 1000
        self._cluster_id = grant.header.cluster_id
        # A time before the last acknowledged grant or renewal was sent.
        self._sent_at = sent_at

    @classmethod
    async def grant(cls, client: KeyClient, ttl_s: float, deadline: float) -> "LockLease":
        # A cluster that was rolled back or replaced would assign the same id, and so the same key, to another holder.
        request = pb.GrantLeaseRequest(lease_id=_ETCD_BIT | max(1, secrets.randbits(62)), request_id=request_id())
        request.ttl.FromMilliseconds(round(ttl_s * 1000))
        sent_at = now()
        return cls(await client.call(GRANT_LEASE, request, deadline), sent_at)

    def remaining_s(self) -> float:
        """Returns the time during which the lease can't expire."""
        return self._sent_at + self.ttl_s * (1 - _CLOCK_DRIFT) - _EXPIRY_MARGIN_S - now()

    async def wait_until_remaining(self, seconds: float) -> None:
        while (delay_s := self.remaining_s() - seconds) > 0:
            await asyncio.sleep(min(delay_s, _SLEEP_MAX_S))

    async def keep_alive(self, client: KeyClient, before_extending: Callable[[], None]) -> None:
        """Renews the lease, and returns once it has ended. Raises an error if it can't be renewed any more."""
        failures = 0
        while True:
            await self.wait_until_remaining(self.ttl_s * 2 / 3)
            node = client.nodes.current
            sent_at = now()
            try:
                response = await send_renewal(client.nodes, node, [self.id], self.ttl_s, is_urgent=failures > 0)
                if not self._is_renewed(response):
                    return
            except Error as error:
                if not client.nodes.is_temporary(error, has_succeeded=True):
                    raise
                failures += 1
                client.nodes.fail_over(node, error)
                await asyncio.sleep(backoff(failures, len(client.nodes), min(1.0, self.ttl_s / 10)))
            else:
                failures = 0
                before_extending()
                self._sent_at = sent_at

    def _is_renewed(self, response: pb.RenewResponse) -> bool:
        # A restored cluster may have the lease, and also an earlier holder.
        if response.header.cluster_id != self._cluster_id:
            raise LockLostError("the cluster was restored or replaced")
        outcome = response.results[0].outcome
        if outcome not in (pb.RenewResult.RENEWED, pb.RenewResult.NOT_FOUND):
            raise UnavailableError(f"node {response.header.node} could not confirm a renewal in time")
        return outcome == pb.RenewResult.RENEWED
