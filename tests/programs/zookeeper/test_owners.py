"""A program keeps control of its node while that is no serving instance."""

from contextlib import closing

import pytest

from clients.agent import Agent
from clients.mounted import A, records, value_of

from .wire import ANY_VERSION, EPHEMERAL, OPEN_ACL, RECURSIVE_WATCH, Session

pytestmark = pytest.mark.full

PARENT, PATH = "/services/cart", f"/services/cart/{A}"
CREATE = ("create", PATH, value_of(A), OPEN_ACL, EPHEMERAL)
WITH_AND_WITHOUT_KEYS = pytest.mark.parametrize("flags", [["--keys"], []], ids=["keys", "no-keys"])


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("owners", size=1).start()


@pytest.fixture
def sessions(harness, cluster, flags):
    """The node's owner and another session, which both watch it."""
    address = Agent(harness, cluster.endpoints, *flags).start().address("zookeeper")
    with closing(Session(address)) as owner, closing(Session(address)) as other:
        owner.ok(*CREATE)
        for session in (owner, other):
            session.ok("addWatch", PATH, RECURSIVE_WATCH)
        yield owner, other


def view(session):
    """Returns the new events, and whether the node exists."""
    session.ok("sync", PARENT)
    exists = session.call("exists", PATH, False).error == "OK"
    assert session.ok("getChildren", PARENT, False) == [[A] if exists else []]
    return [kind for kind, _ in session.take_events()], exists


@WITH_AND_WITHOUT_KEYS
def test_only_the_owner_sees_a_drained_node(cluster, sessions):
    owner, other = sessions
    cluster.cli("drain", f"cart/{A}")
    assert (view(owner), view(other)) == ((["CHANGED"], True), (["DELETED"], False))
    assert (owner.call(*CREATE).error, owner.ok("getEphemerals", "/")) == ("NodeExists", [[PATH]])
    update = ("setData", PATH, value_of(A, load=7), ANY_VERSION)
    assert [session.call(*update).error for session in sessions] == ["OK", "NoNode"]
    assert (view(owner), view(other)) == ((["CHANGED"], True), ([], False))
    cluster.cli("undrain", f"cart/{A}")
    assert (view(owner), view(other)) == ((["CHANGED"], True), (["CREATED"], True))
    assert b"load" in other.ok("getData", PATH, False)[0]


@WITH_AND_WITHOUT_KEYS
def test_drained_node_moves_to_the_next_owner(cluster, sessions):
    owner, other = sessions
    cluster.cli("drain", f"cart/{A}")
    assert [view(session)[1] for session in sessions] == [True, False]
    owner.ok("delete", PATH, ANY_VERSION)
    other.ok(*CREATE)
    assert (view(owner), view(other)) == ((["DELETED"], False), (["CREATED"], True))


@pytest.mark.expected_logs({"is stored, but is no instance": "the test writes such data"})
@pytest.mark.parametrize("flags", [["--keys"]])
def test_instance_is_down_while_it_has_other_data(cluster, sessions):
    owner, other = sessions
    for version, data in enumerate([b"stopping", b"\xff\0", b""]):
        (stat,) = owner.ok("setData", PATH, data, version)
        assert (view(other), other.ok("getData", PATH, False)) == ((["CHANGED"], True), [data, stat])
        assert (records(cluster, "cart")[A]["status"], stat.ephemeralOwner) == ("DOWN", owner.id)
    assert other.call("setData", PATH, b"late", 2).error == "BadVersion"
    owner.ok("setData", PATH, value_of(A), 3)
    assert records(cluster, "cart")[A]["status"] == "UP"
    assert b"host" in other.ok("getData", PATH, False)[0]
