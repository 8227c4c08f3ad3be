"""Pipelined writes are committed together, with the results and events that they would have one by one."""

import random
import re
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest

from prove.checks import http_get

from .deployment import Deployment
from .wire import EPHEMERAL, OPEN_ACL, PERSISTENT, RECURSIVE_WATCH, SEQUENTIAL, Session

pytestmark = pytest.mark.full

RENEWALS = 'roster_renewals_total{outcome="renewed"}'
CALLS = r'^roster_requests_total\{method="[^"]*/(\w+)".* (\d+)$'


@pytest.fixture(scope="module")
def deployment(module_harness):
    with Deployment(module_harness) as deployment:
        yield deployment


@pytest.fixture
def connect(deployment):
    with ExitStack() as sessions:
        yield lambda agent=0: sessions.enter_context(closing(Session(deployment.addresses[agent])))


def create(path, mode=PERSISTENT, data=b"", acl=OPEN_ACL):
    return "create2", path, data, acl, mode


def stats(replies):
    assert {reply.error for reply in replies} == {"OK"}
    return [reply.fields[-1] for reply in replies]


def test_pipelined_creates_are_numbered_in_order(connect):
    session = connect()
    session.ok(*create("/many"))
    replies = session.pipeline([create("/many/", SEQUENTIAL)] * 1200)
    assert [reply.fields[0] for reply in replies] == [f"/many/{number:010}" for number in range(1200)]


def test_each_write_has_its_own_zxid(connect):
    def write(session):
        paths = [f"/own/{session.id}-{number}" for number in range(10)]
        created = stats(session.pipeline([create(path) for path in paths]))
        updated = stats(session.pipeline([("setData", path, b"new", -1) for path in paths]))
        zxids = [stat.czxid for stat in created] + [stat.mzxid for stat in updated]
        assert zxids == sorted(zxids)
        return zxids

    sessions = [connect() for _ in range(5)]
    sessions[0].ok(*create("/own"))
    with ThreadPoolExecutor(len(sessions)) as pool:
        assert len(set().union(*pool.map(write, sessions))) == 100


@contextmanager
def counting(deployment, metric):
    """Yields a function that returns the growth of a metric, summed over the nodes."""

    def total():
        return sum(node.metric(metric) for node in deployment.cluster)

    before = total()
    yield lambda: total() - before


@pytest.mark.parametrize("write", ["create", "setData", "delete"])
def test_pipelined_writes_share_log_entries(deployment, connect, write):
    session, reader, root = connect(), connect(1), f"/entries-{write}"
    paths = [f"{root}/{number}" for number in range(1000)]
    stats(session.pipeline([create(path) for path in [root, *paths * (write != "create")]]))
    requests = {"create": create, "setData": lambda it: ("setData", it, b"", 0), "delete": lambda it: ("delete", it, 0)}
    before = session.ok("exists", root, False)[-1]
    with counting(deployment, "roster_applied_index") as entries:
        replies = session.pipeline(list(map(requests[write], paths)))
        assert entries() / 3 < len(paths) / 10
    reader.ok("sync", "/")
    after = reader.ok("exists", root, False)[-1]
    if write == "delete":
        assert {reply.error for reply in replies} == {"OK"} and after.pzxid >= before.pzxid + len(paths)
        return
    zxids = [stat.mzxid for stat in stats(replies)]
    assert zxids == sorted(set(zxids))
    assert stats(reader.pipeline([("exists", path, False) for path in paths])) == stats(replies)


@pytest.mark.alone
def test_watchers_keep_up_with_a_fast_pipeline(connect):
    writer, watchers = connect(), [connect() for _ in range(20)]
    writer.ok(*create("/watched"))
    for watcher in watchers:
        watcher.ok("addWatch", "/watched", RECURSIVE_WATCH)
    # The agent closes a connection that falls behind by 1,024 revisions.
    stats(writer.pipeline([create(f"/watched/{number}") for number in range(3000)]))
    for watcher in watchers:
        watcher.ok("sync", "/")
        assert len(watcher.events) == 3000


def test_short_session_is_not_renewed(deployment):
    with counting(deployment, RENEWALS) as renewals:
        for number in range(20):
            with closing(Session(deployment.addresses[0])) as session:
                session.ok(*create(f"/short{number}", EPHEMERAL))
        assert renewals() < 10


def count_calls(deployment):
    calls = Counter()
    for node in deployment.cluster:
        with http_get(f"http://{node.client_address}/metrics") as page:
            for method, count in re.findall(CALLS, page.read().decode(), re.MULTILINE):
                calls[method] += int(count)
    return calls


def test_session_that_registers_makes_three_writes_and_one_read_of_keys(deployment, connect):
    connect().pipeline([create("/services"), create("/services/counted")])
    sessions, before = 20, count_calls(deployment)
    for number in range(sessions):
        with closing(Session(deployment.addresses[0])) as session:
            session.ok(*create(f"/services/counted/10.0.0.{number}:80", EPHEMERAL, b"{}"))
            session.ok("close")
    calls = count_calls(deployment) - before
    assert [calls[method] for method in ("GrantLease", "Txn", "Register", "RevokeLease")] == [0, *[sessions] * 3]
    assert calls["Range"] < 2 * sessions


def test_queue_on_three_agents_takes_one_call_for_each_write(deployment, connect):
    def add_and_take(session):
        for _ in range(items):
            path = session.ok(*create("/queue/item-", SEQUENTIAL))[0]
            session.ok("delete", path, -1)
            yield path

    items = 50
    with (
        closing(deployment.start_agent("host3", deployment.cluster.endpoints)) as agent,
        closing(Session(agent.address("zookeeper"))) as third,
        ThreadPoolExecutor(3) as pool,
    ):
        sessions = [connect(0), connect(1), third]
        third.ok(*create("/queue"))
        before = count_calls(deployment)
        paths = [path for taken in pool.map(list, map(add_and_take, sessions)) for path in taken]
        assert (count_calls(deployment) - before)["Txn"] == 2 * len(paths)
    assert sorted(paths) == [f"/queue/item-{number:010}" for number in range(3 * items)]


def random_requests(rng, root):
    for _ in range(400):
        path = "/".join([root, *rng.choices("abcd", k=rng.randint(1, 2))])
        version = rng.choice([-1, -1, 0, 1])
        mode = rng.choice([PERSISTENT, PERSISTENT, PERSISTENT, EPHEMERAL, SEQUENTIAL])
        requests = [create(path, mode), ("delete", path, version), ("setData", path, rng.randbytes(2), version)]
        yield rng.choices([*requests, ("getData", path, False)], [5, 5, 3, 1])[0]


@pytest.mark.parametrize("seed", range(3))
def test_pipeline_equals_single_requests(connect, seed):
    def comparable(field):
        return (field.version, field.cversion, field.numChildren) if hasattr(field, "czxid") else field

    def run(root, send):
        writer, watcher = connect(), connect(1)
        writer.ok(*create(root))
        watcher.ok("sync", "/")
        watcher.ok("addWatch", root, RECURSIVE_WATCH)
        replies = send(writer, list(random_requests(random.Random(seed), root)))
        watcher.ok("sync", "/")
        results = [(reply.error, *map(comparable, reply.fields)) for reply in replies]
        assert len(watcher.events) > 30
        return [repr(it).replace(root, "") for it in results + watcher.events]

    one_by_one = run(f"/single{seed}", lambda session, requests: [session.call(*it) for it in requests])
    assert run(f"/together{seed}", Session.pipeline) == one_by_one


def test_each_version_of_a_node_has_its_own_zxid(connect):
    path = "/versions"
    replies = connect().pipeline([create(path), *[("setData", path, b"", -1)] * 20])
    assert len({stat.mzxid for stat in stats(replies)}) == 21


@pytest.mark.parametrize("mode, count", [(EPHEMERAL, 1), (EPHEMERAL | SEQUENTIAL, 5)])
def test_candidates_have_their_own_zxids_and_owners(connect, mode, count):
    def join(session):
        created = stats(session.pipeline([create(f"/lock{mode}/{session.id}", mode)] * count))
        assert {stat.ephemeralOwner for stat in created} == {session.id}
        return [stat.czxid for stat in created]

    sessions = [connect() for _ in range(10)]
    sessions[0].ok(*create(f"/lock{mode}"))
    with ThreadPoolExecutor(len(sessions)) as pool:
        assert len(set().union(*pool.map(join, sessions))) == len(sessions) * count


@pytest.mark.expected_logs({"rejecting a ZooKeeper": "the test sends a restricted ACL and too long a path"})
def test_refused_write_fails_alone(connect):
    root = "/mixed"
    refused = [create(f"{root}/secret", acl=[(1, "world", "anyone")]), create(f"{root}/" + "x" * 20_000)]
    requests = [create(root), refused[0], create(f"{root}/a"), refused[1], create(f"{root}/b")]
    replies = connect().pipeline([*requests, ("getChildren", root, False)])
    assert [reply.error for reply in replies] == ["OK", "InvalidACL", "OK", "BadArguments", "OK", "OK"]
    assert replies[-1].fields == [["a", "b"]]


@pytest.mark.alone
def test_pipeline_over_busy_nodes_completes(connect):
    def keep_writing(session, path):
        while not is_done.is_set():
            session.pipeline([("setData", path, b"", -1)] * 20)

    session, is_done = connect(), threading.Event()
    paths = [f"/busy{number}" for number in range(100)]
    stats(session.pipeline([create(path) for path in paths]))
    writers = [(connect(), path) for path in paths * 2]
    with ThreadPoolExecutor(len(writers)) as pool:
        futures = [pool.submit(keep_writing, *writer) for writer in writers]
        try:
            stats(session.pipeline([create("/quiet"), *(("setData", path, b"", -1) for path in paths)]))
        finally:
            is_done.set()
        for future in futures:
            future.result()
