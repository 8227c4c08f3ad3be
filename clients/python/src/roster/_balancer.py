"""Chooses an instance for each call. Does no I/O, and may be used from any thread.

The candidates are computed when the instances or the skipped addresses change, so that a pick only indexes or bisects.
Refusals and calls in flight are counted by address, because the workers of one server have separate records.
"""

import math
import os
import random
import sys
import threading
from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import accumulate
from types import TracebackType
from typing import Literal, Self

from . import _fork
from ._clock import now
from ._connect_errors import is_call_failure, is_connect_error
from ._endpoints import host_port
from ._errors import NoInstanceError
from ._failures import Failures
from ._instance import Instance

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


@dataclass(frozen=True, slots=True)
class _Target:
    instance: Instance
    host: str
    port: int | None
    address: str


@dataclass(slots=True)
class _Group:
    """The candidates of one version of a split, or all that have no share."""

    targets: list[_Target]
    weight_sums: list[int]


class Pick:
    """The instance chosen for a call. It formats as `HOST:PORT`.

    In a `with` block, it counts as a call in flight, and reports how the block ends.
    """

    __slots__ = ("_balancer", "_earlier_error", "_has_failed", "address", "host", "instance", "port")

    def __init__(self, balancer: "Balancer", target: _Target) -> None:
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
        self._targets: dict[str, _Target] = {}
        self._skipped_until: dict[str, float] = {}
        self._load: Counter[str] = Counter()
        self._failures = Failures()
        self._address_count = 0
        self._groups: list[_Group] = []
        self._share_sums: list[int] = []
        self._rebuild_at = math.inf
        # Processes that start together shouldn't all begin with the same instance.
        self._turn = _random.getrandbits(32)

    def set_instances(self, instances: Sequence[Instance]) -> None:
        targets = {it.id: target for it in instances if (target := self._target(it))}
        with _lock:
            addresses, streaks = {target.address for target in targets.values()}, self._failures.streaks
            for address in streaks.keys() - addresses:
                del streaks[address]
            for instance_id, target in targets.items():
                is_noted = target.address in self._skipped_until or target.address in streaks
                if is_noted and target != self._targets.get(instance_id):
                    self._skipped_until.pop(target.address, None)
                    streaks.pop(target.address, None)
            self._targets, self._address_count = targets, len(addresses)
            self._rebuild()

    def pick(self) -> Pick:
        with _lock:
            if self._skipped_until and now() >= self._rebuild_at:
                self._rebuild()
            if not self._groups:
                port = "" if self._port_name is None else f" with a port named {self._port_name!r}"
                raise NoInstanceError(f"service {self._service!r} has no serving instance{port}")
            return Pick(self, self._choose())

    def pick_other(self, tried: Collection[str]) -> Pick | None:
        """Picks an address for a retry, even a skipped one. Returns `None` if all have been tried."""
        with _lock:
            if self._groups and (pick := self.pick()).address not in tried:
                return pick
            untried = [target for target in self._targets.values() if target.address not in tried]
            return Pick(self, min(untried, key=lambda it: it.address in self._skipped_until)) if untried else None

    def has_other(self, tried: Collection[str]) -> bool:
        """Returns True if `pick_other` would find an address."""
        with _lock:
            return any(target.address not in tried for target in self._targets.values())

    def skip(self, address: str, instance: Instance, skip_s: float = _SKIP_S) -> None:
        with _lock:
            if self._has(instance):
                earlier = self._skipped_until.get(address)
                self._skipped_until[address] = max(now() + skip_s, earlier or -math.inf)
                if earlier is None:
                    self._rebuild()

    def fail(self, address: str, instance: Instance) -> None:
        with _lock:
            if self._has(instance) and (skip_s := self._failures.fail(address, self._address_count, now())):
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

    def _choose(self) -> _Target:
        group = self._groups[_draw(self._share_sums) if len(self._groups) > 1 else 0]
        candidates = group.targets
        if self._policy == "round_robin" or len(candidates) == 1:
            self._turn += 1
            return candidates[self._turn % len(candidates)]
        if self._policy == "least_load":
            return min(_random.sample(candidates, 2), key=lambda target: self._load[target.address])
        return candidates[_draw(group.weight_sums)]

    def _rebuild(self) -> None:
        time = now()
        self._skipped_until = {address: until for address, until in self._skipped_until.items() if until > time}
        self._rebuild_at = min(self._skipped_until.values(), default=math.inf)
        usable = [target for target in self._targets.values() if target.address not in self._skipped_until]
        versions: dict[str | None, list[_Target]] = {}
        for target in usable or self._targets.values():
            versions.setdefault(target.instance.version if target.instance.share else None, []).append(target)
        groups = []
        for targets in versions.values():
            best = [target for target in targets if usable and target.instance.zone == self._zone] or targets
            groups.append(_Group(best, list(accumulate(target.instance.weight for target in best))))
        self._groups = groups
        self._share_sums = list(accumulate(group.targets[0].instance.share or 100 for group in groups))

    def _target(self, instance: Instance) -> _Target | None:
        for port in instance.ports:
            if self._port_name in (None, port.name):
                host = port.address or instance.address
                return _Target(instance, host, port.number, host_port(host, port.number))
        if self._port_name is None:
            return _Target(instance, instance.address, None, host_port(instance.address, None))
        return None
