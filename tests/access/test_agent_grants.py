"""An open agent does what its own token allows, with and without the grants for keys."""

import json

import pytest
from kazoo.exceptions import NoAuthError
from redis.exceptions import NoPermissionError

from clients.agent import Agent
from programs.consul_support import Api
from prove.logs import REJECTED_CALL_LOGS
from releases.agent_clients import TIMEOUT_S, redis_client, zookeeper_client

GRANTS = ["--read", "*", "--write", "payments-*"]
KEY_GRANTS = ["--write-keys", "/zookeeper/*", "--write-keys", "/redis/message"]


@pytest.fixture
def cluster(harness):
    cluster = harness.new_cluster("tokens", size=1).start()
    cluster.create_admin_token()
    cluster.cli("auth", "anonymous", "none")
    return cluster


def agent_with_token(harness, cluster, grants, *flags, name="host-7"):
    token_file = harness.new_dir("token") / "roster-agent.token"
    token_file.write_text(cluster.create_token(name, *grants))
    flags = ("--all", "--anonymous", "write", "--token-file", token_file, *flags)
    return Agent(harness, cluster.endpoints, *flags, name=name).start()


def record(host):
    return json.dumps({"host": host, "port": 8080}).encode()


def subscribe(client, channel):
    subscriber = client.pubsub()
    subscriber.subscribe(channel)
    assert subscriber.get_message(timeout=TIMEOUT_S)["type"] == "subscribe"
    return subscriber


@pytest.mark.expected_logs(REJECTED_CALL_LOGS | {"rejecting a ZooKeeper": "the token may not write the service"})
@pytest.mark.parametrize(
    ("grants", "flags"), [(GRANTS, []), (GRANTS + KEY_GRANTS, ["--keys"])], ids=["services", "keys"]
)
def test_all_protocols_write_only_the_granted_services(harness, cluster, grants, flags):
    agent = agent_with_token(harness, cluster, grants, *flags)
    consul = Api.of(agent)
    with redis_client(agent) as redis, zookeeper_client(agent) as zookeeper:
        consul.register("payments-a", Address="10.0.0.1")
        redis.hset("service:payments-a", "10.0.0.2:8080", record("10.0.0.2"))
        zookeeper.create("/services/payments-a/10.0.0.3:8080", record("10.0.0.3"), ephemeral=True, makepath=True)

        hosts = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
        addresses = [f"{host}:8080" for host in hosts]
        assert sorted(entry["Service"]["Address"] for entry in consul.get("health/service/payments-a?passing")) == hosts
        assert sorted(consul.resolve("payments-a.service.consul")) == hosts
        assert sorted(redis.hkeys("service:payments-a")) == addresses
        assert sorted(zookeeper.get_children("/services/payments-a")) == addresses

        assert consul.call("PUT", "agent/service/register", {"Name": "web", "Port": 8080}).status == 403
        with pytest.raises(NoPermissionError):
            redis.hset("service:web", "10.0.0.2:8080", record("10.0.0.2"))
        with pytest.raises(NoAuthError):
            zookeeper.create("/services/web/10.0.0.3:8080", record("10.0.0.3"), ephemeral=True, makepath=True)


def test_token_without_key_grants_gets_the_messages_of_mounts(harness, cluster):
    with redis_client(agent_with_token(harness, cluster, GRANTS)) as redis:
        with subscribe(redis, "service:register:payments-a") as subscriber:
            redis.hset("service:payments-a", "10.0.0.2:8080", record("10.0.0.2"))
            assert json.loads(subscriber.get_message(timeout=TIMEOUT_S)["data"])["host"] == "10.0.0.2"


@pytest.mark.expected_logs({"/consul/sessions/": "the agent looks for Consul's sessions, which these grants omit"})
def test_agents_with_key_grants_share_messages_and_locks(harness, cluster):
    grants = GRANTS + KEY_GRANTS
    first = agent_with_token(harness, cluster, grants, "--keys")
    second = agent_with_token(harness, cluster, grants, "--keys", name="host-8")
    with redis_client(first) as sender, redis_client(second) as receiver, subscribe(receiver, "events") as subscriber:
        sender.publish("events", "hello")
        assert subscriber.get_message(timeout=TIMEOUT_S)["data"] == "hello"
    with zookeeper_client(first) as holder, zookeeper_client(second) as contender, holder.Lock("/locks/job"):
        assert not contender.Lock("/locks/job").acquire(blocking=False)
