"""Validates the messages of a watch stream.

`View` applies watch messages as a client would, and fails on any message that a correct server could not have sent: an
out-of-order or duplicate batch of changes, the removal of an unknown instance, an instance re-created without a
removal, or an unexpected snapshot. It can also reconstruct its state at an earlier revision. Comparing that state with
a list at the same revision reveals gaps that no single message would show.

`Watcher` feeds a view from one node. It resumes after the last position whenever the stream ends.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from dataclasses import dataclass

import grpc

from .checks import CheckFailed, poll
from .client import ApiError, NodeClient, key_tuple, list_all, parse_error, parse_status, select_all
from .stubs import pb

# The maximum length of a view's undo log, which has one entry per atomic batch of changes.
MAX_UNDO_STEPS = 50_000


@dataclass
class Step:
    """An undo log entry for one update: the view's revision before and after, and the records it replaced."""

    from_revision: int
    to_revision: int
    undo: list


class View:
    """A watcher's local copy of the instances, with an undo log for reconstructing earlier revisions."""

    def __init__(self, name: str = "watch"):
        self.name = name
        self.records: dict = {}
        self.revision: int | None = None  # all changes up to and including this revision have been applied
        self.cluster_id = ""
        self.end_error: ApiError | None = None
        self.step_count = self.coalesced_count = self.snapshot_count = self.progress_count = 0
        self.resets: list = []
        self._oldest_revision = 0  # the oldest revision that the undo log can reconstruct
        self._undo_log: deque = deque(maxlen=MAX_UNDO_STEPS)
        self._partial_step = None  # (kind, reset, [change]) of an incomplete step
        self._lock = threading.Lock()

    def begin_stream(self) -> None:
        """Prepares for a new stream by discarding any update that the previous stream delivered only in part."""
        with self._lock:
            self._partial_step = None
            self.end_error = None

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
                self.end_error = parse_status(message.status)
            elif kind == "PROGRESS":
                self._apply_progress(message)
            elif kind in ("SNAPSHOT", "CHANGES"):
                self._apply_step_message(kind, message)
            else:
                self._fail(f"unexpected message kind {kind}")

    def _fail(self, text: str):
        raise CheckFailed(f"{self.name} at revision {self.revision}: {text}")

    def _apply_progress(self, message) -> None:
        if message.changes or message.more:
            self._fail("PROGRESS message has `changes` or `more` set")
        if self._partial_step is not None:
            self._fail("PROGRESS message in the middle of a step")
        if not message.HasField("position"):
            self._fail("PROGRESS message has no position")
        if self.revision is not None and message.position.revision < self.revision:
            self._fail(f"PROGRESS message moves back to revision {message.position.revision}")
        self.progress_count += 1
        # Ignore the position until the first snapshot has arrived.
        if self.revision is not None:
            self.revision = message.position.revision

    def _apply_step_message(self, kind: str, message) -> None:
        if self._partial_step is None:
            reset = pb.Reset.Reason.Name(message.reset.reason) if message.HasField("reset") else ""
            self._partial_step = (kind, reset, [])
        partial_kind, reset, changes = self._partial_step
        if partial_kind != kind:
            self._fail(f"{kind} message in the middle of a {partial_kind} step")
        changes.extend(message.changes)
        if message.more:
            if message.HasField("position"):
                self._fail("message has both `more` and a position")
            return
        if not message.HasField("position"):
            self._fail(f"last message of a {kind} step has no position")
        if message.position.revision != message.header.revision:
            self._fail(f"position {message.position.revision} differs from header {message.header.revision}")
        self._partial_step = None
        if kind == "SNAPSHOT":
            self._apply_snapshot(reset, changes, message.position)
        else:
            self._apply_step(changes, message.position.revision)

    def _apply_snapshot(self, reset: str, changes, position) -> None:
        if self.revision is not None and not reset:
            self._fail("second snapshot has no reset reason")
        if self.revision is not None and reset != "OTHER_CLUSTER" and position.revision < self.revision:
            self._fail(f"snapshot moves back to revision {position.revision}")
        records = {}
        for change in changes:
            if change.kind != pb.Change.PUT:
                self._fail("snapshot contains a removal")
            key = key_tuple(change.instance)
            if key in records:
                self._fail(f"snapshot contains {key} twice")
            if change.instance.mod_revision > position.revision:
                self._fail(f"snapshot at revision {position.revision} has {key} at {change.instance.mod_revision}")
            records[key] = change.instance
        self.snapshot_count += 1
        if reset:
            self.resets.append(reset)
        self.records, self.revision, self.cluster_id = records, position.revision, position.cluster_id
        self._oldest_revision = position.revision
        self._undo_log.clear()

    def _apply_step(self, changes, to_revision: int) -> None:
        from_revision = self.revision
        if from_revision is None:
            self._fail("received changes before the first snapshot")
        if not changes and to_revision == from_revision:
            return  # a resumed watch starts with a message, even if nothing has changed
        if to_revision <= from_revision:
            self._fail(f"step to revision {to_revision} doesn't advance the view")
        # A batch of changes that spans several revisions may be coalesced and omit intermediate changes, so some checks
        # are relaxed. (It may also span revisions that watches don't report, such as lease grants.)
        multi_revision = to_revision != from_revision + 1
        last_revision, seen_keys, undo = from_revision, set(), []
        for change in changes:
            if not from_revision < change.revision <= to_revision:
                self._fail(f"change at revision {change.revision} is outside the step to revision {to_revision}")
            if change.revision < last_revision:
                self._fail(f"changes out of order: revision {change.revision} follows {last_revision}")
            last_revision = change.revision
            key = key_tuple(change.instance if change.kind == pb.Change.PUT else change.removed)
            if key in seen_keys:
                self._fail(f"step to revision {to_revision} contains {key} twice")
            seen_keys.add(key)
            undo.append((key, self.records.get(key)))
            self._apply_change(key, change, multi_revision)
        self.step_count += 1
        self.coalesced_count += len({change.revision for change in changes}) > 1
        self.revision = to_revision
        if len(self._undo_log) == MAX_UNDO_STEPS:
            self._oldest_revision = self._undo_log[0].to_revision
        self._undo_log.append(Step(from_revision, to_revision, undo))

    def _apply_change(self, key: tuple, change, multi_revision: bool) -> None:
        existing = self.records.get(key)
        if change.kind == pb.Change.REMOVE:
            if existing is None and not multi_revision:
                self._fail(f"removal of unknown instance {key}")
            self.records.pop(key, None)
        elif change.kind == pb.Change.PUT:
            put = change.instance
            if existing is not None and put.mod_revision <= existing.mod_revision:
                self._fail(f"mod_revision of {key} didn't increase: {existing.mod_revision} -> {put.mod_revision}")
            if existing is not None and put.create_revision != existing.create_revision and not multi_revision:
                self._fail(f"{key} was re-created at revision {put.create_revision} without a removal")
            if existing is None and put.create_revision != put.mod_revision and not multi_revision:
                # An update can make an instance start to match a selector, but the selectors used with `View` never
                # filter on mutable fields. The watch must therefore have missed the creation.
                self._fail(f"{key} was created at {put.create_revision}, but first appeared at {put.mod_revision}")
            self.records[key] = put
        else:
            self._fail(f"unexpected change kind {change.kind}")

    def records_at(self, revision: int) -> dict | None:
        """Returns the records as of `revision`, or None if that revision is in the future, falls inside a
        watch update that spans several revisions, or is older than the undo log."""
        with self._lock:
            if self.revision is None or revision > self.revision or revision < self._oldest_revision:
                return None
            records = dict(self.records)
            for step in reversed(self._undo_log):
                if step.to_revision <= revision:
                    break
                if step.from_revision < revision:
                    return None
                for key, old in reversed(step.undo):
                    if old is None:
                        records.pop(key, None)
                    else:
                        records[key] = old
                if step.from_revision == revision:
                    break
            return records


def differing_keys(actual: dict, expected: dict) -> set:
    """Returns the keys that are missing from one of two sets of records, or whose records differ."""
    return {key for key in actual.keys() | expected.keys() if actual.get(key) != expected.get(key)}


def describe_difference(actual: dict, expected: dict) -> str:
    """Returns a one-line summary of how two sets of records differ, or an empty string if they are equal."""
    parts = []
    missing = sorted(expected.keys() - actual.keys())
    extra = sorted(actual.keys() - expected.keys())
    different = sorted(key for key in expected.keys() & actual.keys() if expected[key] != actual[key])
    for label, keys in (("missing", missing), ("extra", extra), ("different", different)):
        if keys:
            parts.append(f"{len(keys)} {label}, first {'/'.join(keys[0])}")
    return "; ".join(parts)


class Watcher(threading.Thread):
    """Feeds a view from one node until it is stopped. When a stream ends, the next one resumes after the last
    position."""

    def __init__(self, node: NodeClient, selector=None, name: str | None = None):
        super().__init__(daemon=True, name=f"watcher-{node.name}")
        self.node = node
        self.selector = selector
        self.view = View(name or f"watcher at {node.name}")
        self.failure: CheckFailed | None = None
        self.stream_errors: list = []  # (time, ApiError)
        self.stream_count = 0
        self.removed_at: dict = {}  # key -> time at which its removal arrived
        self._stopped = threading.Event()
        self._call = None

    def run(self):
        while not self._stopped.is_set():
            try:
                self._run_stream()
            except CheckFailed as failed:
                self.failure = failed
                return
            except grpc.RpcError as error:
                if not self._stopped.is_set():
                    self.stream_errors.append((time.monotonic(), parse_error(error)))
            self._stopped.wait(0.05)

    def _run_stream(self) -> None:
        request = pb.WatchRequest(selector=select_all() if self.selector is None else self.selector)
        position = self.view.position()
        if position is not None:
            request.after.CopyFrom(position)
        self.view.begin_stream()
        self._call = self.node.registry.Watch(request)
        self.stream_count += 1
        for message in self._call:
            self.view.apply(message)
            if message.kind == pb.WatchResponse.CHANGES:
                now = time.monotonic()
                for change in message.changes:
                    if change.kind == pb.Change.REMOVE:
                        self.removed_at[key_tuple(change.removed)] = now
            if self.view.end_error is not None:
                self.stream_errors.append((time.monotonic(), self.view.end_error))

    def reconnect(self) -> None:
        """Ends the current stream, so that the watch resumes on a new one."""
        self._call.cancel()

    def stop(self) -> None:
        """Stops the watch and waits for the thread."""
        self._stopped.set()
        if self._call is not None:
            self._call.cancel()
        self.join(5)

    def raise_if_failed(self) -> None:
        """Fails the check if the watch has received an invalid message or diverged from a list."""
        if self.failure is not None:
            raise self.failure

    def wait_for_revision(self, revision: int, timeout_s: float = 15.0) -> None:
        """Waits until the view has reached `revision`."""

        def has_reached():
            self.raise_if_failed()
            return self.view.revision is not None and self.view.revision >= revision

        poll(f"{self.view.name} reaches revision {revision} (it is at {self.view.revision})", has_reached, timeout_s)

    def assert_matches_list(self, source: NodeClient, timeout_s: float = 20.0) -> int:
        """Verifies that the view equals a list from `source` at the same revision, and returns the revision. Retries
        with a new list if the view skipped that revision because the watch delivered several revisions at once."""
        selector = select_all() if self.selector is None else self.selector

        def try_compare():
            self.raise_if_failed()
            revision, expected = list_all(source, selector)
            self.wait_for_revision(revision)
            actual = self.view.records_at(revision)
            if actual is None:
                return None
            text = describe_difference(actual, expected)
            if text:
                self.failure = CheckFailed(f"{self.view.name} differs from the list at revision {revision}: {text}")
                self.raise_if_failed()
            return (revision,)

        try:
            return poll(f"{self.view.name} matches a List response", try_compare, timeout_s)[0]
        except CheckFailed:
            self.raise_if_failed()
            raise
