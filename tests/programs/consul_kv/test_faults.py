"""Sessions and locks while nodes and agents fail."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException

import pytest

from clients.mounted import OUTAGE_LOGS
from prove.checks import poll

from ..lock_history import assert_mutual_exclusion
from .client import Client, start_agent

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

TTL_S = 10
CALL_FAILURES = (OSError, HTTPException, AssertionError)


class Contenders:
    """Clients that take turns holding a lock, and record the periods in which they were entitled to it."""

    def __init__(self, addresses):
        self.clients = [Client(address, timeout_s=3) for address in addresses]
        self.periods, self.stop, self.crashes = [], threading.Event(), threading.Semaphore(0)
        self.started_ns = time.monotonic_ns()

    def now(self):
        return time.monotonic_ns() - self.started_ns

    def run(self, number):
        rng, session = random.Random(number), None
        while not self.stop.wait(rng.random() / 50):
            client = rng.choice(self.clients)
            with suppress(*CALL_FAILURES):
                behavior = rng.choice(["release", "delete"])
                session = session or client.session(TTL=f"{TTL_S}s", LockDelay="0s", Behavior=behavior)
                valid_until = self.now() + TTL_S * 10**9
                renewal = client.call("PUT", f"session/renew/{session}")
                if renewal.status == 404:
                    session = None
                elif renewal.json() and client.put(f"lock?acquire={session}", str(number)):
                    # A release that timed out could still arrive, so a session is only used for one turn.
                    used, session = session, None
                    self.hold(number, rng, client, used, valid_until)

    def hold(self, number, rng, client, session, valid_until):
        start = self.now()
        # The key's session isn't checked, because that would hide a lock that was granted twice.
        token = client.entry("lock")["ModifyIndex"]
        self.stop.wait(rng.random() / 10)
        crashes = self.crashes.acquire(blocking=False)
        until = valid_until if crashes else min(valid_until, self.now())
        period = {"client": number, "lock": "lock", "token": token, "ttl_ms": TTL_S * 1000}
        self.periods.append({**period, "from": start, "until": until})
        if not crashes:
            client.call("PUT", rng.choice([f"kv/lock?release={session}", f"session/destroy/{session}"]))

    def wait_for_turns(self):
        goal = len(self.periods) + 20
        poll("the lock changes hands", lambda: len(self.periods) >= goal, 120)


def test_locks_exclude_each_other_under_faults(harness, tmp_path):
    cluster = harness.new_cluster("faults", proxied=True).start()
    agents = [start_agent(harness, cluster, name=name)[0] for name in ("host1", "host2")]
    contenders = Contenders(agent.address("consul") for agent in agents)
    faults = [
        lambda leader: leader.kill(),
        lambda leader: cluster.proxy.isolate(leader.name, [other.name for other in cluster.others(leader.name)]),
        lambda leader: leader.pause(),
        lambda leader: (contenders.crashes.release(), leader.kill()),
        lambda leader: (agents[0].close(), leader.kill()),
    ]
    with ThreadPoolExecutor(6) as pool:
        running = [pool.submit(contenders.run, number) for number in range(6)]
        try:
            for inject in faults:
                contenders.wait_for_turns()
                inject(cluster.leader())
                contenders.wait_for_turns()
                cluster.heal()
        finally:
            contenders.stop.set()
        for task in running:
            task.result()
    cluster.assert_same_state()
    assert_mutual_exclusion(tmp_path, contenders.periods)


def test_sessions_outlive_a_restart_but_not_their_agent(harness):
    cluster = harness.new_cluster("sessions").start()
    (restarted, client), (lost, other) = (start_agent(harness, cluster, name=name) for name in ("host1", "host2"))
    kept, orphan, unchecked = client.session(), other.session(), other.session(Checks=[])
    restarted.close()
    lost.close()
    cluster.leader().kill()
    restarted.start()
    created_at, unrenewed = time.monotonic(), client.session(TTL=f"{TTL_S}s")
    poll("a session expires", lambda: not client.has_session(unrenewed), 90, 0.5)
    assert time.monotonic() - created_at >= 2 * TTL_S
    assert [client.has_session(session) for session in (kept, orphan, unchecked)] == [True, False, True]


def test_without_quorum_only_stale_reads_succeed(harness):
    cluster = harness.new_cluster("quorum").start()
    _, client = start_agent(harness, cluster)
    session = client.session(TTL="1h")
    assert client.put(f"lock?acquire={session}", "held")
    for server in cluster.others(cluster.leader().name):
        server.kill()
    calls = [("PUT", f"kv/lock?acquire={session}", "held"), ("PUT", f"session/renew/{session}"), ("GET", "kv/lock")]
    assert [client.call(*call).status for call in calls] == [500] * 3
    stale = client.call("GET", "kv/lock?stale&raw")
    assert (stale.body, stale.headers["X-Consul-KnownLeader"]) == (b"held", "false")
    assert int(stale.headers["X-Consul-LastContact"]) > 0


def test_writes_in_flight_are_applied_once(harness):
    cluster = harness.new_cluster("in-flight").start()
    _, client = start_agent(harness, cluster)
    created, stop = [], threading.Event()

    def create_keys(writer):
        while not stop.is_set():
            key = f"{writer}/{len(created)}"
            assert client.put(f"{key}?cas=0")
            created.append(key)

    with ThreadPoolExecutor(16) as pool:
        running = [pool.submit(create_keys, writer) for writer in range(16)]
        try:
            for _ in range(3):
                goal = len(created) + 100
                poll("keys are created", lambda goal=goal: len(created) >= goal, 60)
                cluster.leader().kill()
                cluster.heal()
        finally:
            stop.set()
        for task in running:
            task.result()
    assert client.call("GET", "kv/?keys").json() == sorted(created)
