"""The clock for leases and ages, and the delays between attempts."""

import random
import time

_BOOTTIME: int | None = getattr(time, "CLOCK_BOOTTIME", None)
_BACKOFF_MIN_S = 0.05
# This generator has no state that a fork could duplicate, and leaves the program's seeded sequence alone.
jitter = random.SystemRandom()


def now() -> float:
    """Returns a monotonic time in seconds. On Linux, it includes the time during which the machine was suspended."""
    return time.monotonic() if _BOOTTIME is None else time.clock_gettime(_BOOTTIME)


def backoff(failures: int, node_count: int, limit_s: float = 1.0) -> float:
    """Returns the delay after a number of consecutive failures. Each node is tried once before there is a delay."""
    rounds, rest = divmod(failures, node_count)
    if rest or not rounds:
        return 0.0
    return min(_BACKOFF_MIN_S * 2.0 ** min(rounds - 1, 10), limit_s) * jitter.uniform(0.5, 1.0)
