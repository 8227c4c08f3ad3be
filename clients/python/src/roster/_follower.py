"""Follows the serving instances of a service: lists them, and then watches them on one node after another."""

import asyncio
import math
from collections.abc import Callable

from . import _api as pb
from ._age import reported_age
from ._clock import now
from ._datacenter import latest, names_datacenter
from ._errors import Error, RejectedError, UnavailableError
from ._instance import Instance, from_record
from ._node import LIST, Node
from ._nodes import Nodes
from ._patience import LATE_S, Patience
from ._shared_watches import SharedWatches
from ._tasks import log
from ._view import View

PAGE_SIZE = 5000
# A watch must last this long before earlier failures are forgotten.
_STABLE_S = 2.0


class Follower:
    def __init__(self, nodes: Nodes, watches: SharedWatches, selector: pb.Selector, view: View) -> None:
        self._nodes = nodes
        self._watches = watches
        self._selector = selector
        self._view = view
        self._instances: dict[str, Instance] = {}
        self._position: pb.Position | None = None
        self._positioned_at = now()
        # The datacenter of the position, if the selector names one.
        self._datacenter: str | None = None
        # The latest time at which the view is known to have been current.
        self._current_at = -math.inf
        self._step: list[pb.WatchResponse] = []
        self._failures = 0
        self._opened_at = self._received_at = 0.0
        # The outage of a datacenter says nothing about the nodes.
        self._age_patience = Patience() if names_datacenter(selector) else nodes.patience
        self._age_limit_s = 0.0

    async def load(self, on_error: Callable[[Error], None]) -> None:
        """Reads all pages of the latest list. Keeps trying until it succeeds or is rejected."""
        request = latest(self._selector, PAGE_SIZE)
        sent_at = now()
        age_s = 0.0
        instances: dict[str, Instance] = {}

        def on_attempt_failed(error: Error) -> None:
            nonlocal sent_at
            if not request.page_token:
                sent_at = now()
            on_error(error)

        while True:
            try:
                page = await self._nodes.call(LIST, request, on_attempt_failed)
            except RejectedError:
                if not request.page_token:
                    raise
                # The page has expired.
                request.page_token = ""
                instances.clear()
                continue
            if not request.page_token:
                age_s = reported_age(page.header)
            instances.update((record.key.id, from_record(record)) for record in page.instances)
            if not page.next_page_token:
                break
            request.page_token = page.next_page_token
        self._instances = instances
        self._position, self._positioned_at = page.position, now()
        if page.datacenter:
            self._switch_to(page.datacenter)
        self._current_at = -math.inf
        self._view.replace(instances)
        if math.isfinite(age_s):
            self._confirm(sent_at - age_s)

    async def watch(self) -> None:
        """Keeps the view up to date. Even a rejection is retried, because the alternative is a frozen list.

        Returns if a node has another history. Only a new linearizable list shows which history is the current one.
        With a datacenter in the selector, the node makes that choice.
        """
        rejection = None
        while True:
            node = self._nodes.current
            try:
                await self._watch_on(node)
            except Error as error:
                if error.reason in ("REVISION_IN_FUTURE", "OTHER_CLUSTER"):
                    return
                if isinstance(error, RejectedError) and (error.reason != rejection or not self._failures):
                    rejection = error.reason
                    log.warning("cannot watch %s; keeping the last list: %s", self._selector.services.names[0], error)
                self._failures += 1
                self._nodes.record_error(error, is_late=now() - self._received_at > LATE_S)
                self._nodes.fail_over(node, error)
                await asyncio.sleep(self._nodes.pause_s(self._failures, error))

    async def _watch_on(self, node: Node) -> None:
        request = pb.WatchRequest(selector=self._selector, after=self._position)
        # `_receive` checks the age, with a limit that changes while the stream is open.
        request.max_age.FromSeconds(0)
        self._step = []
        self._opened_at = self._received_at = now()
        self._age_limit_s = self._age_patience.age_limit_s(now())
        resume = pb.ResumeWatch(create=pb.CreateWatch(watch=request))
        # With this age, a node tells whether the cluster's disks have been rolled back.
        resume.position_age.FromMilliseconds(int((now() - self._positioned_at) * 1000))
        await self._watches.watch(node, resume, self._nodes.patience.seconds(now()), self._receive)

    def _switch_to(self, datacenter: str) -> None:
        if self._datacenter not in (None, datacenter):
            log.info("following %s in the datacenter %s", self._selector.services.names[0], datacenter)
        self._datacenter = datacenter
        self._current_at = -math.inf
        self._view.switch_to(datacenter)

    def _receive(self, message: pb.WatchResponse, sent_at: float | None) -> float:
        if message.reset.reason == pb.Reset.OTHER_CLUSTER and not message.datacenter:
            raise UnavailableError(f"node {message.header.node} belongs to another cluster", "OTHER_CLUSTER")
        if message.kind in (pb.WatchResponse.SNAPSHOT, pb.WatchResponse.CHANGES):
            if message.HasField("reset") or (self._step and self._step[0].kind != message.kind):
                self._step = []
            self._step.append(message)
            if not message.more:
                if self._step[0].reset.reason == pb.Reset.OTHER_CLUSTER:
                    self._switch_to(message.datacenter)
                self._apply_step()
        if not self._step and message.HasField("position"):
            # A message may have waited unread, so one that repeats the position must not make it look recent.
            if message.kind != pb.WatchResponse.PROGRESS or message.position != self._position:
                self._position, self._positioned_at = message.position, now()
            if sent_at is not None and message.header.HasField("age"):
                self._confirm(sent_at - message.header.age.ToNanoseconds() / 1e9)
        self._check_health(message.header)
        return self._nodes.patience.seconds(now())

    def _apply_step(self) -> None:
        step, self._step = self._step, []
        is_snapshot = step[0].kind == pb.WatchResponse.SNAPSHOT
        if is_snapshot:
            self._instances = {}
        changes: dict[str, Instance | None] = {}
        for message in step:
            for change in message.changes:
                if change.kind == pb.Change.PUT:
                    instance = from_record(change.instance)
                    self._instances[instance.id] = changes[instance.id] = instance
                elif change.kind == pb.Change.REMOVE:
                    self._instances.pop(change.removed.id, None)
                    changes[change.removed.id] = None
        self._view.replace(self._instances, None if is_snapshot else changes)

    def _check_health(self, header: pb.Header) -> None:
        time, patience, age_s = now(), self._age_patience, reported_age(header)
        waited_s, self._received_at = time - self._received_at, time
        # Leaving in the middle of a large step would start it again on the next node.
        if not self._step and age_s > self._age_limit_s and time - self._opened_at >= self._age_limit_s / 2:
            patience.on_timeout(time)
            raise UnavailableError(f"the state of node {header.node} is outdated")
        patience.on_response(time, is_late=max(age_s, waited_s) > LATE_S)
        if patience is not self._nodes.patience:
            self._nodes.patience.on_response(time, is_late=waited_s > LATE_S)
        # An old state raises the patience. That must not extend the stay on a node that is cut off.
        if age_s <= LATE_S:
            self._age_limit_s = patience.age_limit_s(time)
            if time - self._opened_at >= _STABLE_S:
                self._failures = 0

    def _confirm(self, current_at: float) -> None:
        self._current_at = max(self._current_at, current_at)
        self._view.confirm(self._current_at)
