"""Programs for the other systems with TLS and tokens, and the migration of an open agent."""

import subprocess
import uuid

import pytest

from libraries.support import eventually
from programs.eureka.client import by_name, instance
from programs.outside import program
from programs.zookeeper.test_curator import Curator
from prove.client import list_all, select_all
from prove.cluster import child_env
from prove.logs import REJECTED_CALL_LOGS

from .teams import Teams
from .token_support import TIMEOUT_S

pytestmark = pytest.mark.full

OLD_TOKEN = str(uuid.UUID(int=42))
DNS = ("--dns-allow", "shared-*")


@pytest.fixture
def teams(harness):
    with Teams(harness) as teams:
        yield teams


@pytest.mark.expected_logs(REJECTED_CALL_LOGS | {"left during the TLS handshake": "Go dials spare connections"})
@pytest.mark.parametrize("holders", ["1", "2"])
def test_consul_lock_with_an_adopted_uuid(teams, holders):
    agent = teams.agent(*teams.tls_flags(), *DNS)
    settings = {"CONSUL_HTTP_ADDR": f"https://{agent.address('consul')}", "CONSUL_CACERT": str(teams.ca)}

    def lock(prefix):
        command = [program("consul"), "lock", "-n", holders, prefix, "echo held=$CONSUL_LOCK_HELD"]
        env = child_env(CONSUL_HTTP_TOKEN=OLD_TOKEN, **settings)
        return subprocess.run(command, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)

    assert "ACL not found" in lock("red/job").stderr
    teams.adopt("old", OLD_TOKEN)
    result = lock("red/job")
    assert (result.returncode, result.stdout) == (0, "held=true\n"), result.stderr
    assert "403" in lock("blue/job").stderr


def test_springs_requests_with_a_token_in_its_url(teams):
    agent = teams.agent(*teams.tls_flags(), *DNS)
    secret = teams.token("spring", "red", "--read", "default/*")
    assert not by_name(agent.eureka(secret, "GET", "apps/").json()["applications"])
    assert agent.eureka(secret, "POST", "apps/RED-API", {"instance": instance("red-api")}).status == 204
    assert agent.eureka(secret, "PUT", "apps/RED-API/a?status=UP&lastDirtyTimestamp=1").status == 200
    delta = by_name(agent.eureka(secret, "GET", "apps/delta").json()["applications"])
    assert delta["RED-API", "a"]["vipAddress"] == "red-api"
    assert agent.eureka(secret, "DELETE", "apps/RED-API/a").status == 200


def test_curator_keeps_its_lock_while_it_moves_to_another_agent(teams):
    flags = (*teams.tls_flags(), *DNS, "--zookeeper-acls-as-grants")
    agents = [teams.agent(*flags, name=name) for name in ("a", "b")]
    addresses = [agent.address("zookeeper") for agent in agents]
    secret = teams.token("curator", "red", "--write-keys", "/zookeeper/nodes/locks/orders/*")
    properties = {
        "zookeeper.clientCnxnSocket": "org.apache.zookeeper.ClientCnxnSocketNetty",
        "zookeeper.client.secure": "true",
        "zookeeper.ssl.trustStore.location": teams.ca,
        "zookeeper.ssl.trustStore.type": "PEM",
        "digest": f"app:{secret}",
    }
    # Java's client picks a server at random, so only the first agent runs when it connects.
    agents[1].close()
    holder = Curator(teams, addresses, "/red/discovery", properties)
    agents[1].start()
    waiter = Curator(teams, addresses[1:], "/red/discovery", properties)
    assert holder.call("acquire", TIMEOUT_S)
    waiter.send("acquire", 600)
    eventually(lambda: holder.call("contenders"), 2)
    agents[0].close()
    assert (holder.call("session"), holder.call("contenders"), waiter.has_result()) == (holder.session, 2, False)
    holder.call("release")
    assert waiter.result()


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_migration_loses_no_instance(teams):
    agent, tls = teams.agent(), teams.tls_flags()
    agent.restart_with("--anonymous", "write")
    service = {"Name": "red-consul", "Check": {"TTL": "1h", "Status": "passing"}}
    agent.consul(OLD_TOKEN, "PUT", "agent/service/register", service).json()
    session = agent.consul(OLD_TOKEN, "PUT", "session/create", {"TTL": "1h"}).json()["ID"]
    standby = agent.consul(OLD_TOKEN, "PUT", "session/create", {"TTL": "1h"}).json()["ID"]
    assert agent.consul(OLD_TOKEN, "PUT", f"kv/red/lock?acquire={session}").json()
    assert agent.eureka("old", "POST", "apps/RED-EUREKA", {"instance": instance("red-eureka")}).status == 204
    agent.redis("old").sadd("members:red-redis", "10.0.0.1:80")
    zookeeper = agent.kazoo(OLD_TOKEN)
    zookeeper.create("/services/red-zk/10.0.0.1:80", b'{"host": "10.0.0.1", "port": 80}', ephemeral=True)

    def instances():
        records = list_all(teams.cluster.nodes[0], select_all())[1]
        return {key: it.create_revision for key, it in records.items() if it.key.service != "consul.nodes"}

    def anonymous_heartbeats(password):
        """Sends each program's usual call, and returns the protocols that have counted it as anonymous."""
        before = agent.anonymous_calls()
        for path in ("agent/check/pass/service:red-consul", f"session/renew/{session}"):
            agent.consul(OLD_TOKEN, "PUT", path).json()
        assert agent.eureka(password, "PUT", "apps/RED-EUREKA/a").status == 200
        assert agent.redis(password).expire("members:red-redis", 600)
        assert zookeeper.retry(zookeeper.get_children, "/services/red-zk")
        return {protocol for protocol, count in agent.anonymous_calls().items() if count > before[protocol]}

    before = instances()
    assert len(before) == 4
    agent.restart_with(*tls, "--tls-optional", "--anonymous", "write")
    assert anonymous_heartbeats("old") == {"consul", "eureka", "redis", "zookeeper"}

    teams.adopt("old", OLD_TOKEN)
    agent.ca = teams.ca
    eventually(lambda: anonymous_heartbeats(teams.red), {"zookeeper"})
    assert agent.consul(OLD_TOKEN, "PUT", f"session/renew/{standby}").json()
    # A connection's password is looked up when it is sent.
    zookeeper.add_auth("digest", f"app:{OLD_TOKEN}")
    assert anonymous_heartbeats(teams.red) == set()

    zookeeper.use_ssl, zookeeper.ca = True, str(teams.ca)
    agent.restart_with(*tls, *DNS)
    assert anonymous_heartbeats(teams.red) == set()
    assert agent.consul(None, "GET", "agent/self").status == 403
    assert instances() == before
