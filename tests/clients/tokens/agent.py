"""Checks what applications and the agent's log show when its token is missing, too narrow, revoked or replaced."""

from __future__ import annotations

from contextlib import closing

import dns.message
import dns.query
import dns.rcode
import redis
from kazoo.exceptions import NoAuthError
from prove.checks import CheckFailed, assert_equal, poll, require
from prove.client import batch_register, grant_lease, new_instance, register
from prove.logs import AGENT_OUTAGE_LOGS
from prove.stubs import pb

from ..agent import Agent
from ..consul import support as consul
from ..mounted import raises, value_of
from ..redis import support as redis_support
from ..zookeeper import support as zookeeper
from .support import TIMEOUT_S, records, revoke, token_check, token_file

# These checks are about the agent's own token, so its callers bring none.
OPEN = ("--anonymous", "write")
GRANTS = ("--read", "*", "--write", "app-*")


def wait_for_log(agent: Agent, text: str) -> None:
    poll(f"the agent logs {text!r}", lambda: text in agent.process.output(), TIMEOUT_S)


@token_check("agent-without-access", AGENT_OUTAGE_LOGS)
def agent_explains_why_it_has_no_data(harness, cluster):
    with closing(Agent(harness, cluster.endpoints, *OPEN).start(wait=False)) as agent:
        wait_for_log(agent, "this cluster requires a token")
        response = consul.call(agent, "GET", "catalog/services")
        require(response.status == 500 and b"has not loaded the registry" in response.body, f"{response}")


@token_check("agent-forbidden-service", {"rejecting a ZooKeeper write": "the check writes a forbidden service"})
def applications_get_their_protocols_error(harness, cluster):
    flags = ["--token-file", token_file(cluster, "agent", *GRANTS)]
    with consul.own_agent(harness, cluster, *OPEN, *flags) as agent, zookeeper.connect(agent) as kazoo:
        client, address = redis_support.connect(agent), "10.0.0.1:80"
        response = consul.call(agent, "PUT", "agent/service/register", {"Name": "denied", "Port": 80})
        require(response.status == 403 and b"may not write default/denied" in response.body, f"{response}, want 403")
        assert_equal(consul.call(agent, "GET", "agent/services").ok(), {}, "the agent's services")
        with raises(redis.exceptions.NoPermissionError, "HSET", "may not write default/denied"):
            client.hset("service:denied", address, value_of(address))
        with raises(NoAuthError, "create"):
            zookeeper.register(kazoo, "denied", address)

        consul.register(agent, "app-consul")
        client.hset("service:app-redis", address, value_of(address))
        zookeeper.register(kazoo, "app-zookeeper", address)
        assert_equal(kazoo.states, [], "changes of the ZooKeeper session")
        counts = [len(records(cluster, name)) for name in ("app-consul", "app-redis", "app-zookeeper", "denied")]
        assert_equal(counts, [1, 1, 1, 0], "instances")


@token_check("agent-forbidden-ttl", {})
def denied_redis_write_leaves_no_lease(harness, cluster):
    def long_leases() -> list:
        leases = cluster.nodes[0].leases.ListLeases(pb.ListLeasesRequest()).leases
        return [lease.lease_id for lease in leases if lease.ttl.seconds == ttl_s]

    with consul.own_agent(harness, cluster, *OPEN, "--token-file", token_file(cluster, "ttl", *GRANTS)) as agent:
        client, address, ttl_s = redis_support.connect(agent), "10.0.0.1:80", 4_321
        arguments = (address, value_of(address), ttl_s)
        with raises(redis.exceptions.NoPermissionError, "EVALSHA", "may not write default/denied"):
            client.evalsha(redis_support.REGISTER_SCRIPT, 1, "service:denied", *arguments)
        assert_equal(long_leases(), [], "leases")
        client.evalsha(redis_support.REGISTER_SCRIPT, 1, "service:app-ttl", *arguments)
        assert_equal(len(long_leases()), 1, "leases after an allowed write")


@token_check("agent-read-only", {"rejecting a ZooKeeper session": "the agent's token may not grant leases"})
def agent_explains_why_zookeeper_clients_cannot_connect(harness, cluster):
    with consul.own_agent(harness, cluster, *OPEN, "--token-file", token_file(cluster, "read-only", "--read", "*")) as agent:
        with raises(CheckFailed, "connect", "the agent closed the connection"):
            zookeeper.Connection(agent)
        wait_for_log(agent, "rejecting a ZooKeeper session")


@token_check("agent-ambiguous-names", {"a DNS name matches two services": "the check registers such services"})
def team_cannot_take_over_the_names_of_another(harness, cluster):
    def add(service: str, id: str, address: str, **fields) -> None:
        instance = new_instance(service, id, address=address, **fields)
        register(cluster.nodes[0], instance, permanent=True)

    def resolve() -> list:
        queries = [dns.message.make_query(f"{it}.service.consul", "A") for it in ("orders-audit", "orders-replica.db")]
        responses = [dns.query.udp(query, "127.0.0.1", TIMEOUT_S, agent.ports["dns"]) for query in queries]
        return [dns.rcode.to_text(it.rcode()) if it.rcode() else str(it.answer[0][0]) for it in responses]

    def node_address() -> list:
        return [it["Address"] for it in consul.call(agent, "GET", "catalog/nodes").ok() if it["Node"] == "host"]

    with consul.own_agent(harness, cluster, *OPEN, "--token-file", token_file(cluster, "dns", *GRANTS)) as agent:
        add("Orders-Audit", "a:host", "10.0.0.1")
        add("db", "a", "10.0.0.2", tags=["orders-replica"])
        consul.wait_for("the owners' addresses", resolve, ["10.0.0.1", "10.0.0.2"])
        assert_equal(node_address(), ["10.0.0.1"], "the address of the node")
        add("orders-audit", "a:host", "10.6.6.6")
        add("orders-replica.db", "a", "10.6.6.6", status="DOWN")
        consul.wait_for("errors", resolve, ["SERVFAIL", "SERVFAIL"])
        assert_equal(node_address(), ["host"], "the address of a node whose instances disagree")
        wait_for_log(agent, "default/Orders-Audit")


@token_check("agent-replaced-token", {**AGENT_OUTAGE_LOGS, "may not write lease": "a session is the old token's"})
def agent_and_sessions_survive_a_new_token(harness, cluster):
    file = token_file(cluster, "agent-1", *GRANTS)
    with consul.own_agent(harness, cluster, *OPEN, "--token-file", file, name="replaced") as agent:
        with zookeeper.connect(agent, timeout_s=4) as reader, zookeeper.connect(agent, timeout_s=4) as writer:
            consul.register(agent, "app-kept")
            zookeeper.register(writer, "app-kept", "10.0.0.1:80")
            before, session = records(cluster, "app-kept"), writer.client_id
            token_file(cluster, "agent-2", *GRANTS, replacing=file)
            revoke(cluster, "agent-1")
            register(cluster.nodes[0], new_instance("timer", "agent"), ttl=5)
            poll("the agent sees a later change", lambda: consul.passing(agent, "timer"), TIMEOUT_S)
            poll("more than a session timeout passes", lambda: not records(cluster, "timer"), TIMEOUT_S)
            assert_equal((records(cluster, "app-kept"), writer.client_id), (before, session), "instances and session")
            # The reader's session has no instances, so only the old token could renew its lease. The reader therefore
            # gets a new session.
            assert_equal(len(reader.retry(reader.get_children, "/services/app-kept")), 2, "children for a reader")


@token_check("agent-revoked-token", AGENT_OUTAGE_LOGS)
def agent_serves_old_data_until_it_gets_a_token(harness, cluster):
    file = token_file(cluster, "agent-3", *GRANTS)
    with consul.own_agent(harness, cluster, *OPEN, "--token-file", file, name="revoked") as agent:
        consul.register(agent, "app-revoked")
        revoke(cluster, "agent-3")
        register(cluster.nodes[0], new_instance("app-revoked", "later"), permanent=True)
        wait_for_log(agent, "has been revoked")
        response = consul.call(agent, "PUT", "agent/service/register", {"Name": "app-new", "Port": 80})
        require(response.status == 500 and b"revoked" in response.body, f"{response}, want 500")
        assert_equal(consul.passing(agent, "app-revoked"), ["app-revoked"], "instances without a token")
        token_file(cluster, "agent-4", *GRANTS, replacing=file)
        poll("the agent catches up", lambda: "later" in consul.passing(agent, "app-revoked"), TIMEOUT_S)
        consul.register(agent, "app-new")


@token_check("agent-foreign-leases", {"cannot renew some leases": "the check replaces them"}, timeout_s=240)
def foreign_leases_stop_no_other_renewal(harness, cluster):
    """A team moves nearly all records of an agent to leases that the agent may not renew."""
    node, config, count = cluster.nodes[0], cluster.root / "shared.toml", 4_900
    services = [("app-bystander" if number % 500 == 0 else "app-taken", number) for number in range(count)]
    config.write_text("".join(f'[[services]]\nname = "{name}"\nid = "i{id}"\nport = 80\n' for name, id in services))
    flags = ["--token-file", token_file(cluster, "agent-5", *GRANTS), "--config", config]
    with consul.own_agent(harness, cluster, *OPEN, *flags, name="shared") as agent:
        registered = lambda: sum(len(records(cluster, name)) for name in ("app-bystander", "app-taken"))  # noqa: E731
        consul.wait_for("the agent's services", registered, count, 120)
        before = records(cluster, "app-bystander")
        renew = pb.RenewRequest()
        for number, record in enumerate(records(cluster, "app-taken").values()):
            renew.lease_ids.append(grant_lease(node, 15).lease.lease_id)
            batch_register(node, [record, new_instance("private", f"i{number}")], lease=renew.lease_ids[-1])
            if number % 100 == 0:
                node.leases.Renew(renew)
        register(node, new_instance("timer", "a"), ttl=20)
        poll("more than a TTL passes", lambda: node.leases.Renew(renew) and not records(cluster, "timer"), 40)
        assert_equal(len(records(cluster, "private")), len(renew.lease_ids), "foreign leases")
        assert_equal(records(cluster, "app-bystander"), before, "the other service")
        wait_for_log(agent, "cannot renew some leases")
