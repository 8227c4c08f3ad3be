"""An agent gives a caller without a token no more than the cluster does."""

import json
from contextlib import closing

import dns.message
import dns.query
import dns.rcode
import pytest
import redis
from kazoo.exceptions import NoAuthError

from access.teams import SharedAgent, Teams
from libraries.support import eventually
from prove.cluster import run_cli
from prove.logs import AGENT_OUTAGE_LOGS, REJECTED_CALL_LOGS
from prove.ports import free_port

TIMEOUT_S = 20
LOGS = REJECTED_CALL_LOGS | {"rejecting a DNS query": "the cluster requires a token"}
pytestmark = pytest.mark.expected_logs(LOGS)


@pytest.fixture
def teams(harness):
    with Teams(harness) as teams:
        teams.add("red-web")
        teams.cluster.cli("kv", "put", "red/password", "secret")
        yield teams


def resolve(agent, service="red-web"):
    query = dns.message.make_query(f"{service}.service.consul", "A")
    return dns.rcode.to_text(dns.query.udp(query, "127.0.0.1", TIMEOUT_S, agent.ports["dns"]).rcode())


def access(agent, secret=None):
    """Returns the statuses of a read of a service, a read of a key, a write and a read of Eureka's list."""
    return [
        agent.consul(secret, "GET", "health/service/red-web").status,
        agent.consul(secret, "GET", "kv/red/password").status,
        agent.consul(secret, "PUT", "agent/service/register", {"Name": "red-new", "Port": 80}).status,
        agent.eureka(secret, "GET", "apps/RED-WEB").status,
    ]


def set_anonymous(teams, role):
    teams.cluster.cli("auth", "anonymous", role)


def start(teams, *flags):
    """Runs an agent that must refuse to start, and returns its error."""
    flags = ("--consul", f"127.0.0.1:{free_port()}", "--token-file", teams.agent_token, "--name", "host1", *flags)
    result = run_cli(teams.harness.binary, teams.cluster.endpoints, "agent", *flags, timeout_s=10)
    assert result.returncode != 0
    return result.stderr.splitlines()[-1]


def test_agent_follows_the_cluster(teams):
    agent = teams.agent()
    assert (access(agent), resolve(agent)) == ([403, 403, 403, 401], "REFUSED")
    assert access(agent, teams.red) == [200] * 4
    with pytest.raises(redis.AuthenticationError):
        agent.redis(None).hkeys("service:red-web")
    with pytest.raises(NoAuthError):
        agent.kazoo(None).get_children("/services/red-web")

    set_anonymous(teams, "read")
    eventually(lambda: (access(agent), resolve(agent)), ([200, 200, 403, 200], "NOERROR"))
    set_anonymous(teams, "write")
    eventually(lambda: access(agent, "an-old-password"), [200] * 4)
    assert agent.redis("an-old-password").hkeys("service:red-web")
    set_anonymous(teams, "none")
    eventually(lambda: (access(agent), resolve(agent)), ([403, 403, 403, 401], "REFUSED"))


@pytest.mark.full
def test_closing_the_cluster_ends_open_connections(teams):
    set_anonymous(teams, "write")
    agent = teams.agent()
    index = agent.consul(None, "GET", "health/service/red-web").headers["X-Consul-Index"]
    subscriber = agent.redis(None).pubsub()
    subscriber.subscribe("news")
    assert subscriber.get_message(timeout=TIMEOUT_S)["type"] == "subscribe"
    with agent.http("consul") as blocked:
        blocked.request("GET", f"/v1/health/service/red-web?index={index}&wait=5m")
        set_anonymous(teams, "none")
        assert blocked.getresponse().status == 403
    with pytest.raises(redis.ConnectionError):
        while subscriber.get_message(timeout=TIMEOUT_S):
            pass


@pytest.mark.full
def test_flags_grant_more_than_the_cluster(teams):
    agent = teams.agent("--dns-allow", "red-*")
    assert (resolve(agent), resolve(agent, "blue-web"), access(agent)[0]) == ("NOERROR", "REFUSED", 403)
    agent.restart_with("--anonymous", "write")
    assert access(agent) == [200] * 4


@pytest.mark.full
def test_agents_question_is_neither_audited_nor_counted(teams):
    node = teams.cluster["n1"]
    before = node.output().count("call rejected")
    assert access(teams.agent())[0] == 403
    assert node.output().count("call rejected") == before


@pytest.mark.full
def test_agent_on_the_admin_socket_follows_the_cluster(harness, teams):
    socket = f"unix:{teams.cluster['n1'].data_dir}/admin.sock"
    agent = SharedAgent(teams, "--keys", "--address", "127.0.0.1")
    agent._command[agent._command.index("--endpoints") + 1] = socket
    with closing(agent.start()):
        assert access(agent) == [403, 403, 403, 401]


@pytest.mark.full
@pytest.mark.expected_logs(LOGS | AGENT_OUTAGE_LOGS)
def test_outage_keeps_the_last_access_and_grants_no_first_one(teams):
    set_anonymous(teams, "read")
    agent = teams.agent()
    for node in teams.cluster:
        node.kill()
    eventually(lambda: "local data is stale" in agent.process.output())
    assert (agent.consul(None, "GET", "agent/services").status, resolve(agent)) == (200, "NOERROR")
    agent.close()
    agent.start(wait=False)
    eventually(lambda: agent.process.output().count("listening"), 2 * len(agent.ports))
    assert (agent.consul(None, "GET", "agent/services").status, resolve(agent)) == (500, "SERVFAIL")
    teams.cluster.heal()
    eventually(lambda: agent.consul(None, "GET", "agent/services").status, 200)


@pytest.mark.full
def test_start_refuses_what_the_dry_run_refuses(teams, tmp_path):
    (tmp_path / "consul.json").write_text(json.dumps({"acl": {"enabled": True, "default_policy": "deny"}}))
    (tmp_path / "web.toml").write_text('[[services]]\nname = "web"')
    teams.agent_token.write_text(teams.cluster.create_token("narrow", "--read", "default/*"))
    for flags, step in [
        (["--consul-config-dir", tmp_path], "--anonymous none"),
        ([], "lacks --read '*'"),
        (["--import", "default/*", "--config", tmp_path / "web.toml"], "lacks --write default/web"),
        (["--dns-ttl", "5s"], "--dns-ttl needs --dns"),
    ]:
        assert step in start(teams, *flags)
        assert step in start(teams, *flags, "--dry-run")


@pytest.mark.full
@pytest.mark.expected_logs({"ignoring settings": "Consul's settings"})
def test_reload_refuses_files_that_deny_by_default(teams, tmp_path):
    agent = teams.agent("--anonymous", "write", "--consul-config-dir", tmp_path)
    (tmp_path / "consul.hcl").write_text('acl { enabled = true, default_policy = "deny" }\nservice { name = "vault" }')
    assert "--anonymous none" in agent.consul(None, "PUT", "agent/reload").text
    assert agent.consul(None, "GET", "agent/services").json() == {}


def test_agent_that_was_open_names_the_upgrade_step(teams):
    agent = SharedAgent(teams, "--token-file", teams.agent_token)
    agent.data_dir.mkdir()
    file, of_last_release = agent.data_dir / "services.json", '{"name":"host1","hosts":{}}'
    file.write_text(of_last_release)
    for flags in ([], ["--dry-run"]):
        assert "Pass --anonymous write" in start(teams, "--data-dir", agent.data_dir, *flags)
    assert file.read_text() == of_last_release
    with closing(agent):
        agent.restart_with("--anonymous", "none", "--dns-allow", "red-*")
        agent.restart_with()
        assert access(agent)[0] == 403
