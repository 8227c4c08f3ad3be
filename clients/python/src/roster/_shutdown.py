"""Limits the time that a stopping program waits for an unavailable cluster.

A program drains, deregisters and releases its locks in turn. If each step waited for its whole timeout, Docker's grace
period of 10 s would end before the program has finished its calls in flight. So only the first step finds out that the
cluster is unavailable, and the others make a short attempt.
"""

import math

from ._clock import now

STEP_TIMEOUT_S = 5.0
_SHORT_TIMEOUT_S = 0.5
# A later step may belong to a program that keeps running, and the cluster may have recovered.
_OUTAGE_MEMORY_S = 10.0


class Shutdown:
    def __init__(self) -> None:
        self._gave_up_at = -math.inf

    def step_timeout_s(self, timeout_s: float) -> float:
        """Returns the time for the next step of a caller whose option `timeout` is `timeout_s`."""
        is_outage = now() - self._gave_up_at < _OUTAGE_MEMORY_S
        return min(timeout_s, _SHORT_TIMEOUT_S if is_outage else STEP_TIMEOUT_S)

    def on_timeout(self) -> None:
        # Short attempts must not keep each other short forever.
        if now() - self._gave_up_at >= _OUTAGE_MEMORY_S:
            self._gave_up_at = now()

    def on_success(self) -> None:
        self._gave_up_at = -math.inf
