"""Checks what a watcher receives.

`View` applies watch messages as a client would, and fails on any message that a correct server could not have sent: an
out-of-order or duplicate step, the removal of an unknown instance, an instance re-created without a removal, or an
unexpected snapshot. It can also reconstruct its state at an earlier revision. Comparing that state with a list at the
same revision reveals gaps that no single message would show.

`Watcher` feeds a view from one node. It resumes after the last position whenever the stream ends.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from dataclasses import dataclass

import grpc

from .checks import Failed, poll
from .client import Node, Refusal, key_of, list_all, refusal_of, refusal_of_status, select_all
from .stubs import pb

# The number of steps that a view can undo.
MAX_UNDO_STEPS = 50_000


@dataclass
class Step:
    """One step of a view, with the records that it replaced."""

    before: int
    after: int
    undo: list


class View:
    """The state of a watcher, and the steps that led to it."""

    def __init__(self, name: str = "watch"):
        self.name = name
        self.records: dict = {}
        self.revision: int | None = None  # the view is complete through this revision
        self.cluster_id = ""
        self.ended: Refusal | None = None
        self.steps = self.coalesced = self.snapshots = self.progress = 0
        self.resets: list = []
        self._floor = 0  # the revision before the oldest kept step
        self._undo_log: deque = deque(maxlen=MAX_UNDO_STEPS)
        self._staged = None  # (kind, reset, [change]) of an incomplete step
        self._lock = threading.Lock()

    def begin_stream(self) -> None:
        """Prepares for a new stream by discarding any incomplete step from the previous one."""
        with self._lock:
            self._staged = None
            self.ended = None

    def position(self):
        """Returns the position after which to resume, or None to start with a snapshot."""
        with self._lock:
            if self.revision is None:
                return None
            return pb.Position(cluster_id=self.cluster_id, revision=self.revision)

    def apply(self, message) -> None:
        """Checks and applies one message."""
        with self._lock:
            kind = pb.WatchResponse.Kind.Name(message.kind)
            if kind == "CANCELED":
                self.ended = refusal_of_status(message.status)
            elif kind == "PROGRESS":
                self._apply_progress(message)
            elif kind in ("SNAPSHOT", "CHANGES"):
                self._apply_part(kind, message)
            else:
                self._fail(f"a message of kind {kind}")

    def _fail(self, text: str):
        raise Failed(f"{self.name} at revision {self.revision}: {text}")

    def _apply_progress(self, message) -> None:
        if message.changes or message.more:
            self._fail("PROGRESS with changes or more")
        if self._staged is not None:
            self._fail("PROGRESS within a step")
        if not message.HasField("position"):
            self._fail("PROGRESS without a position")
        if self.revision is not None and message.position.revision < self.revision:
            self._fail(f"PROGRESS went back to {message.position.revision}")
        self.progress += 1
        # The position doesn't apply to a view that has no snapshot yet.
        if self.revision is not None:
            self.revision = message.position.revision

    def _apply_part(self, kind: str, message) -> None:
        if self._staged is None:
            reset = pb.Reset.Reason.Name(message.reset.reason) if message.HasField("reset") else ""
            self._staged = (kind, reset, [])
        staged_kind, reset, changes = self._staged
        if staged_kind != kind:
            self._fail(f"{kind} within a {staged_kind} step")
        changes.extend(message.changes)
        if message.more:
            if message.HasField("position"):
                self._fail("a position on a message with more to come")
            return
        if not message.HasField("position"):
            self._fail(f"a complete {kind} step without a position")
        if message.position.revision != message.header.revision:
            self._fail(f"position {message.position.revision} differs from header {message.header.revision}")
        self._staged = None
        if kind == "SNAPSHOT":
            self._apply_snapshot(reset, changes, message.position)
        else:
            self._apply_step(changes, message.position.revision)

    def _apply_snapshot(self, reset: str, changes, position) -> None:
        if self.revision is not None and not reset:
            self._fail("a second snapshot without a reset reason")
        if self.revision is not None and reset != "OTHER_CLUSTER" and position.revision < self.revision:
            self._fail(f"a snapshot at older revision {position.revision}")
        records = {}
        for change in changes:
            if change.kind != pb.Change.PUT:
                self._fail("a removal in a snapshot")
            name = key_of(change.instance)
            if name in records:
                self._fail(f"{name} twice in a snapshot")
            if change.instance.mod_revision > position.revision:
                self._fail(f"{name} of revision {change.instance.mod_revision} in a snapshot of {position.revision}")
            records[name] = change.instance
        self.snapshots += 1
        if reset:
            self.resets.append(reset)
        self.records, self.revision, self.cluster_id = records, position.revision, position.cluster_id
        self._floor = position.revision
        self._undo_log.clear()

    def _apply_step(self, changes, after: int) -> None:
        before = self.revision
        if before is None:
            self._fail("changes before the first snapshot")
        if not changes and after == before:
            return  # a resumed watch starts with a message, even if nothing has changed
        if after <= before:
            self._fail(f"a step to revision {after} doesn't advance the view")
        # A step that spans several revisions may be coalesced and omit intermediate changes, so some checks are
        # relaxed. (It may also span revisions that watches don't report, such as lease grants.)
        multi_revision = after != before + 1
        last, seen, undo = before, set(), []
        for change in changes:
            if not before < change.revision <= after:
                self._fail(f"a change of revision {change.revision} in the step to {after}")
            if change.revision < last:
                self._fail(f"a change of revision {change.revision} after one of {last}")
            last = change.revision
            name = key_of(change.instance if change.kind == pb.Change.PUT else change.removed)
            if name in seen:
                self._fail(f"{name} twice in the step to {after}")
            seen.add(name)
            undo.append((name, self.records.get(name)))
            self._apply_change(name, change, multi_revision)
        self.steps += 1
        self.coalesced += len({change.revision for change in changes}) > 1
        self.revision = after
        if len(self._undo_log) == MAX_UNDO_STEPS:
            self._floor = self._undo_log[0].after
        self._undo_log.append(Step(before, after, undo))

    def _apply_change(self, name: tuple, change, multi_revision: bool) -> None:
        existing = self.records.get(name)
        if change.kind == pb.Change.REMOVE:
            if existing is None and not multi_revision:
                self._fail(f"a removal of unknown instance {name}")
            self.records.pop(name, None)
        elif change.kind == pb.Change.PUT:
            put = change.instance
            if existing is not None and put.mod_revision <= existing.mod_revision:
                self._fail(f"{name} of revision {put.mod_revision} after {existing.mod_revision}")
            if existing is not None and put.create_revision != existing.create_revision and not multi_revision:
                self._fail(f"{name} was created again at {put.create_revision} without a removal")
            if existing is None and put.create_revision != put.mod_revision and not multi_revision:
                # This would be valid if an update made the instance match the selector, but views don't filter on
                # mutable fields.
                self._fail(f"{name} was created at {put.create_revision}, but first shown at {put.mod_revision}")
            self.records[name] = put
        else:
            self._fail(f"a change of kind {change.kind}")

    def at(self, revision: int) -> dict | None:
        """Returns the records at a revision. Returns None if the view hasn't reached the revision, if it is inside a
        step, or if it is older than the kept steps."""
        with self._lock:
            if self.revision is None or revision > self.revision or revision < self._floor:
                return None
            records = dict(self.records)
            for step in reversed(self._undo_log):
                if step.after <= revision:
                    break
                if step.before < revision:
                    return None
                for name, old in reversed(step.undo):
                    if old is None:
                        records.pop(name, None)
                    else:
                        records[name] = old
                if step.before == revision:
                    break
            return records


def difference(seen: dict, expected: dict) -> str:
    """Describes the difference between two sets of records in one line, which is empty if they are equal."""
    parts = []
    missing = sorted(expected.keys() - seen.keys())
    extra = sorted(seen.keys() - expected.keys())
    different = sorted(name for name in expected.keys() & seen.keys() if expected[name] != seen[name])
    for label, names in (("missing", missing), ("extra", extra), ("different", different)):
        if names:
            parts.append(f"{len(names)} {label}, first {'/'.join(names[0])}")
    return "; ".join(parts)


class Watcher(threading.Thread):
    """Feeds a view from one node until it is stopped. When a stream ends, the next one resumes after the last
    position."""

    def __init__(self, node: Node, selector=None, name: str | None = None):
        super().__init__(daemon=True, name=f"watcher-{node.name}")
        self.node = node
        self.selector = selector
        self.view = View(name or f"watcher at {node.name}")
        self.failure: Failed | None = None
        self.ends: list = []  # (time, Refusal)
        self.streams = 0
        self.removed_at: dict = {}  # key -> time at which its removal arrived
        self._stopped = threading.Event()
        self._call = None

    def run(self):
        while not self._stopped.is_set():
            try:
                self._run_stream()
            except Failed as failed:
                self.failure = failed
                return
            except grpc.RpcError as error:
                if not self._stopped.is_set():
                    self.ends.append((time.monotonic(), refusal_of(error)))
            self._stopped.wait(0.05)

    def _run_stream(self) -> None:
        request = pb.WatchRequest(selector=select_all() if self.selector is None else self.selector)
        position = self.view.position()
        if position is not None:
            request.after.CopyFrom(position)
        self.view.begin_stream()
        self._call = self.node.registry.Watch(request)
        self.streams += 1
        for message in self._call:
            self.view.apply(message)
            if message.kind == pb.WatchResponse.CHANGES:
                now = time.monotonic()
                for change in message.changes:
                    if change.kind == pb.Change.REMOVE:
                        self.removed_at[key_of(change.removed)] = now
            if self.view.ended is not None:
                self.ends.append((time.monotonic(), self.view.ended))

    def stop(self) -> None:
        """Stops the watch and waits for the thread."""
        self._stopped.set()
        if self._call is not None:
            self._call.cancel()
        self.join(5)

    def raise_if_failed(self) -> None:
        """Fails if the view has found an error."""
        if self.failure is not None:
            raise self.failure

    def wait_revision(self, revision: int, within_s: float = 15.0) -> None:
        """Waits until the view is complete through a revision."""

        def reached():
            self.raise_if_failed()
            return self.view.revision is not None and self.view.revision >= revision

        poll(f"{self.view.name} reaches revision {revision} (it is at {self.view.revision})", reached, within_s)

    def assert_matches_list(self, source: Node, within_s: float = 20.0) -> int:
        """Verifies that the view equals a list from `source` at the same revision, and returns the revision. If the
        revision is inside a step, a new list is requested."""
        selector = select_all() if self.selector is None else self.selector

        def try_compare():
            self.raise_if_failed()
            revision, expected = list_all(source, selector)
            self.wait_revision(revision)
            seen = self.view.at(revision)
            if seen is None:
                return None
            text = difference(seen, expected)
            if text:
                self.failure = Failed(f"{self.view.name} differs from the list at revision {revision}: {text}")
                self.raise_if_failed()
            return (revision,)

        try:
            return poll(f"{self.view.name} equals a list", try_compare, within_s)[0]
        except Failed:
            self.raise_if_failed()
            raise
