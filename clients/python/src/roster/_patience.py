"""The one timeout of a client's calls, watches and renewals.

A busy node looks like a hung one at first. If a fleet keeps leaving busy nodes, its retries keep them busy, so each
slow wait makes all later ones longer. docs/use/writing-a-client.md defines the policy for all libraries.
"""

import math

MIN_S = 2.0
LATE_S = 1.5
_MAX_S = 16.0
# Resuming a watch is cheap, so an outdated node gets less patience than a silent one.
_AGE_MAX_S = 8.0
_MEMORY_S = 60.0


class Patience:
    """Each method takes the current time."""

    def __init__(self) -> None:
        self._seconds = MIN_S
        self._raised_at = -math.inf
        self._has_increased = False
        # The time of the last timeout or late response.
        self._slow_at = -math.inf

    def seconds(self, time: float) -> float:
        return self._seconds if time - self._slow_at < _MEMORY_S else MIN_S

    def age_limit_s(self, time: float) -> float:
        """Returns the age of a node's state at which a watch leaves it."""
        return min(self.seconds(time), _AGE_MAX_S)

    def pause_max_s(self, time: float) -> float:
        """Returns the longest pause after OVERLOADED."""
        return max(self.seconds(time) / 2 - MIN_S, 0.0)

    def renewal_timeout_s(self, time: float, ttl_s: float) -> float:
        """Returns the time that a node takes to confirm a renewal or to give up, plus an allowance for the network."""
        if self.seconds(time) == MIN_S:
            return _shortest_renewal_timeout_s(ttl_s)
        return min(self.seconds(time) * 1.5, ttl_s / 2 + min(0.25, ttl_s / 10))

    def on_timeout(self, time: float) -> None:
        seconds = self.seconds(time)
        # Waits that began before the last increase say nothing about the new value.
        if seconds == MIN_S or time - self._raised_at >= seconds * 7 / 8:
            self._seconds, self._raised_at = min(seconds * 2, _MAX_S), time
            self._has_increased = True
        self._slow_at = time

    def on_response(self, time: float, is_late: bool) -> None:
        if is_late:
            if self.seconds(time) == MIN_S:
                self.on_timeout(time)
            self._slow_at = time
        # A slow call that is still under way must get the chance to end first.
        elif time - self._slow_at >= self._seconds + MIN_S:
            self._seconds, self._has_increased = MIN_S, False

    def take_increase(self) -> bool:
        """Returns True once after each doubling, also at the limit."""
        has_increased, self._has_increased = self._has_increased, False
        return has_increased


def renewal_late_s(ttl_s: float) -> float:
    """Returns the time after which a renewal is late."""
    return _shortest_renewal_timeout_s(ttl_s) / 2


def _shortest_renewal_timeout_s(ttl_s: float) -> float:
    return min(MIN_S, ttl_s / 4) * 1.5
