"""The history of a run: for each call, what its client saw."""

import json
import time
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import asdict, dataclass

OK, REFUSED, UNKNOWN = "ok", "refused", "unknown"
REGISTER_OPS = ("read", "write", "swap", "replace")
SECOND_NS = 1_000_000_000


@dataclass(slots=True, eq=False)
class Call:
    """A call. `value` is what it read or wrote, with None for an absent key. For a lease, `value` is the TTL in
    seconds, and for a lock, the fencing token. REFUSED means that a condition didn't hold, or that a lease was gone."""

    client: str
    key: str
    op: str
    start_ns: int
    end_ns: int
    value: str | int | None = None
    expected: str | None = None
    result: str = UNKNOWN

    def __str__(self):
        value, expected = ("(absent)" if it is None else it for it in (self.value, self.expected))
        action = f"swap {expected} for {value}" if self.op == "swap" else f"{self.op} {value}"
        times = f"{self.start_ns / SECOND_NS:11.6f} s to {self.end_ns / SECOND_NS:11.6f} s"
        return f"{times}  {self.client:<20} {action}: {self.result}"


@dataclass
class Violation:
    """A broken guarantee, with the calls that show it."""

    summary: str
    evidence: list

    def __str__(self):
        return "\n  ".join(map(str, [self.summary, *self.evidence]))


class History:
    """The calls of all clients. They are threads of one process, and therefore share a monotonic clock."""

    def __init__(self):
        self.calls = []
        self._origin_ns = time.monotonic_ns()

    def now_ns(self):
        return time.monotonic_ns() - self._origin_ns

    @contextmanager
    def record(self, client, key, op, value=None, expected=None):
        """Records the block as a call. Its result stays unknown unless the block sets it."""
        start_ns = self.now_ns()
        call = Call(client, key, op, start_ns, start_ns, value, expected)
        self.calls.append(call)
        try:
            yield call
        finally:
            call.end_ns = self.now_ns()

    def save(self, path):
        with path.open("w") as file:
            file.writelines(json.dumps(asdict(call)) + "\n" for call in self.calls)


def by_key(calls, ops):
    """Returns the calls with one of the operations `ops`, grouped by their key."""
    groups = defaultdict(list)
    for call in calls:
        if call.op in ops:
            groups[call.key].append(call)
    return groups
