"""During an upgrade, today's agents serve keys through nodes of earlier releases, and beside their agents."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from clients.agent import Agent
from programs.consul_kv.client import start_agent
from programs.zookeeper.wire import OPEN_ACL, PERSISTENT, RECURSIVE_WATCH, Session
from prove.checks import poll
from write_data import release_binary

pytestmark = pytest.mark.full

QUERIES = 20
CREATES = 300
RELEASES = ["21ca797e", "18740b0c"]


@pytest.fixture(params=RELEASES)
def cluster(harness, request):
    cluster = harness.new_cluster("released", size=1)
    cluster.binary = release_binary(request.param)
    return cluster.start()


def test_released_agent_follows_shared_zxids(harness, cluster):
    assert count_zxids(harness, cluster, cluster.binary, "--zookeeper-shared-zxids") < CREATES / 10


def test_released_node_gives_each_create_its_own_zxid(harness, cluster):
    # Each write takes a commit here, and the reader's session must outlast them without a ping.
    assert count_zxids(harness, cluster, cluster.binary, creates=12) == 12


@pytest.mark.parametrize("release", RELEASES)
def test_released_agent_follows_steps(harness, release):
    cluster = harness.new_cluster("current", size=1).start()
    assert count_zxids(harness, cluster, release_binary(release)) == CREATES
    assert cluster["n1"].metric("roster_applied_index") < CREATES


def count_zxids(harness, cluster, old_binary, *flags, creates=CREATES) -> int:
    """Pipelines writes through today's agent, and checks that an earlier one reports the same nodes and events."""
    new = Agent(harness, cluster.endpoints, "--keys", *flags, name="new").start()
    old = Agent(harness, cluster.endpoints, "--keys", name="old", binary=old_binary).start()
    with closing(Session(new.address("zookeeper"))) as writer, closing(Session(old.address("zookeeper"))) as reader:
        writer.ok("create2", "/jobs", b"", OPEN_ACL, PERSISTENT)
        for session in (writer, reader):
            session.ok("sync", "/")
            session.ok("addWatch", "/jobs", RECURSIVE_WATCH)
        # The order of the writes isn't that of their keys.
        paths = [f"/jobs/{number}" for number in reversed(range(creates))]
        requests = [("create2", path, b"first", OPEN_ACL, PERSISTENT) for path in paths]
        requests += [("setData", path, b"second", 0) for path in paths[::2]]
        requests += [("delete", path, -1) for path in paths[::3]]
        replies = writer.pipeline(requests)
        assert {reply.error for reply in replies} == {"OK"}

        reader.ok("sync", "/")
        assert len(reader.events) == len(requests)
        assert reader.events == writer.events
        reads = [("getData", path, False) for path in ["/jobs", *paths]]
        seen, expected = ([(it.error, it.fields) for it in session.pipeline(reads)] for session in (reader, writer))
        assert seen == expected
        return len({reply.fields[-1].czxid for reply in replies[:creates]})


def test_released_node_serves_shared_watches_of_keys(harness, cluster):
    agent, consul = start_agent(harness, cluster)
    keys = [f"key{number}" for number in range(QUERIES)]
    for key in keys:
        consul.put(key, "old")
    queries = [f"kv/{key}?raw&wait=50s&index={consul.call('GET', f'kv/{key}').index}" for key in keys]
    before = cluster["n1"].metric("roster_watches")
    with ThreadPoolExecutor(2 * QUERIES) as pool:
        replies = [pool.submit(consul.call, "GET", query) for query in queries * 2]
        poll("each key has one watch", lambda: cluster["n1"].metric("roster_watches") == before + QUERIES, 30)
        for key in keys:
            consul.put(key, key)
        assert [reply.result().body.decode() for reply in replies] == keys * 2
    assert "lost their watches" not in agent.process.output()
