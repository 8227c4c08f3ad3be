"""Tells when a node has sent a message on a shared stream, without comparing clocks.

Each message has the time that has elapsed since the node received a ShareProgress request. The client sent that request
earlier, so the sum of both is never too late. It falls behind, because the node allows for drift; a new request resets
that.
"""

import math

from . import _api as pb

_LAG_MAX_S = 0.5
# On a congested link, every message is late, and further requests wouldn't help.
_RESTART_INTERVAL_S = 10.0


class StreamClock:
    def __init__(self) -> None:
        self._seq = 1
        # The times of the last two requests. Messages that are under way still refer to the earlier one.
        self._sent_at: dict[int, float] = {}
        self._restarted_at = -math.inf

    def request(self, time: float) -> pb.ShareProgress:
        """Returns the first request, or that of a restart. It must not be sent before `time`."""
        self._sent_at.pop(self._seq - 2, None)
        self._sent_at[self._seq] = time
        return pb.ShareProgress(seq=self._seq)

    def read(self, clock: pb.StreamClock, received_at: float) -> float | None:
        """Returns the earliest time at which a message was sent, or `None` if that is unknown."""
        if clock.seq not in self._sent_at:
            return None
        elapsed_s: float = clock.elapsed.ToNanoseconds() / 1e9
        sent_at = self._sent_at[clock.seq] + elapsed_s
        # A reading from the future shows that the client's clock has stood still, as in a paused virtual machine.
        return sent_at if sent_at <= received_at else None

    def restart_if_behind(self, clock: pb.StreamClock, received_at: float) -> bool:
        """Returns True if the caller must send another request."""
        if clock.seq != self._seq or received_at - self._restarted_at < _RESTART_INTERVAL_S:
            return False
        sent_at = self.read(clock, received_at)
        if sent_at is not None and received_at - sent_at <= _LAG_MAX_S:
            return False
        self._seq += 1
        self._restarted_at = received_at
        return True
