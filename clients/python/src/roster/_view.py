"""The list that a discovery shows to the application. An event loop writes it, and any thread may read it."""

import asyncio
from collections.abc import Callable, Mapping

from ._balancer import Balancer
from ._clock import now
from ._instance import Changes, Instance
from ._snapshot import Snapshot
from ._tasks import log


class View:
    def __init__(self, balancer: Balancer, empty_grace_s: float) -> None:
        self.balancer = balancer
        self._snapshot = Snapshot()
        self.datacenter: str | None = None
        self._latest_datacenter: str | None = None
        self.on_change: Callable[[], None] = lambda: None
        self._empty_grace_s = empty_grace_s
        self._grace: asyncio.TimerHandle | None = None
        self._confirmed_at: float | None = None
        # Differs from `_confirmed_at` during the grace period, when the shown list isn't the cluster's.
        self._shown_confirmed_at: float | None = None

    @property
    def instances(self) -> tuple[Instance, ...]:
        return self._snapshot.instances()

    def age(self) -> float | None:
        confirmed_at = self._shown_confirmed_at
        return None if confirmed_at is None else now() - confirmed_at

    def switch_to(self, datacenter: str) -> None:
        """Records that the next list comes from `datacenter`, and that no earlier confirmation applies to it."""
        self._latest_datacenter = datacenter
        self._confirmed_at = None

    def replace(self, instances: Mapping[str, Instance], changes: Changes | None = None) -> None:
        """Takes the latest list. With its `changes` since the previous call, the other instances aren't visited."""
        if instances or not self._empty_grace_s or not self.instances:
            # During the grace period, the changes don't refer to the shown list.
            self._show(instances, changes if self._grace is None else None)
        elif self._grace is None:
            log.info("the list has become empty; keeping the last one for %g s", self._empty_grace_s)
            self._grace = asyncio.get_running_loop().call_later(self._empty_grace_s, self._show, {}, None)

    def confirm(self, time: float) -> None:
        """Records that the latest list includes all writes that were acknowledged before `time`."""
        self._confirmed_at = time
        if self._grace is None:
            self._shown_confirmed_at = time

    def forget_loop(self) -> None:
        """Drops what belongs to the parent's event loop after a fork."""
        self.on_change = lambda: None
        self._grace = None

    def _show(self, instances: Mapping[str, Instance], changes: Changes | None) -> None:
        if self._grace is not None:
            self._grace.cancel()
            self._grace = None
        if self._confirmed_at is None:
            # Another thread must not see the new list with the old age.
            self._shown_confirmed_at = None
        if changes is None:
            ordered = tuple(instances[key] for key in sorted(instances))
            self.balancer.set_instances(ordered)
            self._snapshot = Snapshot(ordered)
        else:
            self.balancer.apply(changes)
            self._snapshot = self._snapshot.after(changes)
        self.datacenter = self._latest_datacenter
        self._shown_confirmed_at = self._confirmed_at
        self.on_change()
