"""Decides when to skip an instance that fails calls. All libraries follow `tests/libraries/failures.json`."""

import math
from dataclasses import dataclass

_FAILURES_BEFORE_SKIP = 5
_SKIP_STEP_S = 10.0
_SKIP_MAX_S = 300.0


@dataclass(slots=True)
class _Streak:
    failures: int = 0
    skips: int = 0
    skipped_until: float = -math.inf


class Failures:
    def __init__(self) -> None:
        self.streaks: dict[str, _Streak] = {}
        """The addresses whose last call has failed."""

    def fail(self, address: str, total: int, time: float) -> float:
        """Counts a failure at one of `total` addresses. Returns the time for which to skip it from now, or 0."""
        streak = self.streaks.setdefault(address, _Streak())
        streak.failures += streak.skipped_until <= time
        if streak.failures < _FAILURES_BEFORE_SKIP:
            return 0
        if sum(it.skipped_until > time for it in self.streaks.values()) >= total // 2:
            return 0
        streak.failures, streak.skips = 0, streak.skips + 1
        skip_s = min(_SKIP_STEP_S * streak.skips, _SKIP_MAX_S)
        streak.skipped_until = time + skip_s
        return skip_s

    def succeed(self, address: str, time: float) -> None:
        if address in self.streaks and self.streaks[address].skipped_until <= time:
            del self.streaks[address]
