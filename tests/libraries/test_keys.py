"""The scenarios for keys, watched values and locks that every client library must pass."""

import itertools
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from clients.keys.support import BUSY, run, start
from programs.links import open_link
from programs.lock_history import assert_mutual_exclusion
from prove.images import roll_back, take_image
from prove.logs import NO_QUORUM_LOGS, REJECTED_CALL_LOGS
from prove.operations import Authority, replace_file, restore

from .drivers import SYNC, DriverError
from .keys_drivers import KeysDriver
from .keys_support import Store
from .support import TIMEOUT_S, eventually

pytestmark = pytest.mark.expected_logs(NO_QUORUM_LOGS)
full = pytest.mark.full

KINDS = ["asyncio", "rust"]
with_sync = pytest.mark.parametrize("start_driver", [SYNC, *KINDS], indirect=True)

SHORT_TTL_MS = 3000
# No test lasts until this lease is renewed or expires.
LONG_TTL_MS = 3_600_000
_name_numbers = itertools.count(1)


@pytest.fixture
def start_kind(tmp_path):
    numbers = itertools.count(1)
    with ExitStack() as cleanup:

        def start_kind(kind, endpoints, **variables):
            log = tmp_path / f"driver-{next(numbers)}.log"
            driver = KeysDriver(kind, log, ROSTER_ENDPOINTS=endpoints, **variables)
            cleanup.callback(lambda: print(log.read_text()))
            cleanup.callback(driver.kill)
            return driver

        yield start_kind


@pytest.fixture(params=KINDS)
def start_driver(request, start_kind):
    return lambda endpoints, **variables: start_kind(request.param, endpoints, **variables)


@pytest.fixture(scope="module")
def shared_cluster(module_harness):
    return module_harness.new_cluster("single", size=1).start()


@pytest.fixture(scope="module")
def shared_trio(module_harness):
    return module_harness.new_cluster("trio", proxied=True).start()


@pytest.fixture
def trio(shared_trio):
    shared_trio.heal()
    yield shared_trio
    shared_trio.heal()


@pytest.fixture
def store(cluster):
    return Store(cluster["n1"])


@pytest.fixture
def name():
    """A key or a lock that no other test uses."""
    return f"name-{next(_name_numbers)}"


def wait_for_value(driver, key, value):
    eventually(lambda: driver.value(key)["value"], value)


@with_sync
def test_writes_check_the_expected_revision(driver, name):
    assert driver.get(name) == {"value": None, "revision": 0}
    first = driver.put(name, value="grün", revision=0)["revision"]
    assert driver.get(name) == {"value": "grün", "revision": first}
    second = driver.put(name, value="", revision=first)["revision"]
    for stale in (0, first):
        with pytest.raises(DriverError, match="has changed"):
            driver.put(name, value="stale", revision=stale)
        with pytest.raises(DriverError, match="has changed"):
            driver.delete(name, revision=stale)
    assert driver.get(name) == {"value": "", "revision": second}
    assert driver.delete(name, revision=second) == {"existed": True}
    assert driver.delete(name) == {"existed": False}


@full
@with_sync
def test_list_returns_all_pages_of_a_prefix(driver, store, name):
    assert driver.list(f"{name}/") == {"entries": []}
    values = {f"{name}/{number:04}": str(number) for number in range(1100)}
    store.put({**values, name: "before", f"{name}0": "after"})
    assert driver.list(f"{name}/")["entries"] == [list(item) for item in values.items()]
    assert [name, "before"] in driver.list("")["entries"]


@full
@with_sync
def test_invalid_requests_name_their_cause(driver, name):
    with pytest.raises(DriverError, match="key"):
        driver.put("", value="x")
    with pytest.raises(DriverError, match="4096|too large"):
        driver.put("k" * 5000, value="x")
    with pytest.raises(DriverError, match="name"):
        driver.lock("")
    with pytest.raises(DriverError, match="(?i)ttl"):
        driver.lock(name, ttl_ms=10)


@full
def test_write_whose_response_is_lost_applies_once(start_driver, store, name):
    muted, clients = threading.Event(), []

    def forward(source, sink):
        with suppress(OSError):
            is_response = source.getpeername()[1] == store.server.client_port
            if is_response:
                clients.append(sink)
            while data := source.recv(1 << 16):
                if not (is_response and muted.is_set()):
                    sink.sendall(data)

    with open_link(store.server.client_port) as link:
        link.forward = forward
        driver = start_driver(f"127.0.0.1:{link.port}")
        driver.get(name)
        muted.set()
        put = driver.begin("put", name, value="first")
        eventually(lambda: store.version(name), 1)
        later = store.put({name: "later"})
        for client in clients.copy():
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)
        muted.clear()
        assert put.result()["revision"] < later
        assert store.version(name) == 2


@with_sync
def test_watched_value_follows_puts_and_deletes(driver, store, name):
    store.put({name: "first"})
    driver.watch(name)
    assert driver.value(name) == {"value": "first"}
    store.delete(name)
    wait_for_value(driver, name, None)
    for number in range(10):
        store.put({name: str(number)})
    wait_for_value(driver, name, "9")


@full
def test_watched_value_outlasts_an_outage_and_compaction(driver, cluster, store, name):
    store.put({name: "old"})
    driver.watch(name)
    store.server.kill()
    with pytest.raises(DriverError):
        driver.get(name)
    assert driver.value(name) == {"value": "old"}
    driver.pause()
    cluster.heal()
    store.put({name: "missed"})
    store.put({name: "new"})
    store.call("kv/compaction", revision=store.put({f"{name}-other": ""}))
    driver.resume()
    wait_for_value(driver, name, "new")
    store.put({name: "newer"})
    wait_for_value(driver, name, "newer")


@pytest.mark.timed
def test_free_lock_waits_for_no_held_renewal(driver, name):
    def time_to_lock():
        started_at = time.monotonic()
        driver.lock(name, ttl_ms=LONG_TTL_MS)
        elapsed_s = time.monotonic() - started_at
        driver.unlock(name)
        return elapsed_s

    # A node holds a background renewal for 250 ms.
    assert min(time_to_lock() for _ in range(5)) < 0.2


@full
def test_watched_value_starts_without_a_quorum(start_driver, trio, name):
    store = Store(trio["n3"])
    store.put({name: "stale"})
    # A linearizable read makes sure that this node has applied the write.
    assert store.version(name) == 1
    for server in trio.others("n3"):
        server.kill()
    lost_at = time.monotonic()
    driver = start_driver(trio.endpoints)
    driver.watch(name)
    driver.watch(f"{name}-absent")
    elapsed_ms = (time.monotonic() - lost_at) * 1000
    assert [driver.value(it)["value"] for it in (name, f"{name}-absent")] == ["stale", None]
    assert driver.age(name)["age_ms"] >= elapsed_ms - 1
    trio.heal()
    store.put({name: "current"})
    wait_for_value(driver, name, "current")
    eventually(lambda: driver.age(name)["age_ms"] < elapsed_ms)


@with_sync
def test_watched_value_starts_from_its_cache_file(start_driver, cluster, store, name, tmp_path):
    cache_file, other_file = tmp_path / "value", tmp_path / "settings.toml"
    store.put({name: "first"})
    driver = start_driver(cluster.endpoints)
    driver.watch(name, cache_file=str(cache_file))
    first = cache_file.read_bytes()
    store.put({name: "saved"})
    eventually(lambda: cache_file.read_bytes() != first)
    assert cache_file.stat().st_mode & 0o077 == 0
    # The age of an idle value keeps falling back.
    ages = []
    eventually(lambda: ages.append(driver.age(name)["age_ms"]) or ages[-1] < max(ages))
    other_file.write_text("port = 8080\n")
    with pytest.raises(DriverError, match="cache"):
        driver.watch(f"{name}-other", cache_file=str(other_file))
    assert other_file.read_text() == "port = 8080\n"

    driver.kill()
    store.server.kill()
    restarted = start_driver(cluster.endpoints)
    restarted.watch(name, cache_file=str(cache_file))
    assert (restarted.value(name), restarted.age(name)) == ({"value": "saved"}, {"age_ms": None})
    cluster.heal()
    store.put({name: "current"})
    wait_for_value(restarted, name, "current")
    eventually(lambda: restarted.age(name)["age_ms"] is not None)


@full
@pytest.mark.parametrize("is_restored", [True, False], ids=["restored", "empty"])
def test_new_cluster_resets_values_and_locks(start_driver, harness, tmp_path, is_restored):
    old = harness.new_cluster("old", size=1).start()
    driver = start_driver(old.endpoints)
    driver.put("key", value="saved")
    old.cli("snapshot", "save", tmp_path / "backup")
    driver.put("key", value="later")
    driver.watch("key")
    driver.lock("lock", ttl_ms=LONG_TTL_MS)
    old["n1"].kill()
    new = harness.new_cluster("new", size=1)
    new["n1"].client_port = old["n1"].client_port
    restore(new, tmp_path / "backup") if is_restored else new.start()
    wait_for_value(driver, "key", "saved" if is_restored else None)
    driver.put("key", value="new")
    wait_for_value(driver, "key", "new")
    eventually(lambda: driver.holds("lock"), False)


@full
def test_rolled_back_cluster_does_not_give_two_holders_one_lease(start_driver, harness):
    cluster = harness.new_cluster("single", size=1).start()
    take_image(cluster["n1"])

    def start_holder():
        # Both histories begin with a restart, so the node would assign the same ids.
        driver = start_driver(cluster.start().endpoints)
        driver.lock("lock", ttl_ms=LONG_TTL_MS)
        return driver

    cluster["n1"].kill()
    first = start_holder()
    first.pause()
    roll_back(cluster["n1"])
    second = start_holder()
    first.resume()
    with pytest.raises(DriverError, match="lost"):
        first.put("key", value="first", fence="lock")
    first.unlock("lock")
    second.put("key", value="second", fence="lock")


@full
@pytest.mark.parametrize("fault", ["hang", "cut_off"])
def test_value_and_lock_leave_a_failed_node(start_driver, trio, name, fault):
    def watched_servers():
        return [server for server in trio if server.metric("roster_watches")]

    eventually(watched_servers, [])
    driver = start_driver(trio.endpoints)
    driver.watch(name)
    driver.lock(name, ttl_ms=15_000)
    eventually(lambda: len(watched_servers()), 1)
    [victim] = watched_servers()
    others = [server.name for server in trio.others(victim.name)]
    victim.pause() if fault == "hang" else trio.proxy.isolate(victim.name, others)
    trio.wait_ready(others)
    store = Store(trio[others[0]])
    store.put({name: "new"})
    wait_for_value(driver, name, "new")
    store.outlast(15)
    assert driver.holds(name)
    driver.put(name, value="fenced", fence=name)
    driver.unlock(name)


@with_sync
def test_waiters_lead_in_order_of_arrival(start_driver, cluster, store, name):
    first, second, third = (start_driver(cluster.endpoints) for _ in range(3))
    assert first.leader(name) == {"value": None, "token": None}
    token = first.lock(name, value="a", wait_ms=0)["token"]
    turns = []
    for driver, value in ((second, "b"), (third, "c")):
        turns.append((driver, value, driver.begin("lock", name, value=value)))
        store.wait_for_candidates(name, len(turns) + 1)
    assert all(key == f"{name}/{lease:x}" for key, lease in store.queue(name))
    assert first.leader(name) == {"value": "a", "token": token}
    holder = first
    for driver, value, turn in turns:
        assert holder.holds(name) and not turn.done()
        holder.unlock(name)
        assert turn.result()["token"] > token
        holder, token = driver, turn.result()["token"]
        assert first.leader(name) == {"value": value, "token": token}
    holder.unlock(name)
    assert store.queue(name) == []


@full
@with_sync
def test_wait_that_ends_leaves_nothing_behind(driver, start_driver, cluster, store, name):
    driver.lock(name)
    queue, leases = store.queue(name), store.leases()
    waiter = start_driver(cluster.endpoints)
    for wait_ms in (0, 1, 300):
        assert waiter.lock(name, wait_ms=wait_ms, ttl_ms=LONG_TTL_MS) == {"token": None}
        assert store.queue(name) == queue and store.leases() <= leases


@full
@with_sync
def test_waiter_that_is_removed_promotes_nobody(start_driver, cluster, store, name):
    holder, removed, last = (start_driver(cluster.endpoints) for _ in range(3))
    holder.lock(name)
    failing = removed.begin("lock", name)
    store.wait_for_candidates(name, 2)
    turn = last.begin("lock", name)
    store.wait_for_candidates(name, 3)
    store.revoke(store.queue(name)[1][1])
    with pytest.raises(DriverError, match="lost"):
        failing.result()
    store.outlast(1)
    assert not turn.done()
    holder.unlock(name)
    assert turn.result()["token"]


@full
def test_holder_and_waiter_outlast_a_restart(driver, start_driver, cluster, store, name):
    driver.lock(name, ttl_ms=LONG_TTL_MS)
    turn = start_driver(cluster.endpoints).begin("lock", name)
    store.wait_for_candidates(name, 2)
    store.server.kill()
    cluster.heal()
    assert driver.holds(name) and not turn.done()
    driver.unlock(name)
    assert turn.result()["token"]


@pytest.mark.parametrize("removal", ["delete", pytest.param("revoke", marks=full)])
@with_sync
def test_lost_lock_fences_writes(driver, store, name, removal):
    driver.lock(name, ttl_ms=LONG_TTL_MS)
    revision = driver.put(name, value="held", fence=name)["revision"]
    with pytest.raises(DriverError, match="has changed"):
        driver.put(name, value="stale", revision=0, fence=name)
    [(key, lease)] = store.queue(name)
    store.delete(key) if removal == "delete" else store.revoke(lease)
    with pytest.raises(DriverError, match="lost"):
        driver.put(name, value="late", fence=name)
    with pytest.raises(DriverError, match="lost"):
        driver.delete(name, revision=revision, fence=name)
    assert driver.get(name)["value"] == "held"
    eventually(lambda: driver.holds(name), False)
    driver.unlock(name)
    assert lease not in store.leases()


@full
@with_sync
def test_held_ends_before_the_lease_can_expire(driver, store, name):
    driver.lock(name, ttl_ms=SHORT_TTL_MS)
    store.outlast(SHORT_TTL_MS // 1000)
    assert driver.holds(name)
    store.server.pause()
    expires_by = time.monotonic() + SHORT_TTL_MS / 1000
    eventually(lambda: time.monotonic() > expires_by)
    is_held = driver.holds(name)
    store.server.resume()
    assert not is_held


@full
@pytest.mark.parametrize("tool", ["roster", "etcdctl"])
def test_lock_excludes_the_command_line(driver, harness, cluster, store, name, tool, tmp_path):
    driver.lock(name)
    run(cluster, "roster", "lock", name, "--no-wait", "--", "true", code=BUSY)
    running = tmp_path / "running"
    script = f"touch {running}; while [ -e {running} ]; do sleep 0.1; done"
    command = start(harness, cluster, tool, "lock", name, "--", "sh", "-c", script)
    store.wait_for_candidates(name, 2)
    assert not running.exists()
    driver.unlock(name)
    eventually(running.exists)
    assert driver.lock(name, wait_ms=0) == {"token": None}
    turn = driver.begin("lock", name)
    store.wait_for_candidates(name, 2)
    running.unlink()
    assert turn.result()["token"] and command.wait(TIMEOUT_S) == 0


@full
@pytest.mark.expected_logs({**NO_QUORUM_LOGS, **REJECTED_CALL_LOGS})
def test_tls_and_a_replaced_token(start_driver, harness, tmp_path):
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("secure", size=1)).start()
    old, new = (cluster.create_token(it, "--read-keys", "config", "--write-keys", "job/*") for it in ("old", "new"))
    token_file = tmp_path / "token"
    token_file.write_text(old)
    driver = start_driver(cluster.endpoints, ROSTER_CA=cluster.client_ca, ROSTER_TOKEN_FILE=token_file)
    for op, fields in (("get", {}), ("put", {"value": "x"}), ("watch", {}), ("lock", {})):
        with pytest.raises(DriverError, match="NOT_ALLOWED"):
            driver.request({"op": op, "name": "other", **fields})
    assert driver.lock("job")["token"] == driver.leader("job")["token"]
    driver.unlock("job")
    assert driver.list("job/") == {"entries": []}
    driver.watch("config")
    replace_file(token_file, new.encode())
    cluster.cli("auth", "token", "revoke", "old")
    cluster.cli("kv", "put", "config", "new")
    wait_for_value(driver, "config", "new")


class Contest:
    """Drivers that take turns at a lock, and the periods in which each has claimed to hold it."""

    def __init__(self, lock):
        self.lock = lock
        self.periods = []
        # The clients that are paused during their next turn, until another one has the lock.
        self.to_pause = set()
        self.stopping = threading.Event()
        self.started_ns = time.monotonic_ns()

    def now(self):
        return time.monotonic_ns() - self.started_ns

    def compete(self, client, driver):
        while not self.stopping.is_set():
            # A lease may end, or a call may time out, while the cluster elects a leader.
            with suppress(DriverError):
                self.hold(client, driver, driver.lock(self.lock, ttl_ms=SHORT_TTL_MS)["token"])
                driver.unlock(self.lock)

    def hold(self, client, driver, token):
        period = {"client": client, "lock": self.lock, "token": token, "ttl_ms": SHORT_TTL_MS, "from": self.now()}
        if not driver.holds(self.lock):
            return
        period["until"] = period["from"]
        self.periods.append(period)
        if is_paused := client in self.to_pause:
            driver.pause()
            eventually(lambda: self.periods[-1]["token"] > token)
        # The work. It is longer than the overlap that the checker tolerates.
        self.stopping.wait(0.1)
        driver.resume()
        asked_at = self.now()
        if driver.holds(self.lock):
            period["until"] = asked_at
        if is_paused:
            with pytest.raises(DriverError, match="lost"):
                driver.put(self.lock, value="late", fence=self.lock)
            self.to_pause.remove(client)

    def wait_for_turns(self, clients):
        """Waits until each client has had two more turns."""
        for _ in range(2):
            count = len(self.periods)
            eventually(lambda count=count: len({period["client"] for period in self.periods[count:]}), clients)


@full
def test_holders_pass_the_checker_for_mutual_exclusion(start_kind, trio, name, tmp_path):
    contest = Contest(name)
    drivers = [start_kind(kind, trio.endpoints) for kind in ("sync", "rust", "asyncio", "rust")]
    with ThreadPoolExecutor(len(drivers)) as pool:
        competitors = [pool.submit(contest.compete, *it) for it in enumerate(drivers)]
        try:
            contest.wait_for_turns(len(drivers))
            trio.leader().kill()
            contest.wait_for_turns(len(drivers))
            for client in range(len(drivers)):
                contest.to_pause.add(client)
                eventually(lambda: contest.to_pause, set())
            contest.wait_for_turns(len(drivers))
        finally:
            contest.stopping.set()
            for competitor in competitors:
                competitor.result()
    assert_mutual_exclusion(tmp_path, contest.periods)
