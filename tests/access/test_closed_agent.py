"""What a closed agent does beyond the table of permissions: sessions, messages, watches, VIPs and DNS."""

import json

import dns.message
import dns.query
import dns.rcode
import pytest
from kazoo.exceptions import InvalidACLError, NoAuthError
from kazoo.security import CREATOR_ALL_ACL, READ_ACL_UNSAFE, make_digest_acl
from redis.exceptions import AuthenticationError, NoPermissionError

from libraries.support import eventually
from programs.eureka.client import by_name, instance
from programs.zookeeper.wire import EPHEMERAL, OPEN_ACL, RECURSIVE_WATCH, Session
from prove.checks import poll
from prove.cluster import run_cli
from prove.logs import REJECTED_CALL_LOGS
from prove.stubs import pb

from .teams import CLOSED, Teams, add_auth
from .token_support import TIMEOUT_S

pytestmark = pytest.mark.expected_logs(REJECTED_CALL_LOGS)


@pytest.fixture(scope="module")
def teams(module_harness):
    with Teams(module_harness) as teams:
        teams.add("red-db", "10.0.0.1")
        teams.add("shared-db", "10.0.0.2")
        teams.reader = teams.cluster.create_token("reader", "--read", "*")
        yield teams


@pytest.fixture(scope="module")
def agent(teams):
    return teams.agent(*CLOSED, "--eureka-vip", "shop=red-*")


@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        ("--all --anonymous none", "--dns-allow PATTERN"),
        ("--all --anonymous admin", "expected write, read or none"),
        ("--all --dns-allow a*b", "only at the end"),
        ("--all --eureka-vip shop=web", "needs --eureka"),
        ("--eureka 127.0.0.1:0 --eureka-vip shop", "expected VIP=PATTERN"),
        ("--redis 127.0.0.1:0 --dns-allow web", "needs --dns"),
    ],
)
def test_bad_flags_name_their_cause(teams, flags, cause):
    result = run_cli(teams.harness.binary, teams.cluster.endpoints, "agent", *flags.split())
    assert result.returncode == 2
    assert cause in result.stderr


def test_rejections_are_logged_without_secrets(teams, agent):
    assert agent.consul(None, "PUT", f"agent/service/register?token={teams.blue}", {"Name": "red-a"}).status == 403
    fields = 'token="blue" from=127.0.0.1 protocol="consul" method="PUT /v1/agent/service/register"'
    eventually(lambda: f"audit: call rejected {fields}" in agent.process.output(), True)
    assert teams.blue not in agent.process.output()


def test_consul_session_passes_only_to_a_token_for_its_keys(teams, agent):
    successor = teams.token("successor")
    assert agent.consul(teams.reader, "PUT", "session/create").status == 403
    session = agent.consul(teams.red, "PUT", "session/create", {"TTL": "1h"}).json()["ID"]
    assert agent.consul(successor, "PUT", f"session/renew/{session}").status == 403
    assert agent.consul(teams.red, "PUT", f"kv/blue/lock?acquire={session}").status == 403
    assert agent.consul(teams.red, "PUT", f"kv/red/lock?acquire={session}").json()
    assert agent.consul(teams.blue, "PUT", f"kv/blue/lock?acquire={session}").status == 403
    assert "Token" not in agent.consul(successor, "PUT", f"session/renew/{session}").json()[0]
    assert [it["ID"] for it in agent.consul(successor, "GET", "session/list").json()] == [session]
    assert agent.consul(successor, "PUT", f"session/destroy/{session}").json()
    assert "Session" not in agent.consul(teams.red, "GET", "kv/red/lock").json()[0]


def test_consul_alias_and_session_need_to_read_their_checks(teams, agent):
    target = {"ID": "blue-id", "Name": "red-target", "Check": {"TTL": "1h", "Status": "passing"}}
    agent.consul(teams.red, "PUT", "agent/service/register", target).json()
    for team, secret, status in [("blue", teams.blue, 403), ("red", teams.red, 200)]:
        for check in [{"AliasService": "blue-id"}, {"AliasService": "red-later"}, {"AliasNode": "10.0.0.1"}]:
            service = {"Name": f"{team}-alias", "Check": check}
            assert agent.consul(secret, "PUT", "agent/service/register", service).status == status, check
        assert agent.consul(secret, "PUT", "session/create", {"Checks": ["service:blue-id"]}).status == status


def test_endless_body_is_not_read_to_its_end(agent):
    with agent.http("consul") as connection, pytest.raises(ConnectionError):
        connection.request("PUT", "/v1/kv/a", (bytes(1 << 20) for _ in range(64)))
    assert agent.consul(None, "PUT", "kv/a", "x" * (2 << 20)).status == 413


def test_redis_pattern_only_delivers_readable_messages(teams, agent):
    subscriber = agent.redis(teams.blue).pubsub()
    subscriber.psubscribe("*")
    assert subscriber.get_message(timeout=TIMEOUT_S)["type"] == "psubscribe"
    clients = {"red": agent.redis(teams.red, protocol=3), "blue": agent.redis(teams.blue)}
    for team, client in clients.items():
        client.sadd(f"members:{team}-cache", "10.0.0.3:80")
    assert subscriber.get_message(timeout=TIMEOUT_S)["channel"] == "service:register:blue-cache"
    for team, client in clients.items():
        client.publish(f"{team}-news", "text")
    assert subscriber.get_message(timeout=TIMEOUT_S)["channel"] == "blue-news"


def test_redis_auth_replaces_the_token_and_reset_forgets_it(teams, agent):
    client = agent.redis(teams.reader).client()
    assert client.scard("members:red-db") == 1
    with pytest.raises(NoPermissionError):
        client.expire("members:red-db", 60)
    client.auth(teams.blue, "any-user")
    with pytest.raises(NoPermissionError):
        client.scard("members:red-db")
    client.execute_command("RESET")
    with pytest.raises(AuthenticationError):
        client.ping()


def test_redis_key_with_several_services_keeps_teams_apart(teams):
    mount = '[[mounts]]\nadapter = "redis-set"\npath = "all"\nvalue = "{service}@{host}:{port}"'
    agent = teams.agent(*CLOSED, name="sets", config=mount)
    curious = agent.redis(teams.token("curious", "green", "--read", "red-set"))
    red, green = agent.redis(teams.red), agent.redis(teams.token("green", "green"))
    red.sadd("all", "red-set@10.0.0.4:80")
    red.expire("all", 600)
    green.sadd("all", "green-set@10.0.0.4:80")
    for command in (["SADD", "all", "red-set@10.6.6.6:80"], ["DEL", "all"], ["EXPIRE", "all", 600]):
        with pytest.raises(NoPermissionError):
            curious.execute_command(*command)
    assert green.smembers("all") == {"green-set@10.0.0.4:80"}
    assert green.delete("all") == 1
    assert curious.smembers("all") == {"red-set@10.0.0.4:80"}


def test_zookeeper_ancestors_are_visible_and_empty(teams, agent):
    deep = agent.kazoo(teams.cluster.create_token("deep", "--write-keys", "/zookeeper/nodes/apps/deep/*"))
    for options in ({"value": b"data"}, {"ephemeral": True}, {"sequence": True}):
        with pytest.raises(NoAuthError):
            deep.create("/apps", **options)
    deep.create("/apps/deep/a", b"data", makepath=True)
    owner = agent.kazoo(teams.cluster.token)
    owner.create("/apps/other")
    owner.set("/apps", b"private")
    assert [deep.get_children(path) for path in ("/", "/apps")] == [["apps"], ["deep"]]
    for call in (deep.get, deep.delete):
        with pytest.raises(NoAuthError):
            call("/apps")
    assert "not allowed" in deep.command(b"envi")
    assert deep.command(b"ruok") == "imok"


def test_zookeeper_recursive_watch_only_delivers_readable_paths(teams, agent):
    blue = agent.session(teams.blue)
    blue.ok("addWatch", "/", RECURSIVE_WATCH)
    count = blue.ok("getAllChildrenNumber", "/")
    agent.kazoo(teams.red).ensure_path("/red/watched")
    teams.add("red-watched")
    blue.ok("sync", "/")
    assert blue.ok("getAllChildrenNumber", "/") == count
    blue.ok("create", "/blue", b"", OPEN_ACL, 0)
    assert blue.take_events() == [("CREATED", "/blue")]


@pytest.mark.expected_logs({"rejecting a ZooKeeper request": "the test sends ACLs that the agent can't honour"})
def test_zookeeper_refuses_even_the_callers_own_acl(teams, agent):
    red = agent.kazoo(teams.red)
    red.ensure_path("/red")
    for entry in (*CREATOR_ALL_ACL, make_digest_acl("app", teams.red, all=True), *READ_ACL_UNSAFE):
        with pytest.raises(InvalidACLError):
            red.create("/red/own", acl=[entry])
        with pytest.raises(InvalidACLError):
            red.set_acls("/red", [entry])


def has_lease(teams, session):
    return session.id in {it.lease_id for it in teams.cluster.nodes[0].leases.ListLeases(pb.ListLeasesRequest()).leases}


def test_zookeeper_session_gets_its_lease_with_its_token(teams, agent):
    session = agent.session()
    assert session.call("create", "/red", b"", OPEN_ACL, EPHEMERAL).error == "NoAuth"
    assert not has_lease(teams, session)
    assert add_auth(session, teams.red) == "OK"
    assert has_lease(teams, session)
    session.close()
    session.connect(agent.address("zookeeper"))
    session.ok("close")
    assert has_lease(teams, session), "a caller without a token has ended the session"


@pytest.mark.full
def test_zookeeper_connection_without_a_token_is_closed(agent):
    session = agent.session()
    with pytest.raises((AssertionError, ConnectionError), match="closed the connection|reset|pipe"):
        poll("the pings end", lambda: session.call("ping").error != "OK", TIMEOUT_S)


class ShortSession(Session):
    timeout_ms = 4_000


@pytest.mark.full
@pytest.mark.expected_logs({"not resuming a ZooKeeper session": "the test resumes it without a token"})
def test_zookeeper_session_expires_while_it_is_resumed_without_a_token(teams, agent):
    session = agent.session(teams.red, ShortSession)

    def resume():
        session.close()
        try:
            return session.connect(agent.address("zookeeper"))
        except AssertionError as refusal:
            return str(refusal)

    eventually(resume, "the session has expired", TIMEOUT_S)
    assert not has_lease(teams, session)


@pytest.mark.expected_logs({"not serving a VIP": "a team claims the VIPs of another"})
def test_eureka_serves_only_allowed_vips(teams, agent):
    for secret, app in [(teams.red, "red-api"), (teams.blue, "blue-api")]:
        info = instance(app, vipAddress="red-api,shop", secureVipAddress=f"RED-API,{app}")
        assert agent.eureka(secret, "POST", f"apps/{app}", {"instance": info}).status == 204

    def listed(path):
        return by_name(agent.eureka(teams.reader, "GET", path).json()["applications"])

    for path in ("vips/red-api", "vips/shop", "svips/RED-API"):
        assert list(listed(path)) == [("RED-API", "a")]
    for path in ("apps", "apps/delta"):
        assert listed(path)["RED-API", "a"]["vipAddress"] == "red-api,shop"
        assert "red-api" not in json.dumps(listed(path)["BLUE-API", "a"]).lower()
    eventually(lambda: "--eureka-vip" in agent.process.output(), True)


@pytest.mark.expected_logs({"--dns-allow doesn't cover": "the test asks for other services"})
def test_dns_shows_only_allowed_services(teams, agent):
    for node, service, address in [("public", "shared-x", "10.1.0.1"), ("private", "red-x", "10.1.0.2")]:
        body = {"Node": node, "Address": address, "Service": {"Service": service, "Tags": ["shared-tag"]}}
        agent.consul(teams.cluster.token, "PUT", "catalog/register", body).json()
    for name, kind, expected in [
        ("SHARED-db.service.consul", "A", "10.0.0.2"),
        ("shared-missing.service.consul", "A", "NXDOMAIN"),
        ("red-db.service.consul", "A", "REFUSED"),
        ("red-missing.service.consul", "A", "REFUSED"),
        ("red-db.default.svc.roster", "SRV", "REFUSED"),
        ("shared-tag.red-x.service.consul", "A", "NXDOMAIN"),
        ("public.node.consul", "A", "10.1.0.1"),
        ("private.node.consul", "A", "NXDOMAIN"),
        ("1.0.1.10.in-addr.arpa", "PTR", "public.node.dc1.consul."),
        ("2.0.1.10.in-addr.arpa", "PTR", "REFUSED"),
    ]:
        response = dns.query.udp(dns.message.make_query(name, kind), "127.0.0.1", TIMEOUT_S, agent.ports["dns"])
        assert (str(response.answer[0][0]) if response.answer else dns.rcode.to_text(response.rcode())) == expected


def test_anonymous_read_allows_no_write(teams):
    agent = teams.agent("--anonymous", "read", name="readable")
    assert agent.consul(teams.red, "PUT", "kv/red/public", 1).json()
    for path in ("health/service/red-db", "kv/red/public"):
        assert agent.consul(None, "GET", path).json()
        assert agent.consul("an-old-token", "GET", path).status == 403
    writes = [("kv/red/public", 2), ("txn", [{"KV": {"Verb": "delete-tree"}}]), ("session/create", {})]
    for path, body in [*writes, ("agent/service/register", {"Name": "a"}), ("catalog/deregister", {"Node": "a"})]:
        assert agent.consul(None, "PUT", path, body).status == 403
    assert [agent.eureka(None, *it).status for it in (("GET", "apps"), ("PUT", "apps/RED-API/a"))] == [200, 401]
    assert agent.redis(None).scard("members:red-db") == 1
    for command in (["DEL", "members:red-db"], ["PUBLISH", "news", "text"]):
        with pytest.raises(AuthenticationError):
            agent.redis(None).execute_command(*command)
    zookeeper = agent.kazoo(None)
    assert zookeeper.get_children("/services/red-db") == ["10.0.0.1:80"]
    with pytest.raises(NoAuthError):
        zookeeper.create("/services/red-new")
    zookeeper.add_auth("digest", f"app:{teams.red}")
    zookeeper.create("/red/late", ephemeral=True, makepath=True)


def test_only_plain_text_needs_an_allowed_host(teams):
    agent = teams.agent(*teams.tls_flags(), "--tls-optional", "--anonymous", "read", name="named")
    for ca, status in [(teams.ca, 200), (None, 403)]:
        agent.ca = ca
        for protocol, path in [("consul", "/v1/catalog/services"), ("eureka", "/eureka/apps")]:
            assert agent.request(protocol, "GET", path, None, {"Host": "web-1.internal"}).status == status
