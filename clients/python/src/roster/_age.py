"""Measures the age of a view with round trips: that of its first list, and probes if its stream has no clock.

The age in a watch message omits the time that the message spends in transit, which is unbounded on a congested link. So
the client notes the time and sends a linearizable read. Once the view has reached the position of the response, it
includes every write that was acknowledged before that time. No clocks are compared.

A mirror of another datacenter has no linearizable reads. The age that its response reports is added instead.
"""

import asyncio
import math
from collections.abc import Callable

from . import _api as pb
from ._clock import now
from ._datacenter import in_datacenter, latest
from ._errors import Error
from ._node import LIST, Node
from ._tasks import log

_INTERVAL_S = 2.0
# A response waits behind the messages of the watch, and is useful however late it is.
_TIMEOUT_S = 60.0
_PENDING_MAX = 256


def reported_age(header: pb.Header) -> float:
    """Returns the age of a response in seconds, at the time when the node sent it."""
    if not header.stale:
        return 0.0
    nanoseconds: float = header.age.ToNanoseconds() if header.HasField("age") else math.inf
    return nanoseconds / 1e9


class RoundTrips:
    """The round trips whose positions the view hasn't reached yet."""

    def __init__(self) -> None:
        self._pending: list[tuple[float, pb.Position]] = []
        self._probe_at = 0.0

    def add(self, sent_at: float, position: pb.Position, age_s: float = 0.0) -> None:
        if len(self._pending) >= _PENDING_MAX:
            # If the oldest were dropped, a view that lags far behind would never reach any.
            del self._pending[1::2]
        if math.isfinite(age_s):
            self._pending.append((sent_at - age_s, position))
        self._probe_at = sent_at + _INTERVAL_S

    def advance(self, view: pb.Position) -> float | None:
        """Returns the time at which the latest position that the view has newly reached was current."""
        for index in reversed(range(len(self._pending))):
            current_at, position = self._pending[index]
            if position.cluster_id == view.cluster_id and position.revision <= view.revision:
                del self._pending[: index + 1]
                return current_at
        return None

    async def probe(
        self, node: Node, watched: pb.Selector, datacenter: str | None, on_response: Callable[[], None]
    ) -> None:
        """Keeps sending reads to `node`. A failed read causes no failover; it only lets the age grow."""
        # The selector needs no further grant, and matches nothing.
        matches = [pb.Match(field="zone", op=op, values=["age-probe"]) for op in (pb.Match.IN, pb.Match.NOT_IN)]
        matches += in_datacenter(datacenter)
        selector = pb.Selector(namespace=watched.namespace, services=watched.services, matches=matches)
        while True:
            await asyncio.sleep(self._probe_at - now())
            sent_at = now()
            try:
                response = await node.call(LIST, latest(selector), _TIMEOUT_S)
            except Error as error:
                log.debug("cannot measure the age of the view: %s", error)
                self._probe_at = sent_at + _INTERVAL_S
            else:
                self.add(sent_at, response.position, reported_age(response.header))
                on_response()
