"""A write doesn't wake the watchers of other things."""

import select
import time

import pytest

from prove.checks import poll
from prove.logs import AGENT_OUTAGE_LOGS

from .cases import CASES
from .site import Site

WATCHERS = 200
WRITES = 100
# Covers the timers of a watcher, and its share of the servers' own. A slow machine thus can't fail the test.
IDLE_WAKEUPS_PER_S = 4
DEFAULT_TIER = {"etcd-keys", "consul-service"}
(CONSUL_KEYS,) = (case for case in CASES if case.name == "consul-keys")


def measure(site, case):
    """Returns the number of wake-ups during the writes, and their duration."""
    site.close_clients()
    start, before = time.monotonic(), site.wakeups()
    for _ in range(WRITES):
        case.write(site, "busy")
    return site.wakeups() - before, time.monotonic() - start


@pytest.mark.parametrize(
    "case", [pytest.param(it, id=it.name, marks=[] if it.name in DEFAULT_TIER else [pytest.mark.full]) for it in CASES]
)
def test_write_only_wakes_its_own_watchers(harness, case):
    with Site(harness, case) as site:
        # The first watcher starts what all share, such as the relay of Redis's messages.
        case.watch(site, ["idle"])
        alone, _ = measure(site, case)
        watchers = {f"idle{number}": case.watch(site, [f"idle{number}"]) for number in range(WATCHERS)}
        # The last queries may still be starting.
        measure(site, case)
        beside, duration_s = measure(site, case)
        assert beside - alone < WATCHERS * (WRITES / 10 + IDLE_WAKEUPS_PER_S * duration_s)
        case.check_delivery(site, watchers["idle0"], "idle0")


@pytest.mark.full
def test_queries_for_keys_share_watches_and_never_poll(harness):
    with Site(harness, CONSUL_KEYS) as site:
        before = site.server.metric("roster_watches")
        same = [CONSUL_KEYS.watch(site, ["same"]) for _ in range(20)]
        others = [CONSUL_KEYS.watch(site, [f"idle{number}"]) for number in range(1_200)]
        poll("each range has one watch", lambda: site.server.metric("roster_watches") == before + 1 + len(others), 30)
        assert site.server.metric('roster_budget_used{budget="streams"}') < 10
        for watcher in same:
            CONSUL_KEYS.check_delivery(site, watcher, "same")
        poll("the shared watch ends", lambda: site.server.metric("roster_watches") == before + len(others), 30)
        responses = select.poll()
        for watcher in others:
            responses.register(watcher, select.POLLIN)
        assert not responses.poll(0)
        CONSUL_KEYS.check_delivery(site, others[-1], f"idle{len(others) - 1}")


@pytest.mark.full
@pytest.mark.expected_logs(AGENT_OUTAGE_LOGS)
def test_broken_stream_of_key_watches_is_logged(harness):
    with Site(harness, CONSUL_KEYS) as site:
        before = site.server.metric("roster_watches")
        CONSUL_KEYS.watch(site, ["idle"])
        poll("the query has a watch", lambda: site.server.metric("roster_watches") == before + 1, 30)
        site.server.kill()
        poll("the agent logs it", lambda: "lost their watches of keys" in site.agents[0].process.output(), 30)
