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
from ._connect_errors import is_connect_error
from ._endpoints import host_port
from ._errors import NoInstanceError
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


@dataclass(frozen=True, slots=True)
class _Target:
    instance: Instance
    host: str
    port: int | None
    address: str


class Pick:
    """The instance chosen for a call. It formats as `HOST:PORT`.

    In a `with` block, it counts as a call in flight, and reports a failure to connect that ends the block.
    """

    __slots__ = ("_balancer", "_earlier_error", "address", "host", "instance", "port")

    def __init__(self, balancer: "Balancer", target: _Target) -> None:
        self._balancer = balancer
        self._earlier_error: BaseException | None = None
        self.instance = target.instance
        self.host = target.host
        self.port = target.port
        self.address = target.address

    def refused(self) -> None:
        """Reports that the instance can't be connected to. It is skipped for 5 s, or until its record changes."""
        self._balancer.skip(self.address, self.instance)

    def __enter__(self) -> Self:
        self._earlier_error = sys.exception()
        self._balancer.add_load(self.address, 1)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        self._balancer.add_load(self.address, -1)
        if error is not None and is_connect_error(error, self._earlier_error):
            self.refused()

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
        self._candidates: list[_Target] = []
        self._weight_sums: list[int] = []
        self._rebuild_at = math.inf
        # Processes that start together shouldn't all begin with the same instance.
        self._turn = _random.getrandbits(32)

    def set_instances(self, instances: Sequence[Instance]) -> None:
        targets = {it.id: target for it in instances if (target := self._target(it))}
        with _lock:
            for instance_id, target in targets.items():
                if target.address in self._skipped_until and target != self._targets.get(instance_id):
                    del self._skipped_until[target.address]
            self._targets = targets
            self._rebuild()

    def pick(self) -> Pick:
        with _lock:
            if self._skipped_until and now() >= self._rebuild_at:
                self._rebuild()
            if not self._candidates:
                port = "" if self._port_name is None else f" with a port named {self._port_name!r}"
                raise NoInstanceError(f"service {self._service!r} has no serving instance{port}")
            return Pick(self, self._choose(self._candidates))

    def pick_other(self, tried: Collection[str]) -> Pick | None:
        """Picks an address for a retry, even a skipped one. Returns `None` if all have been tried."""
        with _lock:
            if self._candidates and (pick := self.pick()).address not in tried:
                return pick
            untried = [target for target in self._targets.values() if target.address not in tried]
            return Pick(self, min(untried, key=lambda it: it.address in self._skipped_until)) if untried else None

    def has_other(self, tried: Collection[str]) -> bool:
        """Returns True if `pick_other` would find an address."""
        with _lock:
            return any(target.address not in tried for target in self._targets.values())

    def skip(self, address: str, instance: Instance) -> None:
        with _lock:
            target = self._targets.get(instance.id)
            # The instance may have been restarted since it was picked.
            if target is not None and target.instance == instance:
                is_new = address not in self._skipped_until
                self._skipped_until[address] = now() + _SKIP_S
                if is_new:
                    self._rebuild()

    def add_load(self, address: str, calls: int) -> None:
        with _lock:
            self._load[address] += calls
            if not self._load[address]:
                del self._load[address]

    def _choose(self, candidates: list[_Target]) -> _Target:
        if self._policy == "round_robin" or len(candidates) == 1:
            self._turn += 1
            return candidates[self._turn % len(candidates)]
        if self._policy == "least_load":
            return min(_random.sample(candidates, 2), key=lambda target: self._load[target.address])
        return candidates[bisect_right(self._weight_sums, _random.randrange(self._weight_sums[-1]))]

    def _rebuild(self) -> None:
        time = now()
        self._skipped_until = {address: until for address, until in self._skipped_until.items() if until > time}
        self._rebuild_at = min(self._skipped_until.values(), default=math.inf)
        usable = [target for target in self._targets.values() if target.address not in self._skipped_until]
        local = [target for target in usable if target.instance.zone == self._zone]
        self._candidates = local or usable or list(self._targets.values())
        self._weight_sums = list(accumulate(target.instance.weight for target in self._candidates))

    def _target(self, instance: Instance) -> _Target | None:
        for port in instance.ports:
            if self._port_name in (None, port.name):
                host = port.address or instance.address
                return _Target(instance, host, port.number, host_port(host, port.number))
        if self._port_name is None:
            return _Target(instance, instance.address, None, host_port(instance.address, None))
        return None
