"""The Python library applies a change without visiting the other instances. These tests need no cluster."""

import asyncio
import itertools
import random
import sys
from collections import Counter
from contextlib import contextmanager, suppress
from unittest.mock import Mock

import pytest

from roster import Instance, Port
from roster import _api as pb
from roster._balancer import Balancer
from roster._follower import Follower
from roster._instance import to_record
from roster._snapshot import Snapshot
from roster._view import View

ZONE = "east"
SHARES = {"v1": 70, "v2": 30}


class Offline:
    """A view whose follower gets its messages from the test."""

    def __init__(self, port_name=None, empty_grace_s=0):
        self.balancer = Balancer("web", "round_robin", ZONE, port_name)
        self.view = View(self.balancer, empty_grace_s)
        self._follower = Follower(Mock(), Mock(), pb.Selector(), self.view)

    def change(self, changes, kind=pb.WatchResponse.CHANGES):
        message = pb.WatchResponse(kind=kind)
        for instance_id, it in changes.items():
            if it is None:
                message.changes.add(kind=pb.Change.REMOVE, removed=pb.InstanceKey(id=instance_id))
            else:
                message.changes.add(kind=pb.Change.PUT, instance=to_record(it))
        self._follower._step = [message]
        self._follower._apply_step()

    def picked_ids(self):
        return {self.balancer.pick().instance.id for _ in self.view.instances}


@pytest.fixture
def clock(monkeypatch):
    time = [0]
    monkeypatch.setattr("roster._balancer.now", lambda: time[0])
    return time


def instance(number, **fields):
    return Instance(str(number), f"host-{number}", **fields)


def filled(count):
    offline = Offline()
    offline.change({str(number): instance(number) for number in range(count)})
    return offline


def random_changes(seeded, count, removal_chance):
    changes = {}
    for _ in range(seeded.randint(1, 2 + count // 10)):
        instance_id, version = str(seeded.randrange(count)), seeded.choice(list(SHARES))
        record = Instance(
            instance_id,
            f"host-{seeded.randrange(count)}",
            (Port(seeded.choice(["http"] * 9 + ["grpc"]), 80),),
            weight=seeded.randint(1, 3),
            zone=seeded.choice([ZONE, ZONE, "west"]),
            version=version,
            share=seeded.choice([0, 0, 0, SHARES[version]]),
        )
        changes[instance_id] = None if seeded.random() < removal_chance else record
    return changes


def candidates(balancer):
    """Returns the number of points that each instance covers, for each share."""
    split, result = balancer._split, {}
    for group, (start, end) in zip(split.groups, itertools.pairwise([0, *split.share_sums]), strict=True):
        points = Counter(group.covering(point).instance for point in range(group.weight))
        assert list(points) == [group.at(position).instance for position in range(group.size)]
        result[end - start] = points
    return result


def candidates_from_scratch(instances, skipped):
    usable = [it for it in instances if it.address not in skipped]
    shares = {}
    for it in usable or instances:
        shares.setdefault(it.share or 100, []).append(it)
    return {
        share: {it: it.weight for it in [it for it in members if usable and it.zone == ZONE] or members}
        for share, members in shares.items()
    }


@pytest.mark.parametrize("count", [2, 12, 800])
def test_changed_view_equals_one_from_scratch(clock, count):
    seeded, offline = random.Random(count), Offline("http")
    records, skipped_until, lists = {}, {}, []
    for step in range(240):
        # The service grows and shrinks in turn, so that blocks come and go.
        changes = random_changes(seeded, count, removal_chance=[0.1, 0.8][step // 40 % 2])
        for it in changes.values():
            if it is not None and it != records.get(it.id) and it.ports[0].name == "http":
                skipped_until.pop(it.address, None)
        is_snapshot = step % 100 == 99
        offline.change(changes, pb.WatchResponse.SNAPSHOT if is_snapshot else pb.WatchResponse.CHANGES)
        records = {key: it for key, it in (changes if is_snapshot else records | changes).items() if it}
        ordered = tuple(records[key] for key in sorted(records))
        lists.append((offline.view._snapshot, ordered))
        if seeded.random() < 0.2:
            assert offline.view.instances == ordered

        targets = [it for it in ordered if it.ports[0].name == "http"]
        if targets:
            refused, skip_s = seeded.choice(targets), seeded.choice([1, 5, 10])
            offline.balancer.skip(f"{refused.address}:80", refused, skip_s)
            skipped_until[refused.address] = max(clock[0] + skip_s, skipped_until.get(refused.address, 0))
            clock[0] += seeded.randrange(3)
            offline.balancer.pick()
        skipped = {address for address, until in skipped_until.items() if until > clock[0]}
        assert candidates(offline.balancer) == candidates_from_scratch(targets, skipped), step
        assert offline.balancer._ids_at.keys() == {f"{it.address}:80" for it in targets}
    assert all(snapshot.instances() == ordered for snapshot, ordered in lists)


def test_change_after_empty_grace_drops_the_kept_list():
    async def scenario():
        offline = Offline(empty_grace_s=3600)
        offline.change({"1": instance(1)})
        offline.change({"1": None})
        assert offline.picked_ids() == {"1"}
        offline.change({"2": instance(2)})
        assert (offline.view.instances, list(offline.balancer._targets)) == ((instance(2),), ["2"])

    asyncio.run(scenario())


def test_only_a_changed_record_ends_its_failures(clock):
    offline = filled(2)
    for changes, ids in [({"0": instance(0, weight=1)}, {"0", "1"}), ({"1": instance(1, weight=1)}, {"1"})]:
        for _ in range(4):
            offline.balancer.fail("host-0", offline.view.instances[0])
        offline.change(changes)
        offline.balancer.fail("host-0", offline.view.instances[0])
        assert offline.picked_ids() == ids


def test_unread_changes_do_not_pile_up():
    snapshot = Snapshot()
    for number in range(100):
        snapshot = snapshot.after({str(number - 1): None, str(number): instance(number)})
    assert len(snapshot._log) <= 4


@contextmanager
def on_each_line(callback):
    def trace(frame, event, _):
        if event == "line" and frame.f_globals["__name__"].startswith("roster."):
            callback()
        return trace

    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(None)


def update(offline, clock):
    offline.change({"0": instance(0, weight=1)})
    assert offline.view.instances[0].weight == 1


def replace(offline, clock):
    offline.change({"0": None})
    offline.change({"new": instance("new")})


def skip(offline, clock):
    offline.balancer.pick().refused()
    clock[0] += 5
    offline.balancer.pick()


@pytest.mark.parametrize("action", [update, replace, skip])
def test_work_does_not_grow_with_the_service(action, clock, monkeypatch):
    def work(count):
        """Counts lines, and reads of instances, which also reveal the loops of built-in functions."""
        offline, counter = filled(count), itertools.count()

        def read(it, name):
            next(counter)
            return object.__getattribute__(it, name)

        assert len(offline.view.instances) == count
        with monkeypatch.context() as patch, on_each_line(counter.__next__):
            patch.setattr(Instance, "__getattribute__", read)
            action(offline, clock)
        return next(counter)

    assert 0 < work(10_000) < 2 * work(100)


def test_signal_handler_can_pick_during_a_change(clock):
    offline, seen = filled(3), set()
    with on_each_line(lambda: seen.add(frozenset(offline.balancer.pick().host for _ in range(3)))):
        offline.change({"0": None, "1": None, "3": instance(3)})
    assert seen == {frozenset({"host-0", "host-1", "host-2"}), frozenset({"host-2", "host-3"})}


def test_balancer_survives_an_interrupted_skip(clock, monkeypatch):
    offline = filled(3)
    with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
        patch.setattr("roster._weighted_set.WeightedSet.put", Mock(side_effect=KeyboardInterrupt))
        offline.balancer.skip("host-0", instance(0))
    assert offline.picked_ids() == {"1", "2"}
    clock[0] += 5
    assert offline.picked_ids() == {"0", "1", "2"}
