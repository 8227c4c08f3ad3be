"""The limits are above what real programs bring, and the agent logs each refusal."""

import pytest
from kazoo.exceptions import BadArgumentsError, ConnectionLoss, NodeExistsError, NoNodeError

from clients.agent import Agent
from clients.mounted import TIMEOUT_S, A, value_of, wait_for
from clients.zookeeper.support import connect

pytestmark = pytest.mark.full


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("limits", size=1).start()


@pytest.fixture
def agent(harness, cluster):
    return Agent(harness, cluster.endpoints, "--keys").start()


def wait_for_log(agent, text):
    wait_for(f"the log has {text!r}", lambda: text in agent.process.output(), True)


def test_connection_watches_12000_paths(agent):
    events = []
    with connect(agent, timeout_s=40) as client:
        results = [client.exists_async(f"/watched-{number}", events.append) for number in range(12_000)]
        assert all(result.get(timeout=TIMEOUT_S) is None for result in results)
        client.create("/watched-11999")
        wait_for("events", lambda: [event.path for event in events], ["/watched-11999"])


@pytest.mark.expected_logs({"exceeds a limit": "the test sends such a request"})
def test_refusals_without_a_text_are_logged(agent):
    with connect(agent) as client:
        with pytest.raises(BadArgumentsError):
            client.exists("/" + "x" * (16 << 10), print)
        wait_for_log(agent, "a watched path may have 16384 bytes")
        with pytest.raises(ConnectionLoss):
            client.create("/large", bytes(1 << 20))
        wait_for_log(agent, "the request is too large")


@pytest.mark.expected_logs({"rejecting a ZooKeeper write: too large": "the test fills a lease"})
def test_full_session_gets_a_definite_error(cluster, agent):
    cluster.cli("cluster", "settings", "instances-per-lease=3")
    with connect(agent) as client:
        client.create("/first", ephemeral=True)
        for path in ("/second", f"/services/web/{A}"):
            with pytest.raises(BadArgumentsError):
                client.create(path, value_of(A).encode(), ephemeral=True)
        wait_for_log(agent, "instances-per-lease")
        client.delete("/first")
        assert (client.create("/second", ephemeral=True), client.states) == ("/second", [])


@pytest.mark.parametrize("name", ["x" * 4078, "x" * 4079, "x" + "ä" * 8000], ids=["fits", "one-more", "long"])
def test_long_paths_behave_like_others(harness, cluster, agent, name):
    parent, sibling, events = f"/{name}1", f"/{name}2", []
    with connect(agent) as writer:
        writer.create(parent, b"one")
        writer.create(sibling, None)
        child = writer.create(f"{parent}/", ephemeral=True, sequence=True)
        writer.set(parent, b"\x1f\xff", 0)
        with pytest.raises(NodeExistsError):
            writer.create(parent)
        with connect(Agent(harness, cluster.endpoints, "--keys", name="late").start()) as reader:
            assert reader.get(parent) == (b"\x1f\xff", writer.exists(parent))
            assert (reader.get(sibling)[0], reader.get_children(parent)) == (None, ["0000000000"])
            assert reader.exists(child, events.append).ephemeralOwner == writer.client_id[0]
            writer.stop()
            wait_for("events", lambda: [(event.type, event.path) for event in events], [("DELETED", child)])
            reader.delete(parent, 1)
            with pytest.raises(NoNodeError):
                reader.delete(parent)
            assert reader.get_children("/") == ["services", sibling[1:]]


def test_session_has_6000_ephemeral_nodes(agent):
    with connect(agent, timeout_s=40) as client:
        client.create("/items")
        for start in range(0, 6_000, 200):
            batch = client.transaction()
            for number in range(start, start + 200):
                batch.create(f"/items/{number}", ephemeral=True)
            batch.commit()
        assert len(client.get_children("/items")) == 6_000
