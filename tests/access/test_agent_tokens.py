"""The agent's cache of tokens: revocations, expiry, outages, wrong passwords and older nodes."""

import re
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from libraries.support import eventually
from programs.zookeeper.wire import EPHEMERAL, OPEN_ACL
from prove.checks import http_get
from prove.client import list_all, select_all
from prove.logs import REJECTED_CALL_LOGS

from .teams import CLOSED, Teams, add_auth
from .token_support import TIMEOUT_S, closed_cluster

pytestmark = pytest.mark.expected_logs(REJECTED_CALL_LOGS | {"kind=TOKEN_EXPIRING": "some tokens last for seconds"})

STOPPED_RENEWAL = "no longer renewing a Consul session"
LOOKUP = "health/service/red-db"


@pytest.fixture
def teams(harness):
    with Teams(harness) as teams:
        teams.add("red-db")
        yield teams


def revoke_while_connected(teams, agent):
    """Revokes the red team's token. Returns its ZooKeeper session, and the time until all its calls had ended."""
    subscriber = agent.redis(teams.red).connection_pool.get_connection()
    subscriber.send_command("PSUBSCRIBE", "*")
    subscriber.read_response()
    session = agent.session(teams.red)
    session.ok("create", "/red", b"", OPEN_ACL, EPHEMERAL)
    index = agent.consul(teams.red, "GET", LOOKUP).headers["X-Consul-Index"]
    with agent.http("consul") as query:
        query.request("GET", f"/v1/{LOOKUP}?index={index}&token={teams.red}")
        teams.revoke("red")
        revoked_at = time.monotonic()
        assert query.getresponse().status == 403
    assert session.file.read() == b""
    with pytest.raises(redis.ConnectionError):
        subscriber.read_response()
    return session, time.monotonic() - revoked_at


def test_revocation_ends_connections_and_a_successor_resumes_the_session(teams):
    agent = teams.agent(*CLOSED)
    session, _ = revoke_while_connected(teams, agent)
    for secret, result in [(teams.red, "AuthFailed"), (teams.token("successor"), "OK")]:
        session.close()
        session.connect(agent.address("zookeeper"))
        assert add_auth(session, secret) == result
    assert session.ok("getEphemerals", "/") == [["/red"]]


@pytest.mark.timed
def test_revocation_takes_at_most_two_seconds_also_for_an_idle_token(teams):
    agent = teams.agent(*CLOSED)
    agent.consul(teams.blue, "GET", LOOKUP).json()
    assert revoke_while_connected(teams, agent)[1] < 2
    clock = teams.token("clock", "red", "--valid-for", "3s")
    teams.revoke("blue")
    eventually(lambda: agent.consul(clock, "GET", LOOKUP).status, 403)
    assert agent.consul(teams.blue, "GET", LOOKUP).status == 403


def wait_for_sessions(agent, *ids):
    admin = agent.teams.cluster.token
    eventually(lambda: {it["ID"] for it in agent.consul(admin, "GET", "session/list").json()}, set(ids), TIMEOUT_S)


def revoke_and_wait(agent, name, secret):
    agent.teams.revoke(name)
    eventually(lambda: agent.consul(secret, "GET", LOOKUP).status, 403)


@pytest.mark.full
@pytest.mark.expected_logs({STOPPED_RENEWAL: "the test revokes its token"})
def test_agent_keeps_a_session_while_its_secret_is_valid(teams):
    agent, adopted = teams.agent(*CLOSED), teams.adopt("old", str(uuid.UUID(int=7)))
    kept = agent.consul(adopted, "PUT", "session/create").json()["ID"]
    revoke_and_wait(agent, "old", adopted)
    teams.adopt("new", adopted)
    agent.consul(teams.red, "PUT", "session/create").json()
    teams.revoke("red")
    wait_for_sessions(agent, kept)
    assert STOPPED_RENEWAL in agent.process.output()


@pytest.mark.full
@pytest.mark.expected_logs({STOPPED_RENEWAL: "the test revokes its token"})
def test_restarted_agent_drops_the_sessions_of_a_deregistered_token(teams):
    agent = teams.agent(*CLOSED)
    kept, _ = [agent.consul(secret, "PUT", "session/create").json()["ID"] for secret in (teams.blue, teams.red)]
    teams.cluster.cli("auth", "token", "revoke", "red", "--deregister")
    agent.restart_with()
    wait_for_sessions(agent, kept)


@pytest.mark.full
def test_failed_check_ends_a_session_after_a_rotation(teams):
    agent, service = teams.agent(*CLOSED), {"Name": "red-web", "Check": {"TTL": "1h", "Status": "passing"}}
    agent.consul(teams.red, "PUT", "agent/service/register", service).json()
    agent.consul(teams.red, "PUT", "session/create", {"TTL": "1h", "Checks": ["service:red-web"]}).json()
    revoke_and_wait(agent, "red", teams.red)
    agent.consul(teams.token("successor"), "PUT", "agent/check/fail/service:red-web").json()
    wait_for_sessions(agent)


@pytest.mark.full
def test_token_expires_in_an_outage_after_the_agents_own_was_revoked(teams):
    agent, expiring = teams.agent(*CLOSED), teams.token("expiring", "red", "--valid-for", "20s")
    subscribers = [agent.redis(secret).connection_pool.get_connection() for secret in (expiring, teams.red)]
    teams.revoke("agent")
    revoke_and_wait(agent, "red", teams.red)
    teams.cluster["n1"].kill()
    with pytest.raises(redis.ConnectionError):
        subscribers[0].can_read(TIMEOUT_S)


@pytest.mark.full
def test_outage_serves_known_tokens_and_refuses_no_new_one(teams):
    agent = teams.agent(*CLOSED)
    migrating = teams.agent("--anonymous", "write", name="migrating")
    zookeeper = agent.kazoo(teams.red)
    expiring = teams.token("expiring", "red", "--valid-for", "20s")
    assert agent.consul(expiring, "GET", LOOKUP).json()
    connected = agent.session()
    teams.cluster["n1"].pause()

    with pytest.raises(AssertionError, match="closed the connection"):
        add_auth(connected, teams.blue)
    assert agent.consul(teams.blue, "GET", LOOKUP).status == 500
    assert agent.eureka(teams.blue, "GET", "apps/blue-api").status == 503
    with pytest.raises(redis.ResponseError, match="cluster with a quorum"):
        agent.redis(teams.blue).ping()
    with pytest.raises(AssertionError, match="closed the connection"):
        agent.session()
    assert migrating.consul("an-old-token", "GET", LOOKUP).json()
    eventually(lambda: agent.consul(expiring, "GET", LOOKUP).status != 200, True, TIMEOUT_S)
    assert agent.consul(teams.red, "GET", LOOKUP).json()
    assert agent.eureka(teams.red, "GET", "apps/red-db").json()
    assert agent.redis(teams.red).scard("members:red-db") == 1
    assert zookeeper.get_children("/services/red-db") == ["10.0.0.1:80"]

    teams.cluster["n1"].resume()
    eventually(lambda: agent.consul(teams.blue, "GET", LOOKUP).status, 200, TIMEOUT_S)


def test_new_token_works_at_once_after_its_secret_was_refused(teams):
    agent, secret = teams.agent(*CLOSED), str(uuid.UUID(int=7))
    assert agent.consul(secret, "GET", LOOKUP).status == 403
    assert agent.consul(teams.adopt("adopted", secret), "GET", LOOKUP).json()


@pytest.mark.timed
def test_open_agent_notices_an_adoption_on_the_next_call(teams):
    agent, secret = teams.agent("--anonymous", "write"), str(uuid.UUID(int=7))
    assert agent.consul(secret, "GET", "kv/blue/a").status == 404
    teams.adopt("adopted", secret)
    clock = teams.token("clock", "red", "--valid-for", "2s")
    eventually(lambda: agent.consul(clock, "GET", LOOKUP).status, 403)
    assert agent.consul(secret, "GET", "kv/blue/a").status == 403


@pytest.mark.alone
def test_wrong_passwords_share_lookups_and_end_no_lease(harness):
    with Teams(harness, closed_cluster(harness, size=3)) as teams:
        agent, node = teams.agent(*CLOSED), teams.cluster.nodes[0]
        agent.consul(teams.red, "PUT", "agent/service/register", {"Name": "red-web"}).json()
        zookeeper = agent.kazoo(teams.red, timeout_s=4)
        zookeeper.create("/services/red-db/10.0.0.1:80", b'{"host": "10.0.0.1", "port": 80}', ephemeral=True)
        before = list_all(node, select_all())[1]
        teams.cluster.cli("register", "clock", "--address", "10.0.0.9", "--ttl", "16s")
        count = 0
        with ThreadPoolExecutor(100) as pool:
            while any(service == "clock" for _, service, _ in list_all(node, select_all())[1]):
                passwords = [str(uuid.UUID(int=count + number)) for number in range(1_000)]
                assert set(pool.map(lambda it: agent.consul(it, "GET", LOOKUP).status, passwords)) == {403}
                count += len(passwords)
        assert (list_all(node, select_all())[1], zookeeper.states) == (before, [])
        pages = [http_get(f"http://{server.client_address}/metrics").read().decode() for server in teams.cluster]
        lookups = re.findall(r'requests_total{method="Auth/LookUpTokens",code="OK"} (\d+)', "".join(pages))
        assert 0 < sum(map(int, lookups)) < count / 2
