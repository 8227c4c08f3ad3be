"""An immutable list of instances, ordered by id. Changes are only merged into it when it is read."""

from bisect import bisect_left
from operator import attrgetter

from ._instance import Changes, Instance

_id = attrgetter("id")


class Snapshot:
    """Any thread may read it without a lock: it ignores what its successors append to the log that they share."""

    def __init__(self, base: tuple[Instance, ...] = (), log: list[tuple[str, Instance | None]] | None = None) -> None:
        self._base = base
        self._log = log or []
        self._log_length = len(self._log)
        self._merged = None if log else base

    def instances(self) -> tuple[Instance, ...]:
        if self._merged is None:
            self._merged = _merge(self._base, dict(self._log[: self._log_length]))
        return self._merged

    def after(self, changes: Changes) -> "Snapshot":
        """Returns the successor. A snapshot can have only one."""
        # The log must not grow forever in a program that only picks.
        if self._merged is not None or self._log_length > len(self._base):
            return Snapshot(self.instances(), list(changes.items()))
        self._log.extend(changes.items())
        return Snapshot(self._base, self._log)


def _merge(base: tuple[Instance, ...], changes: Changes) -> tuple[Instance, ...]:
    merged: list[Instance] = []
    start = 0
    for instance_id in sorted(changes):
        end = bisect_left(base, instance_id, start, key=_id)
        merged += base[start:end]
        is_listed = end < len(base) and base[end].id == instance_id
        start = end + 1 if is_listed else end
        if (instance := changes[instance_id]) is not None:
            merged.append(instance)
    merged += base[start:]
    return tuple(merged)
