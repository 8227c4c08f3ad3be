"""Counts the messages of idle clients, and checks that the age is an upper bound."""

import re
import time
from contextlib import ExitStack

import pytest

from clients.support import request

from .support import Service, eventually
from .tap import open_tap

DISCOVERIES = 5


@pytest.fixture(scope="module")
def shared_cluster(module_harness):
    return module_harness.new_cluster("single", size=1).start()


@pytest.fixture
def start_tapped(start_driver, cluster):
    """Starts a driver behind a tap of its own."""
    with ExitStack() as cleanup:

        def start():
            tap = cleanup.enter_context(open_tap(cluster["n1"].client_port))
            return start_driver(f"127.0.0.1:{tap.port}"), tap

        yield start


def list_calls(server) -> int:
    page = request(server, "GET", "/metrics").body.decode()
    return sum(map(int, re.findall(r'^roster_requests_total\{method="[\w./]*List",.*\} (\d+)$', page, re.MULTILINE)))


def test_idle_discoveries_share_their_messages_and_make_no_calls(start_tapped, cluster, service):
    (single, single_tap), (several, several_tap) = start_tapped(), start_tapped()
    single.discover("d", service=service.name)
    for number in range(DISCOVERIES):
        several.discover(f"d{number}", service=f"{service.name}-{number}")
    cluster_id = request(cluster["n1"], "GET", "/v1/node").ok()["header"]["clusterId"].encode()

    def counts():
        # A message of a watch names the cluster in its header and in its position.
        return [tap.received.count(cluster_id) // 2 for tap in (single_tap, several_tap)]

    def wait_for_messages(count):
        before = counts()
        eventually(lambda: counts()[0] >= before[0] + count)
        return [later - earlier for earlier, later in zip(before, counts(), strict=True)]

    wait_for_messages(3)
    calls = list_calls(cluster["n1"])
    assert calls > DISCOVERIES
    for_one, for_several = wait_for_messages(4)
    assert for_several <= for_one + 2
    assert list_calls(cluster["n1"]) == calls
    assert all(several.view(f"d{number}")["age_ms"] is not None for number in range(DISCOVERIES))


def test_closed_discovery_leaves_the_others_running(driver, cluster, service):
    other = Service(cluster, f"{service.name}-other")
    driver.discover("closed", service=other.name)
    driver.discover("open", service=service.name)
    eventually(other.watchers, {"n1": 1})
    driver.close("closed")
    eventually(other.watchers, {})
    service.add("a", 1)
    eventually(lambda: driver.ids("open"), ["a"])


@pytest.mark.full
def test_age_includes_the_time_in_transit(start_tapped, service):
    driver, tap = start_tapped()
    driver.discover("d", service=service.name)
    service.watched_server()
    for number, delay_s in enumerate([0.5, 1.0, 1.5, 1.5, 1.5]):
        tap.delay_s = delay_s
        service.add(str(number), 1)
        acknowledged_at = time.monotonic()

        def has_arrived(id=str(number), acknowledged_at=acknowledged_at):
            # An age that was read before the list also holds for the list.
            asked_at = time.monotonic()
            age_ms = driver.view("d")["age_ms"]
            if id in driver.ids("d"):
                return True
            assert age_ms is None or age_ms + 1 >= (asked_at - acknowledged_at) * 1000
            return False

        eventually(has_arrived)
