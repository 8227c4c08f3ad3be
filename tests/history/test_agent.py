"""The history of the programs behind an agent: who made a change, and how a crash looks."""

import base64
import time

import pytest

from access.teams import CLOSED, Teams
from programs.eureka.client import instance
from programs.zookeeper.wire import ANY_VERSION, EPHEMERAL, OPEN_ACL, Session
from prove.checks import poll

from . import api_support as api

pytestmark = pytest.mark.full

RED = "red via agent"
ADDRESS, VALUE = "10.0.0.2:80", '{"host": "10.0.0.2", "port": 80}'


class ShortSession(Session):
    timeout_ms = 4_000


@pytest.fixture(scope="module")
def teams(module_harness):
    with Teams(module_harness) as teams:
        api.set_versioned_keys(teams.cluster["n1"].node, "red/", "/zookeeper/nodes/red")
        yield teams


@pytest.fixture(scope="module")
def agent(teams):
    return teams.agent(*CLOSED)


@pytest.fixture
def node(teams):
    return teams.cluster["n1"].node


def test_consul_keys_name_the_caller(teams, agent, node):
    def write(method, path, body=None):
        return agent.consul(teams.red, method, path, body).json()

    write("PUT", "kv/red/a", 1)
    write("PUT", "txn", [{"KV": {"Verb": "set", "Key": "red/a", "Value": base64.b64encode(b"2").decode()}}])
    write("DELETE", "kv/red/?recurse")
    write("PUT", "kv/red/a", 3)
    # Only a lock is written with the agent's own token.
    assert write("PUT", f"kv/red/a?acquire={write('PUT', 'session/create')['ID']}", 4)
    assert api.versions(node, b"red/a") == [(b"1", "red"), (b"2", "red"), (None, "red"), (b"3", "red"), (b"4", RED)]


def test_zookeeper_nodes_name_the_caller(teams, agent, node):
    first, second = agent.session(teams.red), agent.session(teams.token("second"))
    first.ok("create", "/red", b"1", OPEN_ACL, 0)
    second.ok("setData", "/red", b"2", ANY_VERSION)
    first.ok("multi", ("setData", "/red", b"3", ANY_VERSION))
    first.ok("delete", "/red", ANY_VERSION)
    expected = [(b"1", RED), (b"2", "second via agent"), (b"3", RED), (None, RED)]
    assert api.versions(node, b"/zookeeper/nodes/red") == expected


def test_consul_services_name_the_caller(teams, agent, node):
    remover = teams.token("remover")
    api.lose(node, "red-local", "red-external")
    agent.consul(teams.red, "PUT", "agent/service/register", {"Name": "red-local"}).json()
    agent.consul(remover, "PUT", "agent/service/deregister/red-local").json()
    host = {"Node": "far", "Address": "10.0.0.9"}
    agent.consul(teams.cluster.token, "PUT", "catalog/register", host).json()
    agent.consul(teams.red, "PUT", "catalog/register", {**host, "Service": {"Service": "red-external"}}).json()
    agent.consul(remover, "PUT", "catalog/deregister", {"Node": "far", "ServiceID": "red-external"}).json()
    for service in ("red-local", "red-external"):
        assert api.story(node, service) == [("EXPIRED", ""), ("RETURNED", RED), ("DEREGISTERED", "remover via agent")]
        assert api.outages(node, service) == ["lease expired", None]


def test_consul_maintenance_is_an_outage(teams, agent, node):
    agent.consul(teams.red, "PUT", "agent/service/register", {"Name": "red-serviced"}).json()
    agent.consul(teams.red, "PUT", "agent/service/maintenance/red-serviced?enable=true").json()
    assert poll("an outage begins", lambda: api.outages(node, "red-serviced"), api.TIMEOUT_S) == ["status DRAINING"]


def test_redis_program_crashes_returns_and_leaves(teams, agent, node):
    redis, key = agent.redis(teams.red), "service:red-redis"
    redis.hset(key, ADDRESS, VALUE)
    redis.expire(key, 3)
    redis.set(f"service:red-string:{ADDRESS}", VALUE, ex=3)
    api.wait_until_lost(node, "red-redis")
    api.wait_until_lost(node, "red-string")
    redis.hset(key, ADDRESS, VALUE)
    redis.hdel(key, ADDRESS)
    assert api.outages(node, "red-redis") == ["lease expired", None]
    assert api.story(node, "red-redis") == [("EXPIRED", ""), ("RETURNED", RED), ("DEREGISTERED", RED)]


def test_eureka_program_crashes_returns_and_leaves(teams, agent, node):
    def register(duration_s, status="UP"):
        body = {"instance": instance("red-eureka", duration_s=duration_s) | {"status": status}}
        assert agent.eureka(teams.red, "POST", "apps/RED-EUREKA", body).status == 204

    register(2)
    api.wait_until_lost(node, "red-eureka")
    register(900)
    # Spring stops like this.
    register(900, "DOWN")
    assert agent.eureka(teams.red, "DELETE", "apps/RED-EUREKA/a").status == 200
    assert api.outages(node, "red-eureka") == ["lease expired", None]
    assert api.story(node, "red-eureka") == [("EXPIRED", ""), ("RETURNED", RED), ("DEREGISTERED", RED)]


def test_zookeeper_program_crashes_returns_and_leaves(teams, agent, node):
    path = f"/services/red-tree/{ADDRESS}"
    create = ("create", path, VALUE, OPEN_ACL, EPHEMERAL)
    crashing = agent.session(teams.red, ShortSession)
    crashing.ok("create", "/services/red-tree", b"", OPEN_ACL, 0)
    crashing.ok(*create)
    crashing.close()
    api.wait_until_lost(node, "red-tree")
    session = agent.session(teams.red)
    for request in (create, ("delete", path, ANY_VERSION), create, ("close",)):
        session.ok(*request)
    assert api.outages(node, "red-tree") == ["lease expired", None]
    assert api.story(node, "red-tree") == [("EXPIRED", ""), ("RETURNED", RED), ("DEREGISTERED", RED), ("REVOKED", RED)]


def test_removal_of_old_heartbeats_is_an_expiry(teams, agent, node):
    redis, now = agent.redis(teams.red), time.time()
    redis.zadd("services:red-sorted", {ADDRESS: now - 10})
    assert redis.zremrangebyscore("services:red-sorted", 0, now - 5) == 1
    assert api.story(node, "red-sorted") == [("EXPIRED", RED)]
    assert api.failure_of(node, "red-sorted") == "its heartbeat was overdue"
    redis.zadd("services:red-sorted", {ADDRESS: now})
    redis.zrem("services:red-sorted", ADDRESS)
    assert api.failure_of(node, "red-sorted") == ""


def test_agent_expires_a_critical_service_in_its_own_name(teams, agent, node):
    service = {"Name": "red-critical", "Check": {"TTL": "1s", "DeregisterCriticalServiceAfter": "1m"}}
    agent.consul(teams.red, "PUT", "agent/service/register", service).json()
    events = poll("the service is removed", lambda: api.story(node, "red-critical"), 60 + api.TIMEOUT_S, 1)
    assert events == [("EXPIRED", "agent")]
    assert api.failure_of(node, "red-critical") == "a check was critical for too long"
