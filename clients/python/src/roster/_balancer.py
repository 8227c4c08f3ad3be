"""Chooses an instance for each call. Does no I/O, and may be used from any thread.

The candidates are updated when an instance or a skipped address changes, so that a pick only indexes or bisects.
Refusals and calls in flight are counted by address, because the workers of one server have separate records.
"""

import math
import os
import random
import sys
import threading
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Collection, Sequence
from heapq import heappop, heappush
from types import TracebackType
from typing import Literal, Self

from . import _fork
from ._clock import now
from ._connect_errors import is_call_failure, is_connect_error
from ._endpoints import host_port
from ._errors import NoInstanceError
from ._failures import Failures
from ._instance import Changes, Instance
from ._pool import Pool, Target

Policy = Literal["weighted", "round_robin", "least_load"]

_SKIP_S = 5.0

# One lock for all balancers, so that a fork can wait for it. It is reentrant because a signal handler may pick.
_lock = threading.RLock()
_random = random.Random()


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()
    _random.seed()


def _before_fork() -> None:
    _fork.check()
    _lock.acquire()


_fork.on_fork(_after_fork)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=lambda: _lock.release())


def _draw(sums: list[int]) -> int:
    return bisect_right(sums, _random.randrange(sums[-1]))


class Pick:
    """The instance chosen for a call. It formats as `HOST:PORT`.

    In a `with` block, it counts as a call in flight, and reports how the block ends.
    """

    __slots__ = ("_balancer", "_earlier_error", "_has_failed", "address", "host", "instance", "port")

    def __init__(self, balancer: "Balancer", target: Target) -> None:
        self._balancer = balancer
        self._earlier_error: BaseException | None = None
        self._has_failed = False
        self.instance = target.instance
        self.host = target.host
        self.port = target.port
        self.address = target.address

    def refused(self) -> None:
        """Reports that the instance can't be connected to. It is skipped for 5 s, or until its record changes."""
        self._balancer.skip(self.address, self.instance)

    def failed(self) -> None:
        """Reports a 5xx response, `UNAVAILABLE` or a timeout. After five in a row, the instance is skipped."""
        if not self._has_failed:
            self._has_failed = True
            self._balancer.fail(self.address, self.instance)

    def __enter__(self) -> Self:
        self._earlier_error = sys.exception()
        self._balancer.add_load(self.address, 1)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        self._balancer.add_load(self.address, -1)
        if error is None:
            if not self._has_failed:
                self._balancer.succeed(self.address)
        elif is_connect_error(error, self._earlier_error):
            self.refused()
        elif is_call_failure(error, self._earlier_error):
            self.failed()
        elif isinstance(error, Exception) and not self._has_failed:
            self._balancer.succeed(self.address)

    def __str__(self) -> str:
        return self.address

    def __repr__(self) -> str:
        return f"<Pick {self.instance.id} at {self.address}>"


class Balancer:
    def __init__(self, service: str, policy: str, zone: str | None, port_name: str | None) -> None:
        self._service = service
        self._policy = policy
        self._zone = zone
        self._port_name = port_name
        self._targets: dict[str, Target] = {}
        self._ids_at: dict[str, set[str]] = {}
        self._skipped_until: dict[str, float] = {}
        # A heap, which also has the ends of skips that have since been extended or lifted.
        self._skip_ends: list[tuple[float, str]] = []
        self._load: Counter[str] = Counter()
        self._failures = Failures()
        self._pool = Pool(zone)
        self._split = self._pool.split()
        # The ids whose changes haven't reached the pool yet.
        self._outdated: deque[str] = deque()
        self._is_refreshing = False
        # Processes that start together shouldn't all begin with the same instance.
        self._turn = _random.getrandbits(32)

    def set_instances(self, instances: Sequence[Instance]) -> None:
        with _lock:
            removals: dict[str, Instance | None] = dict.fromkeys(self._targets)
            self.apply(removals | {instance.id: instance for instance in instances})

    def apply(self, changes: Changes) -> None:
        with _lock:
            for instance_id, instance in changes.items():
                self._set_target(instance_id, None if instance is None else self._target(instance))
            self._outdated.extend(changes)
            self._refresh()

    def pick(self) -> Pick:
        with _lock:
            if self._outdated or (self._skip_ends and self._skip_ends[0][0] <= now()):
                self._refresh()
            if not self._split.groups:
                port = "" if self._port_name is None else f" with a port named {self._port_name!r}"
                raise NoInstanceError(f"service {self._service!r} has no serving instance{port}")
            return Pick(self, self._choose())

    def pick_other(self, tried: Collection[str]) -> Pick | None:
        """Picks an address for a retry, even a skipped one. Returns `None` if all have been tried."""
        with _lock:
            if self._split.groups and (pick := self.pick()).address not in tried:
                return pick
            untried = [target for target in self._targets.values() if target.address not in tried]
            best = min(untried, key=lambda it: (it.address in self._skipped_until, it.instance.id), default=None)
            return None if best is None else Pick(self, best)

    def has_other(self, tried: Collection[str]) -> bool:
        """Returns True if `pick_other` would find an address."""
        with _lock:
            return any(target.address not in tried for target in self._targets.values())

    def skip(self, address: str, instance: Instance, skip_s: float = _SKIP_S) -> None:
        with _lock:
            if self._has(instance):
                earlier = self._skipped_until.get(address)
                until = max(now() + skip_s, earlier or -math.inf)
                heappush(self._skip_ends, (until, address))
                self._skipped_until[address] = until
                if earlier is None:
                    self._outdated.extend(self._ids_at.get(address, ()))
                    self._refresh()

    def fail(self, address: str, instance: Instance) -> None:
        with _lock:
            if self._has(instance) and (skip_s := self._failures.fail(address, len(self._ids_at), now())):
                self.skip(address, instance, skip_s)

    def succeed(self, address: str) -> None:
        if self._failures.streaks:
            with _lock:
                self._failures.succeed(address, now())

    def _has(self, instance: Instance) -> bool:
        """Returns False if the instance has been restarted since it was picked."""
        target = self._targets.get(instance.id)
        return target is not None and target.instance == instance

    def add_load(self, address: str, calls: int) -> None:
        with _lock:
            self._load[address] += calls
            if not self._load[address]:
                del self._load[address]

    def _choose(self) -> Target:
        split = self._split
        group = split.groups[_draw(split.share_sums) if len(split.groups) > 1 else 0]
        if self._policy == "round_robin" or group.size == 1:
            self._turn += 1
            return group.at(self._turn % group.size)
        if self._policy == "least_load":
            first = _random.randrange(group.size)
            second = (first + 1 + _random.randrange(group.size - 1)) % group.size
            return min(group.at(first), group.at(second), key=lambda target: self._load[target.address])
        return group.covering(_random.randrange(group.weight))

    def _set_target(self, instance_id: str, target: Target | None) -> None:
        previous = self._targets.get(instance_id)
        if target is None:
            self._targets.pop(instance_id, None)
        else:
            self._targets[instance_id] = target
        if target == previous:
            return
        if previous is not None:
            self._ids_at[previous.address].remove(instance_id)
            if not self._ids_at[previous.address]:
                del self._ids_at[previous.address]
                self._failures.streaks.pop(previous.address, None)
        if target is not None:
            self._ids_at.setdefault(target.address, set()).add(instance_id)
            self._failures.streaks.pop(target.address, None)
            self._restore(target.address)

    def _restore(self, address: str) -> None:
        if self._skipped_until.pop(address, None) is not None:
            self._outdated.extend(self._ids_at.get(address, ()))

    def _refresh(self) -> None:
        """Updates the candidates. A signal handler that interrupts this picks among the previous ones."""
        if self._is_refreshing:
            return
        try:
            self._is_refreshing = True
            self._end_skips(now())
            while self._outdated:
                instance_id = self._outdated.popleft()
                if target := self._targets.get(instance_id):
                    self._pool.put(target, target.address in self._skipped_until)
                else:
                    self._pool.remove(instance_id)
            self._split = self._pool.split()
        except BaseException:
            # An exception from a signal handler may have left the pool half changed.
            self._pool = Pool(self._zone)
            self._outdated.extend(self._targets)
            raise
        finally:
            self._is_refreshing = False

    def _end_skips(self, time: float) -> None:
        while self._skip_ends and self._skip_ends[0][0] <= time:
            until, address = self._skip_ends[0]
            if self._skipped_until.get(address) == until:
                self._restore(address)
            heappop(self._skip_ends)

    def _target(self, instance: Instance) -> Target | None:
        for port in instance.ports:
            if self._port_name in (None, port.name):
                host = port.address or instance.address
                return Target(instance, host, port.number, host_port(host, port.number))
        if self._port_name is None:
            return Target(instance, instance.address, None, host_port(instance.address, None))
        return None
