"""The libraries and the agent wait for nodes that answer everything late, and don't add to their load."""

import re
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from clients import support as http
from clients.agent import Agent
from clients.consul import support as consul
from prove.logs import INTERRUPTION_LOGS

from .drivers import DriverError
from .support import Service, eventually
from .tap import open_tap

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(INTERRUPTION_LOGS)]

DELAY_S = 6
TIMEOUT_S = 120
# Attempts of 2 s, 2 s and 4 s time out, and then one that the caller's own timeout has cut short.
ATTEMPTS_MAX = 5


class SlowCluster:
    """Three nodes, whose clients only know the taps in front of them."""

    def __init__(self, harness, cleanup):
        self.cluster = harness.new_cluster("slow")
        self.taps = [cleanup.enter_context(open_tap(server.client_port)) for server in self.cluster]
        for server, tap in zip(self.cluster, self.taps, strict=True):
            server.flags["client_advertise_addr"] = f"127.0.0.1:{tap.port}"
        self.cluster.start()
        self.endpoints = ",".join(f"127.0.0.1:{tap.port}" for tap in self.taps)

    def delay(self, seconds):
        for tap in self.taps:
            tap.delay_s = seconds

    def connections(self):
        return [len(tap.clients) for tap in self.taps]

    def calls(self):
        counts = Counter()
        for server in self.cluster:
            page = http.request(server, "GET", "/metrics").body.decode()
            for method, count in re.findall(r'^roster_requests_total\{method="[^"]*?(\w+)",.*\} (\d+)$', page, re.M):
                counts[method] += int(count)
        return counts


@pytest.fixture
def slow(harness):
    with ExitStack() as cleanup:
        yield SlowCluster(harness, cleanup)


def until_success(call):
    """Repeats a call as a program would, whose own timeout is shorter than three attempts."""
    for _ in range(2):
        try:
            return call()
        except DriverError:
            pass
    return call()


def assert_few_connections(slow, test):
    # With HTTP/1.1, a stream and each concurrent call need their own.
    is_go = test.node.callspec.params["start_driver"] == "go"
    assert max(slow.connections()) <= (3 if is_go else 1), slow.connections()


def test_client_starts_while_nodes_are_slow(start_driver, slow, request):
    service = Service(slow.cluster, "web")
    service.add("a", 1)
    slow.delay(DELAY_S)
    before = slow.calls()
    driver = start_driver(slow.endpoints)
    until_success(lambda: driver.discover("d", service="web"))
    # As on another host than the nodes', the address takes no call.
    until_success(lambda: driver.register("r", service="web", port=2, id="b", ttl_ms=20_000, address="127.0.0.1"))
    eventually(lambda: driver.ids("d"), ["a", "b"], TIMEOUT_S)
    service.wait_for_renewals("b", 2)

    calls = slow.calls() - before
    assert driver.state("r")["state"] == "registered"
    # A first list that gets no answer at all also asks each node for a stale one.
    assert 1 <= calls["List"] - 1 <= ATTEMPTS_MAX + 2 * len(slow.taps), f"one is that of the test: {calls}"
    assert calls["Register"] <= ATTEMPTS_MAX, calls
    assert_few_connections(slow, request)


def test_client_beside_slow_nodes_asks_for_its_address_once(start_driver, slow):
    """The question and the registration together take longer than the caller waits."""
    slow.delay(DELAY_S)
    driver = start_driver(slow.endpoints)
    until_success(lambda: driver.discover("d", service="web"))
    assert until_success(lambda: driver.register("r", service="web", port=2, ttl_ms=20_000)) == {"id": "127.0.0.1:2"}


def test_running_client_keeps_its_lease_list_and_connections(start_driver, slow, request):
    service = Service(slow.cluster, "web")
    driver = start_driver(slow.endpoints)
    driver.register("r", service="web", port=1, id="a")
    driver.discover("d", service="web")
    record, before = service.records()["a"], slow.calls()
    slow.delay(DELAY_S)
    service.add("b", 2)
    eventually(lambda: driver.ids("d"), ["a", "b"], TIMEOUT_S)
    service.wait_for_renewals("a", 4)
    eventually(lambda: driver.state("r")["state"], "registered", TIMEOUT_S)

    assert service.records()["a"] == record
    calls = slow.calls() - before
    assert calls["Register"] == 1, "only that of the test"
    assert calls["WatchMany"] <= ATTEMPTS_MAX, calls
    assert calls["ListMembers"] <= 2, calls
    assert_few_connections(slow, request)


def test_lease_outlasts_a_firewall_that_drops_all_connections(start_driver, slow):
    service = Service(slow.cluster, "web")
    driver = start_driver(slow.endpoints)
    driver.register("r", service="web", port=1, id="a")
    driver.discover("d", service="web")
    slow.delay(DELAY_S)
    eventually(lambda: all(slow.connections()))
    slow.delay(0)
    service.wait_for_renewals("a", 5)
    record = service.records()["a"]
    for tap in slow.taps:
        tap.dropped += tap.clients
    service.wait_for_renewals("a", 2)
    assert service.records()["a"] == record


@pytest.mark.parametrize("fault", ["hang", "cut-off"])
def test_client_behind_a_load_balancer_reaches_another_node(start_driver, harness, fault):
    cluster = harness.new_cluster("cluster", proxied=True)
    with open_tap(None) as balancer:
        for server in cluster:
            server.flags["client_advertise_addr"] = f"127.0.0.1:{balancer.port}"
        bad, good = cluster.start().follower(), cluster.leader()
        if fault == "hang":
            bad.pause()
        else:
            cluster.proxy.isolate(bad.name, [other.name for other in cluster.others(bad.name)])
        balancer.choose_port = lambda: (bad if len(balancer.clients) == 1 else good).client_port
        start_driver(f"127.0.0.1:{balancer.port}").register("r", service="web", port=1)
        assert len(balancer.clients) <= 3


def test_agent_starts_and_keeps_its_leases_while_nodes_are_slow(harness, slow):
    service = Service(slow.cluster, "web")
    with closing(Agent(harness, slow.endpoints, protocols=["consul"]).start()) as agent:
        consul.register(agent, "web", ID="own")
        [id] = service.records()
    slow.delay(DELAY_S)
    connections, before = slow.connections(), slow.calls()
    service.add("other", 1)
    with closing(agent.start(wait=False)):

        def passing():
            try:
                response = consul.call(agent, "GET", "health/service/web?passing&stale")
            except ConnectionRefusedError:
                return None
            return response.status == 200 and len(response.ok())

        # The lease runs out while the agent starts, so it has to write, too.
        eventually(passing, 2, TIMEOUT_S)
        eventually(lambda: service.statuses().get(id), "UP", TIMEOUT_S)
        record = service.records()[id]
        service.wait_for_renewals(id, 3)
        assert service.records()[id] == record
    # The renewals have a connection of their own, and a failover may replace one that has been silent.
    assert max(now - earlier for now, earlier in zip(slow.connections(), connections, strict=True)) <= 3
    assert (slow.calls() - before)["Watch"] <= ATTEMPTS_MAX + 1
