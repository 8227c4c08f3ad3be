"""Checks that kazoo's locks exclude each other while nodes, agents and holders fail.

As in ZooKeeper, a holder is entitled to its lock until its client reports that the connection is lost.
"""

import random
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from kazoo.exceptions import ConnectionClosedError

from clients.mounted import OUTAGE_LOGS
from clients.zookeeper.support import connect
from prove.checks import poll

from ..lock_history import assert_mutual_exclusion
from .deployment import Deployment

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

LOCK = "/app/lock"
SESSION_TIMEOUT_S = 6
# Clients give up on a silent server after two thirds of the session timeout.
READ_TIMEOUT_NS = SESSION_TIMEOUT_S * 10**9 * 2 // 3
CONTENDERS = 4
WAIT_S = 60


class History:
    """The periods in which clients were entitled to the lock."""

    def __init__(self):
        self.periods = []
        self.started_ns = time.monotonic_ns()

    def add(self, number, node, from_ns, until_ns):
        period = {"client": number, "lock": LOCK, "token": int(node[-10:]), "ttl_ms": SESSION_TIMEOUT_S * 1000}
        self.periods.append({**period, "from": from_ns - self.started_ns, "until": until_ns - self.started_ns})

    def wait_for_turns(self):
        goal = len(self.periods) + 20
        poll("the lock changes hands", lambda: len(self.periods) >= goal, WAIT_S)


class Contender:
    def __init__(self, history, number, client):
        self.history, self.number, self.client = history, number, client
        self.state_changes_ns = []
        client.add_listener(lambda _: self.state_changes_ns.append(time.monotonic_ns()))

    @contextmanager
    def holding(self, timeout_s=None):
        """Acquires the lock and records the period, but doesn't release it."""
        lock = self.client.Lock(LOCK)
        expirations = self.client.states.count("LOST")
        assert lock.acquire(timeout=timeout_s)
        start = time.monotonic_ns()
        is_entitled = self.client.connected and self.client.states.count("LOST") == expirations
        yield lock
        if is_entitled:
            until = min(at for at in (time.monotonic_ns(), *self.state_changes_ns) if at >= start)
            self.history.add(self.number, lock.node, start, until)

    def take_turns(self, stop):
        rng = random.Random(self.number)
        try:
            while not stop.is_set():
                with self.holding() as lock:
                    stop.wait(rng.uniform(0.02, 0.08))
                lock.release()
        except ConnectionClosedError:
            if not stop.is_set():
                raise


@contextmanager
def contention(deployment, history):
    """Lets clients of both agents take turns with the lock."""
    stop = threading.Event()
    orders = [deployment.agents, deployment.agents[::-1]] * (CONTENDERS // 2)
    clients = [deployment.enter_context(connect(*agents, timeout_s=SESSION_TIMEOUT_S)) for agents in orders]
    with ThreadPoolExecutor(CONTENDERS) as pool:
        running = [pool.submit(Contender(history, *it).take_turns, stop) for it in enumerate(clients)]
        try:
            history.wait_for_turns()
            yield
        finally:
            stop.set()
            for client in clients:
                client.stop()
            for task in running:
                task.result()


def start_cluster(harness):
    """Starts nodes that all advertise the address of n1, so that an agent of n1 can't discover the others."""
    cluster = harness.new_cluster("faults", proxied=True)
    for server in cluster:
        server.flags["client_advertise_addr"] = cluster["n1"].client_address
    return cluster.start()


def isolate(cluster, server):
    cluster.proxy.isolate(server.name, [other.name for other in cluster.others(server.name)])


def fail_leaders(cluster, history):
    for inject in (
        lambda leader: leader.kill(),
        lambda leader: isolate(cluster, leader),
        lambda leader: leader.pause(),
    ):
        inject(cluster.leader())
        history.wait_for_turns()
        cluster.heal()
        history.wait_for_turns()


def fail_agents(deployment, history):
    first, second = deployment.agents
    first.close()
    history.wait_for_turns()
    first.start()
    second.process.signal(signal.SIGSTOP)
    history.wait_for_turns()
    # The agent may now read requests of sessions that have moved. A late create would block the lock forever.
    second.process.signal(signal.SIGCONT)
    history.wait_for_turns()


def crash_holder(deployment, history):
    command = [sys.executable, Path(__file__).with_name("crashing_holder.py"), deployment.addresses[0], LOCK]
    result = subprocess.run([*command, str(SESSION_TIMEOUT_S)], capture_output=True, text=True, timeout=WAIT_S)
    assert result.returncode == -signal.SIGKILL, result.stderr
    node, acquired_ns = result.stdout.split()
    history.add(CONTENDERS, node, int(acquired_ns), int(acquired_ns) + READ_TIMEOUT_NS)
    history.wait_for_turns()


def cut_off_holder(deployment, history):
    """Isolates the only node of the holder's only agent. The holder must notice before its session expires."""
    node = deployment.cluster["n1"]
    agent = deployment.start_agent("host3", node.client_address)
    with connect(agent, timeout_s=SESSION_TIMEOUT_S) as client:
        with Contender(history, CONTENDERS + 1, client).holding(WAIT_S):
            isolate(deployment.cluster, node)
            history.wait_for_turns()
        # A client that reconnects to its session would consider itself the holder again.
        assert client.states in (["SUSPENDED"], ["SUSPENDED", "LOST"])
        deployment.cluster.heal()


def test_locks_exclude_each_other_under_faults(harness, tmp_path):
    history = History()
    with Deployment(harness, cluster=start_cluster(harness)) as deployment, contention(deployment, history):
        fail_leaders(deployment.cluster, history)
        fail_agents(deployment, history)
        crash_holder(deployment, history)
        cut_off_holder(deployment, history)
    deployment.cluster.assert_same_state()
    assert {period["client"] for period in history.periods} == set(range(CONTENDERS + 2))
    assert_mutual_exclusion(tmp_path, history.periods)
