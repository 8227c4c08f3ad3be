"""A watcher always equals the remote state at its position, whichever mirror serves it."""

from __future__ import annotations

import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.support import TIMEOUT_S, eventually
from prove.client import (
    WatchStream,
    expect_error,
    list_all,
)
from prove.logs import STALE_REMOTE_LOGS
from prove.runner import Harness
from prove.stubs import pb
from prove.view import View

from .readers import collect, ports_after
from .sites import Site, Sites, select

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)]

ROUNDS = 24


class History:
    """Makes random writes, and records the state at each position."""

    def __init__(self, site: Site, rng: random.Random) -> None:
        self.site = site
        self.rng = rng
        self.states: dict[tuple[str, int], dict] = {}
        self.record()

    def record(self) -> None:
        revision, self.records = list_all(self.site.node)
        self.states[self.site.position().cluster_id, revision] = self.records

    def write(self) -> None:
        for id in self.rng.choices("abcde", k=self.rng.randint(1, 6)):
            if ("default", "web", id) in self.records and self.rng.random() < 0.6:
                self.site.remove(f"web/{id}")
            else:
                self.site.add(f"web/{id}", len(self.states))
            self.record()

    def verify(self, view: View, message: pb.WatchResponse) -> bool:
        """Applies a message. Returns True if the view has reached the latest write."""
        view.apply(message)
        position = (view.cluster_id, view.revision)
        assert view.records == self.states[position]
        return position == next(reversed(self.states))


def test_watcher_moves_between_lagging_mirrors(harness: Harness, new_sites: Callable[..., Sites]) -> None:
    sites = new_sites(east=3).start()
    history = History(sites.west, harness.rng)
    backup = harness.root / "backup"
    view = View()
    for number in range(ROUNDS):
        current, lagging = harness.rng.sample(list(sites.east.cluster), 2)
        sites.link.cut(f"east/{lagging.name}", "west")
        is_restored = number == ROUNDS // 2
        if number == ROUNDS // 4:
            sites.west.cluster.cli("snapshot", "save", backup)
        if is_restored:
            sites.west.restore(backup)
            eventually(lambda it=lagging: sites.east.mirror("west", it.name).age.seconds >= 2)
            history.record()
        with WatchStream(current.node, select("web", "west"), after=view.position()) as stream:
            history.verify(view, stream.next())
            history.write()
            stream.until(partial(history.verify, view), TIMEOUT_S)
        with WatchStream(lagging.node, select("web", "west"), after=view.position()) as stream:
            expect_error(stream.next, "UNAVAILABLE", "NOT_READY")
        if harness.rng.random() < 0.5:
            history.write()
        sites.link.heal()
        sites.east.wait_for(sites.west)
    assert set(view.resets) == {"COMPACTED", "OTHER_CLUSTER"}


def test_any_switches_without_an_empty_step(sites: Sites) -> None:
    sites.east.add("web/e1")
    sites.west.add("web/w1")
    sites.sync()
    with WatchStream(sites.east.node, select("web", "any", serving=True)) as stream:
        assert stream.next().datacenter == "east"
        for change, site in [(sites.east.remove, sites.west), (sites.east.add, sites.east)] * 3:
            change("web/e1")
            step = stream.until(lambda message: message.kind != pb.WatchResponse.PROGRESS)
            assert (step.kind, step.reset.reason) == (pb.WatchResponse.SNAPSHOT, pb.Reset.OTHER_CLUSTER)
            assert (step.datacenter, step.position, len(step.changes)) == (site.name, site.position(), 1)


def test_one_stream_watches_several_datacenters(sites: Sites) -> None:
    requests = [pb.WatchRequest(selector=select("web", name)) for name in ("north", "west", None)]
    creates = [pb.CreateWatch(watch_id=id, watch=request) for id, request in enumerate(requests, start=1)]
    messages = collect(sites.east.node.registry.WatchMany(pb.WatchManyRequest(create=it) for it in creates))
    sites.east.add("web/e1", 1001)
    sites.west.add("web/w1", 2001)
    eventually(lambda: [ports_after([it for it in messages if it.watch_id == id]) for id in (2, 3)], [[2001], [1001]])
    eventually(lambda: [it.kind for it in messages if it.watch_id == 1], [pb.WatchResponse.CANCELED])


def test_any_is_never_empty_while_the_last_instance_is_replaced(sites: Sites) -> None:
    east = sites.east
    sites.west.add("web/w1")
    sites.sync()
    east.add("web/e0")
    streams = [collect(east.node.registry.Watch(pb.WatchRequest(selector=select("web", "any")))) for _ in range(8)]
    with ThreadPoolExecutor() as pool:
        for number in range(600):
            for call in [pool.submit(east.remove, f"web/e{number}"), pool.submit(east.add, f"web/e{number + 1}")]:
                call.result()
    east.add("web/e600", 2001)
    for messages in streams:
        eventually(partial(ports_after, messages), [2001])
        view = View()
        for message in messages:
            view.apply(message)
            assert view.records, message
