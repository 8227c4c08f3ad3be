"""A holder stops in time if its agent is cut off, and keeps its lock if the cluster is merely slow."""

import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from clients.agent import Agent
from clients.mounted import OUTAGE_LOGS
from clients.zookeeper.support import connect
from prove.checks import poll
from prove.cluster import child_env
from prove.runner import REPO_ROOT

from .consul_kv.client import Client
from .links import open_link, start_sidecar
from .outside import program

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

SYNC_MS = 1200
WAIT_S = 90
# Consul's client renews its session every 7.5 s, so a cut just before that leaves the least time.
WORST_CUT_S = 7
# The lease of a session of `consul lock` lasts for 30 s.
CONSUL_LEASE_S = 30


class SlowCluster:
    def __init__(self, harness, size):
        directory = harness.new_dir("slow-sync")
        library, self.delay_file = directory / "slow_sync.so", directory / "sync-ms"
        subprocess.run(["cc", "-shared", "-fPIC", REPO_ROOT / "tests/harness/slow_sync.c", "-o", library], check=True)
        self.cluster = harness.new_cluster("slow", size=size)
        for server in self.cluster:
            server.env = {"LD_PRELOAD": str(library), "SLOW_SYNC_FILE": str(self.delay_file)}
        self.cluster.start()

    def slow_down(self, sync_ms):
        self.delay_file.write_text(str(sync_ms))


def start_agent(harness, endpoints, name, *flags):
    return Agent(harness, endpoints, "--keys", "--only-endpoints", *flags, name=name).start()


def assert_stays(condition, seconds):
    deadline = time.monotonic() + seconds

    def has_lasted():
        assert condition()
        return time.monotonic() > deadline

    poll("the time has passed", has_lasted, seconds + WAIT_S, 0.1)


class ConsulLock:
    """Runs `consul lock` with its defaults. The command ignores SIGTERM, and notes each time at which it runs."""

    def __init__(self, harness, agent, limit):
        self.file = harness.new_dir("command") / "times"
        script = f"trap '' TERM; while kill -0 $PPID; do date +%s.%N >>{self.file}; sleep 0.2; done"
        self.process = harness.new_process("consul")
        command = [program("consul"), "lock", "-verbose", f"-n={limit}", f"job{limit}", script]
        self.process.spawn(command, child_env(CONSUL_HTTP_ADDR=agent.address("consul"), SHELL="/bin/sh"))

    def times(self):
        return [float(line) for line in self.file.read_text().split()] if self.file.exists() else []

    def wait_for_start(self):
        return poll("the command starts", self.times, WAIT_S)[0]

    def is_held(self):
        return self.process.alive and "Lock lost" not in self.process.output()


@pytest.mark.parametrize("proxy", ["tcp", "http2"])
def test_consul_lock_stops_before_the_next_starts(harness, proxy):
    node = harness.new_cluster("cut", size=1).start()["n1"]
    with open_link(node.client_port) as link:
        port = start_sidecar(harness, link.port) if proxy == "http2" else link.port
        cut_off = start_agent(harness, f"127.0.0.1:{port}", "a")
        healthy = start_agent(harness, node.client_address, "b")
        ConsulLock(harness, healthy, 2).wait_for_start()
        holders = [ConsulLock(harness, cut_off, limit) for limit in (1, 2)]
        started_at = min(holder.wait_for_start() for holder in holders)
        waiters = [ConsulLock(harness, healthy, limit) for limit in (1, 2)]
        assert_stays(lambda: not any(waiter.times() for waiter in waiters), started_at + WORST_CUT_S - time.time())
        link.cut()
        cut_at = time.time()
        starts = [waiter.wait_for_start() - cut_at for waiter in waiters]
        ends = [holder.times()[-1] - cut_at for holder in holders]
        print(f"lock and semaphore: stopped {ends} s after the cut, and started again after {starts} s")
        assert all(end + 1 < start for end, start in zip(ends, starts, strict=True))


def test_consul_lock_outlasts_slow_syncs_and_a_failover(harness):
    slow = SlowCluster(harness, 3)
    agent = start_agent(harness, slow.cluster.endpoints, "a")
    holders = [ConsulLock(harness, agent, limit) for limit in (1, 2)]
    for holder in holders:
        holder.wait_for_start()
    client = Client(agent.address("consul"))
    # The agent renews these itself, which also keeps two entries in flight.
    sessions = [client.session() for _ in range(5)]
    slow.slow_down(SYNC_MS)
    assert_stays(lambda: all(holder.is_held() for holder in holders), CONSUL_LEASE_S / 2)
    slow.cluster.leader().kill()
    assert_stays(lambda: all(holder.is_held() for holder in holders), CONSUL_LEASE_S * 1.5)
    assert all(client.has_session(session) for session in sessions)


def test_kazoo_stays_connected_with_slow_syncs(harness):
    slow = SlowCluster(harness, 3)
    agent = start_agent(harness, slow.cluster.endpoints, "a")
    with ExitStack() as stack:
        clients = [stack.enter_context(connect(agent)) for _ in range(20)]
        stack.callback(slow.slow_down, 0)
        for number, client in enumerate(clients):
            assert client.Lock(f"/locks/{number}").acquire()
        slow.slow_down(SYNC_MS)
        assert_stays(lambda: not any(client.states for client in clients), 20)

        # These writes wait for each other, and so take longer than a client waits for the response to a ping.
        clients.append(stack.enter_context(connect(agent)))
        writers = clients[-4:]
        with ThreadPoolExecutor(len(writers)) as pool:
            created = list(pool.map(lambda it: it.create("/locks/n", ephemeral=True, sequence=True), writers))
        assert len(set(created)) == len(writers)
        assert [client.states for client in clients] == [[]] * len(clients)


def test_key_is_written_although_commits_outlast_the_first_attempts(harness):
    slow = SlowCluster(harness, 1)
    # Without a record of its node, the agent has no renewal behind which the put would wait.
    client = Client(start_agent(harness, slow.cluster.endpoints, "a", "--import", "web").address("consul"))
    assert client.put("key", "fast")
    slow.slow_down(2_400)
    assert client.put("key", "slow")
    slow.slow_down(0)


@pytest.mark.parametrize("sync_ms", [0, SYNC_MS])
@pytest.mark.parametrize("fault", ["cut", "pause"])
def test_kazoo_learns_of_a_lost_connection_first(harness, fault, sync_ms):
    slow = SlowCluster(harness, 1)
    node = slow.cluster["n1"]
    with ExitStack() as stack:
        link = stack.enter_context(open_link(node.client_port))
        failing = start_agent(harness, f"127.0.0.1:{link.port}", "a")
        healthy = start_agent(harness, node.client_address, "b")
        holder, waiter = (stack.enter_context(connect(agent)) for agent in (failing, healthy))
        stack.callback(failing.close)
        assert holder.Lock("/lock").acquire()
        (path,) = holder.get_children("/lock")
        suspended_at, deleted_at = [], []
        holder.add_listener(lambda _: suspended_at.append(time.monotonic()))
        # Otherwise the other agent may lack the node, and the watch would report its creation.
        waiter.sync("/lock")
        assert waiter.exists(f"/lock/{path}", lambda _: deleted_at.append(time.monotonic()))
        slow.slow_down(sync_ms)
        assert_stays(lambda: not holder.states, 10)
        if fault == "cut":
            link.cut()
        else:
            failing.process.signal(signal.SIGSTOP)
        # With fast disks, the end of the session is seen as early as it can be.
        slow.slow_down(0)
        poll("the lock is released", lambda: deleted_at, WAIT_S)
        assert holder.states == ["SUSPENDED"] and not waiter.states
        print(f"suspended {deleted_at[0] - suspended_at[0]:.1f} s before the lock was released")
        assert suspended_at[0] < deleted_at[0]
