"""Tests how the Python library's discoveries share a stream, and what an idle client sends."""

import asyncio
from collections import Counter
from contextlib import ExitStack

import pytest

import roster
from prove.logs import NO_QUORUM_LOGS, REJECTED_CALL_LOGS
from prove.operations import Authority, replace_file
from roster import _api as pb
from roster._config import load_config
from roster._node import Node
from roster._session import use_session
from roster._stream_clock import StreamClock

from .support import TIMEOUT_S, Service, eventually

pytestmark = [pytest.mark.expected_logs(NO_QUORUM_LOGS), pytest.mark.usefixtures("environment")]


@pytest.fixture(scope="module")
def shared_cluster(module_harness):
    return module_harness.new_cluster("single", size=1).start()


class Calls:
    """Records the library's calls, which still reach the node."""

    def __init__(self):
        self.started = Counter()
        self.open = Counter()
        self.received = Counter()
        self.metadata = []

    def background_flags(self, method):
        return ["roster-background" in metadata for name, metadata in self.metadata if name == method]


@pytest.fixture
def calls(monkeypatch):
    calls, stream = Calls(), Node.stream

    async def record(node, method, request, receive, timeout_s=None, metadata=None):
        name = method.name.partition("/")[2]

        def count(response):
            calls.received[name] += 1
            receive(response)

        calls.started[name] += 1
        calls.open[name] += 1
        calls.metadata.append((name, metadata or {}))
        try:
            await stream(node, method, request, count, timeout_s, metadata)
        finally:
            calls.open[name] -= 1

    monkeypatch.setattr(Node, "stream", record)
    return calls


@pytest.fixture
def discover(cluster):
    with ExitStack() as cleanup:
        yield lambda name, **options: cleanup.enter_context(
            roster.discover(name, **{"endpoints": cluster.endpoints, "timeout": TIMEOUT_S, **options})
        )


def ids(discovery):
    return [instance.id for instance in discovery.instances]


def wait_for_confirmations(discovery, count):
    """Waits until the age has dropped `count` times."""
    ages = []

    def drops():
        ages.append(discovery.age)
        return sum(later < earlier for earlier, later in zip(ages, ages[1:], strict=False)) >= count

    eventually(drops)


def test_idle_discoveries_share_one_stream(calls, discover, service):
    discoveries = [discover(service.name) for _ in range(5)]
    eventually(service.watchers, {"n1": 5})
    lists = calls.started["List"]
    wait_for_confirmations(discoveries[0], 4)
    assert calls.started["List"] == lists
    eventually(lambda: calls.open["WatchMany"], 1)
    service.add("a", 1)
    eventually(lambda: list(map(ids, discoveries)), [["a"]] * 5)


def test_stream_ends_with_its_last_watch(calls, discover, service):
    first, second = discover(service.name), discover(service.name)
    eventually(service.watchers, {"n1": 2})
    first.close()
    eventually(service.watchers, {"n1": 1})
    service.add("a", 1)
    eventually(lambda: ids(second), ["a"])
    second.close()
    eventually(lambda: (service.watchers(), calls.open["WatchMany"]), ({}, 0))


@pytest.mark.full
def test_further_stream_takes_watches_beyond_the_limit(calls, cluster, service, caplog):
    async def main():
        options = {"endpoints": cluster.endpoints, "timeout": TIMEOUT_S}
        discoveries = [await roster.aio.discover(service.name, **options) for _ in range(1001)]
        await asyncio.to_thread(eventually, lambda: (service.watchers(), calls.open["WatchMany"]), ({"n1": 1001}, 2))
        await asyncio.gather(*(discovery.close() for discovery in discoveries))

    caplog.set_level("DEBUG", "roster")
    asyncio.run(main())
    assert "TOO_MANY_WATCHES" not in caplog.text


def test_silent_stream_takes_no_further_watch(calls, cluster):
    def watch(session, timeout_s):
        request = pb.WatchRequest(selector=pb.Selector(services=pb.Services(names=["web"])))
        resume = pb.ResumeWatch(create=pb.CreateWatch(watch=request))
        return session.watches.watch(session.nodes.current, resume, timeout_s, lambda *_: timeout_s)

    async def main():
        with use_session(load_config({"endpoints": cluster.endpoints})) as session:
            patient = asyncio.create_task(watch(session, 600))
            await asyncio.to_thread(eventually, lambda: calls.received["WatchMany"] > 0)
            cluster["n1"].pause()
            for streams in (1, 2):
                with pytest.raises(roster.UnavailableError, match="no response from"):
                    await watch(session, 0.1)
                assert calls.started["WatchMany"] == streams
                session.nodes.fail_over(session.nodes.current, session.nodes.no_response())
            assert not patient.done()

    asyncio.run(main())
    cluster.heal()


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_tokens_apply_to_each_watch(calls, discover, harness, tmp_path, caplog):
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("secure", size=1)).start()
    web, db, token_file = Service(cluster, "web"), Service(cluster, "db"), tmp_path / "token"
    options = {"endpoints": cluster.endpoints, "ca": cluster.client_ca, "token_file": token_file}
    token_file.write_text(cluster.create_token("web", "--read", "web"))
    webs = discover("web", **options)
    eventually(web.watchers, {"n1": 1})

    # A new watch needs a grant that the open stream lacks.
    replace_file(token_file, cluster.create_token("db", "--read", "db").encode())
    dbs = discover("db", **options)
    db.add("a", 1)
    eventually(lambda: ids(dbs), ["a"])
    assert "cannot watch" not in caplog.text

    # The first watch moves to the second stream, which rejects only that one.
    cluster.cli("auth", "token", "revoke", "web")
    eventually(lambda: "cannot watch web; keeping the last list: NOT_ALLOWED" in caplog.text)
    db.add("b", 2)
    eventually(lambda: ids(dbs), ["a", "b"])
    assert "cannot watch db" not in caplog.text

    replace_file(token_file, cluster.create_token("both", "--read", "web", "--read", "db").encode())
    web.add("c", 3)
    eventually(lambda: ids(webs), ["c"])


def test_lagging_clock_is_restarted(discover, service, monkeypatch):
    request = StreamClock.request
    times = []

    def first_is_early(clock, time):
        times.append(time)
        return request(clock, time - 600 if len(times) == 1 else time)

    monkeypatch.setattr(StreamClock, "request", first_is_early)
    wait_for_confirmations(discover(service.name), 2)
    assert len(times) > 1


@pytest.mark.full
def test_only_regular_renewals_are_in_the_background(calls, cluster, service):
    with roster.register(service.name, id="a", endpoints=cluster.endpoints, ttl=6):
        eventually(lambda: calls.received["Renew"] > 0)
        cluster["n1"].kill()
        count = calls.started["Renew"]
        eventually(lambda: calls.started["Renew"] > count + 1)
        assert calls.background_flags("Register") == [False]
        flags = calls.background_flags("Renew")
        assert flags[0] and not flags[-1]
        cluster.heal()


@pytest.mark.full
def test_locks_renew_in_the_background(calls, cluster):
    with roster.lock("background", endpoints=cluster.endpoints, ttl=6):
        eventually(lambda: calls.background_flags("Renew")[:1], [True])
