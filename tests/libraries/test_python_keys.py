"""What only the Python library's keys and locks have: exceptions, cancellation, `with` blocks and forks."""

import asyncio
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import roster
from prove.logs import NO_QUORUM_LOGS
from prove.ports import free_port
from roster._keys import changes, client
from roster._session import _sessions

from .keys_support import Store
from .programs import examples, get, wait_for_output
from .support import TIMEOUT_S, eventually

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(NO_QUORUM_LOGS)]

HOUR_S = 3600


@pytest.fixture(scope="module")
def shared_cluster(module_harness):
    return module_harness.new_cluster("single", size=1).start()


@pytest.fixture(autouse=True)
def store(cluster, environment):
    environment.setenv("ROSTER_ENDPOINTS", cluster.endpoints)
    return Store(cluster["n1"])


@pytest.fixture
def keys():
    with roster.keys() as keys:
        yield keys


def test_examples_print_what_the_page_shows(programs):
    blocks = examples("docs/use/python-keys.md")
    names = [name for name in blocks if not name.endswith("-output")]
    assert names
    for name in names:
        assert programs.run(blocks[name]) == blocks[f"{name}-output"]


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda _: roster.keys(namespace="prod"), TypeError, "no namespace"),
        (lambda _: roster.watch("key", ttl=1), TypeError, "unknown option 'ttl'"),
        (lambda _: roster.lock("lock", wait=False), TypeError, "invalid wait"),
        (lambda _: roster.lock("lock", wait=-1), ValueError, "invalid wait"),
        (lambda keys: keys.put("key", 5), TypeError, "expected a str or bytes"),
        (lambda keys: keys.put("key", "", revision=-1), ValueError, "invalid revision"),
        (lambda keys: keys.put("key", "", fence=7), TypeError, "expected a lock"),
        (lambda keys: keys.put("key", "", fence=roster.aio.lock("lock")), roster.Error, "await it first"),
        (lambda keys: keys.put("key", bytes(1_600_000)), roster.RejectedError, "large|at most"),
        (lambda keys: keys.put("key", bytes(3_000_000)), roster.RejectedError, "large"),
        (lambda keys: keys.close() or keys.get("key"), roster.Error, "closed"),
        (lambda _: roster.aio.watch("key").text, roster.Error, "await it first"),
    ],
)
def test_mistakes_name_their_cause(keys, call, error, text):
    with pytest.raises(error, match=text):
        call(keys)


def test_keys_and_values_may_have_any_bytes(keys):
    revision = keys.put("bytes\udcff\udcfe", b"\0\xff")
    assert keys.list("bytes\udcff") == [roster.Entry("bytes\udcff\udcfe", b"\0\xff", revision)]


def test_list_starts_again_after_a_compaction(keys, store, monkeypatch):
    store.put({"page/a": "old", "page/b": "old"})
    call = client.KeyClient.call

    async def call_and_compact(*arguments):
        monkeypatch.setattr(client.KeyClient, "call", call)
        page = await call(*arguments)
        store.call("kv/compaction", revision=store.put({"page/a": "new", "page/b": "new"}))
        return page

    monkeypatch.setattr("roster._keys.store._PAGE_SIZE", 1)
    monkeypatch.setattr(client.KeyClient, "call", call_and_compact)
    assert [entry.text for entry in keys.list("page/")] == ["new", "new"]


def test_calls_to_a_hung_node_time_out(store):
    store.server.pause()
    with roster.keys(timeout=0.2) as keys, pytest.raises(roster.UnavailableError, match="may have been applied"):
        keys.put("hung", "")
    for start in (roster.watch, roster.lock):
        with pytest.raises(roster.UnavailableError, match="hung: timed out: no response from"):
            start("hung", timeout=0.2)
    store.server.resume()


def test_wait_for_change_needs_no_polling(store, monkeypatch):
    monkeypatch.setattr(changes, "_PROBE_INTERVAL_S", HOUR_S)
    monkeypatch.setattr(changes, "_REOPEN_DELAY_S", HOUR_S)
    with ThreadPoolExecutor(1) as pool, roster.watch("changing") as value:
        with pytest.raises(TimeoutError, match="hasn't changed"):
            value.wait_for_change(None, timeout=0.1)
        for text in ("a", "b", "b"):
            change = pool.submit(value.wait_for_change, value.entry)
            revision = store.put({"changing": text})
            assert change.result(TIMEOUT_S) == roster.Entry("changing", text.encode(), revision)
        assert value.wait_for_change(None, timeout=0) == value.entry
        change = pool.submit(value.wait_for_change, value.entry)
    with pytest.raises(roster.Error, match="closed"):
        change.result()


def test_age_covers_an_outage_and_recovers(store):
    with roster.watch("aging") as value:
        store.server.pause()
        paused_at = time.monotonic()
        eventually(lambda: value.age > 3)
        assert time.monotonic() - paused_at <= value.age
        store.server.resume()
        eventually(lambda: value.age < 2)


def test_collected_objects_disconnect(store):
    others = set(_sessions)
    value = roster.watch("collected")
    assert roster.keys().get("collected") is None
    eventually(lambda: store.server.metric("roster_watches"), 1)
    del value
    eventually(lambda: (store.server.metric("roster_watches"), set(_sessions) - others), (0, set()))


def test_value_outlives_its_event_loop(store):
    value = asyncio.run(roster.aio.watch("orphan").__aenter__())
    store.put({"orphan": "new"})
    assert asyncio.run(value.wait_for_change(None, TIMEOUT_S)).text == "new"
    asyncio.run(value.close())


def test_block_reports_a_lost_lock(keys):
    with pytest.raises(roster.LockLostError, match="key was deleted"), roster.lock("taken") as lock:
        assert not lock.wait_until_lost(0.05)
        with pytest.raises(roster.Error, match="twice"), lock:
            pass
        keys.delete(lock.key)
        assert lock.wait_until_lost(TIMEOUT_S)


def test_overdue_lock_stays_lost_and_expires(store):
    async def block_the_loop():
        lock = await roster.aio.lock("overdue", ttl=2)
        eventually(lambda: lock.held, False)
        await asyncio.to_thread(store.wait_for_candidates, "overdue", 0)
        assert not lock.held

    asyncio.run(block_the_loop())


def test_overwritten_key_does_not_block_the_lock(keys, store):
    with roster.lock("progress") as lock:
        queue = store.queue("progress")
        keys.put(lock.key, "half", fence=lock)
        assert keys.leader("progress").text == "half" and store.queue("progress") == queue
        keys.put(lock.key, "without its lease")
        with pytest.raises(roster.LockBusyError, match="has no lease"):
            roster.lock("progress", wait=0)
    assert store.queue("progress") == []


def test_cancellation_at_any_point_leaves_nothing(store):
    async def wait():
        async with roster.aio.lock("cancelled", ttl=HOUR_S):
            await asyncio.Event().wait()

    async def cancel_after(delay_s):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(wait(), delay_s)

    def cancel_at_many_points():
        leases, queue = store.leases(), store.queue("cancelled")
        for step in range(16):
            asyncio.run(cancel_after(0.0005 * 1.5**step))
            assert store.queue("cancelled") == queue and store.leases() <= leases

    cancel_at_many_points()
    with roster.lock("cancelled"):
        cancel_at_many_points()


@pytest.mark.parametrize("wait", ["roster.lock('ctrl-c')", "asyncio.run(roster.aio.lock('ctrl-c').__aenter__())"])
def test_interrupted_waiter_leaves_the_queue(programs, store, wait):
    setup = "import asyncio, roster, signal; signal.signal(signal.SIGINT, signal.default_int_handler)"
    with roster.lock("ctrl-c"):
        waiter = programs.start("-c", f"{setup}; {wait}")
        store.wait_for_candidates("ctrl-c", 2)
        waiter.signal(signal.SIGINT)
        waiter.wait(TIMEOUT_S)
        assert len(store.queue("ctrl-c")) == 1


FORKING_PROGRAM = """
import os, sys, time

name = sys.argv[1]
if name != "hooks":
    # After a fork in C, the interpreter itself hangs if another thread was waiting for the GIL.
    os.register_at_fork = lambda **hooks: None
import roster

keys, value = roster.keys(), roster.watch(name)
with roster.lock(name) as lock:
    keys.get(name)
    child = os.fork()
    if child:
        assert os.waitpid(child, 0)[1] == 0
        keys.put(name, "parent", fence=lock)
        print("parent holds:", lock.held)
    else:
        print("child holds:", lock.held, lock.wait_until_lost())
        for call in (lambda: keys.put(name, "", fence=lock), lambda: roster.lock(name, wait=0)):
            try:
                call()
            except roster.Error as error:
                print(type(error).__name__)
        keys.put(name, "before the first read")
        assert name == "hooks" or value.text == "before the first read"
        keys.put(name, "child")
while value.text != ("parent" if child else "child"):
    time.sleep(0.01)
if not child and name != "hooks":
    os._exit(0)
"""


@pytest.mark.parametrize("fork", ["hooks", "no-hooks"])
def test_child_follows_values_but_holds_no_lock(programs, fork):
    output = programs.run(FORKING_PROGRAM, fork, PYTHONWARNINGS="ignore")
    assert output == "child holds: False True\nLockLostError\nLockBusyError\nparent holds: True\n"


UWSGI_APP = """
import threading, roster

keys, value = roster.keys(), roster.watch("uwsgi")
with roster.lock("uwsgi") as lock:
    keys.put("uwsgi", "master", fence=lock)
print("threads:", threading.active_count(), flush=True)

def application(environ, start_response):
    start_response("200 OK", [])
    return [value.entry.value]
"""


def test_uwsgi_worker_starts_with_the_current_value(programs, store):
    (programs.directory / "main.py").write_text(UWSGI_APP)
    port = free_port()
    with programs:
        server = programs.start_command("uwsgi", "--master", f"--http-socket=127.0.0.1:{port}", "--module=main")
        wait_for_output(server, "spawned uWSGI worker 1")
        assert "threads: 1" in server.output()
        store.put({"uwsgi": "after the fork"})
        assert get(port) == "after the fork"
        store.put({"uwsgi": "later"})
        eventually(lambda: get(port), "later")
