"""What an agent lists leads to no API of Roster, and what it acknowledges has its full effect."""

import pytest
from kazoo.exceptions import InvalidACLError, NodeExistsError, NotEmptyError, UnimplementedError
from kazoo.security import CREATOR_ALL_ACL, READ_ACL_UNSAFE, make_digest_acl
from redis.exceptions import ConnectionError, NoPermissionError

from access.teams import CLOSED, Teams
from clients.agent import Agent
from clients.mounted import A, records, value_of
from clients.redis import support as redis
from clients.redis.messages import receive
from clients.zookeeper import support as zookeeper
from libraries.support import eventually
from programs.consul_support import Api
from prove.logs import AGENT_OUTAGE_LOGS, REJECTED_CALL_LOGS
from prove.operations import replace_file

REFUSAL_LOGS = {"rejecting a ZooKeeper request": "the test sends requests that the agent can't honour"}


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("protocols", size=1).start()


@pytest.fixture(scope="module")
def agent(module_harness, cluster):
    return Agent(module_harness, cluster.endpoints).start()


def test_service_consul_has_no_port_of_roster(agent):
    api = Api.of(agent)
    assert [it["Service"]["Port"] for it in api.get("health/service/consul")] == [8300]
    assert [it["ServicePort"] for it in api.get("catalog/service/consul")] == [8300]
    assert [record.split()[2] for record in api.resolve("consul.service.consul", "SRV")] == ["8300"]


@pytest.mark.expected_logs(REFUSAL_LOGS)
def test_acl_is_refused_without_keys(cluster, agent):
    with zookeeper.connect(agent, auth_data=[("digest", "shop:secret")]) as client:
        for entry in (make_digest_acl("shop", "secret", all=True), *CREATOR_ALL_ACL, *READ_ACL_UNSAFE):
            with pytest.raises(InvalidACLError):
                client.create(f"/services/guarded/{A}", value_of(A).encode(), [entry], ephemeral=True)
        assert records(cluster, "guarded") == {}


@pytest.mark.full
@pytest.mark.expected_logs(REFUSAL_LOGS)
def test_operator_can_let_grants_replace_the_creators_acl(harness):
    with Teams(harness) as teams:
        red = teams.agent(*CLOSED, "--zookeeper-acls-as-grants").kazoo(teams.red)
        red.ensure_path("/red")
        for acl in (CREATOR_ALL_ACL, [make_digest_acl("app", teams.red, all=True)]):
            red.set_acls(red.create("/red/own-", acl=acl, sequence=True), acl)
        others = [make_digest_acl("app", teams.blue, all=True), make_digest_acl("app", teams.red, read=True)]
        for entry in (*others, *READ_ACL_UNSAFE):
            with pytest.raises(InvalidACLError):
                red.create("/red/other", acl=[entry])


@pytest.mark.expected_logs(REFUSAL_LOGS)
def test_all_clients_see_the_same_parents(cluster, agent):
    parent = "/services/parents"
    with zookeeper.connect(agent) as writer, zookeeper.connect(agent) as reader:
        writer.ensure_path(parent)
        assert reader.exists(parent) and reader.get(parent)[0] == b""
        assert writer.get_children("/services") == reader.get_children("/services")
        with pytest.raises(NodeExistsError):
            writer.create("/services/another")
        assert reader.exists("/services/another")

        path = writer.create(f"{parent}/{A}", value_of(A).encode(), ephemeral=True, makepath=True)
        assert (reader.get_children(parent), list(records(cluster, "parents"))) == ([A], [A])
        with pytest.raises(NotEmptyError):
            writer.delete(parent)
        writer.delete(path)
        with pytest.raises(UnimplementedError):
            writer.delete(parent)


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_messages_fail_until_the_agent_has_their_grant(harness):
    with Teams(harness) as teams:
        token = teams.agent_token
        token.write_text(teams.cluster.create_token("narrow", "--write", "*"))
        flags = ("--token-file", token, "--anonymous", "write")
        agents = [Agent(harness, teams.cluster.endpoints, *flags, name=name).start() for name in ("a", "b")]
        sender, receiver = map(redis.connect, agents)
        for command in (["PUBLISH", "news", "lost"], ["SUBSCRIBE", "news"], ["PSUBSCRIBE", "new*"]):
            with pytest.raises(NoPermissionError, match="--write-keys /redis/message"):
                receiver.execute_command(*command)

        wider = teams.cluster.create_token("wider", "--write", "*", "--write-keys", "/redis/message")
        replace_file(token, wider.encode())
        for client in (sender, receiver):
            eventually(lambda client=client: may_publish(client))
        with receiver.pubsub() as subscription:
            subscription.subscribe("news")
            assert receive(subscription, "type") == ("subscribe",)
            sender.publish("news", "delivered")
            assert receive(subscription, "data") == ("delivered",)


def may_publish(client):
    try:
        return client.publish("unheard", "text") == 0
    except NoPermissionError:
        return False


@pytest.mark.full
@pytest.mark.expected_logs(AGENT_OUTAGE_LOGS)
def test_pattern_from_an_outage_is_disconnected_afterwards(harness):
    cluster = harness.new_cluster("outage", size=1).start()
    with redis.connect(Agent(harness, cluster.endpoints).start()).pubsub() as subscription:
        cluster["n1"].kill()
        subscription.psubscribe("new*")
        assert receive(subscription, "type") == ("psubscribe",)
        cluster.start()
        with pytest.raises(ConnectionError):
            receive(subscription)
