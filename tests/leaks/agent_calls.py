"""The calls that an agent serves: Consul, DNS, Eureka, Redis and ZooKeeper."""

import json
from contextlib import closing

import dns.message
import dns.query

from clients.redis.support import encode as redis_command
from programs.eureka import client as eureka
from programs.zookeeper import wire as zookeeper

from .case import call
from .endings import (
    SHORT_TIMEOUT_MS,
    TIMEOUT_S,
    Ending,
    connect,
    end_connection,
    http_request,
    http_status,
    read_until,
    tcp_call,
    unfinished_request,
)
from .node_calls import TTL_S, WATCHES, instance

CASES = []


def connections(protocol):
    return "agent", f'roster_agent_connections{{protocol="{protocol}"}}'


def blocking_query(deployment, path, ending, change):
    """Holds a query of Consul until `change` wakes it, or until its time to wait has passed."""

    def answer(connection):
        if ending is Ending.ANSWER:
            change()
        assert http_status(connection) == 200

    index = deployment.consul.call("GET", path).index
    wait = f"{SHORT_TIMEOUT_MS}ms" if ending is Ending.TIMEOUT else "10m"
    request = http_request("GET", f"/v1/{path}&index={index}&wait={wait}")
    return tcp_call(deployment.consul.address, request, Ending.ANSWER if ending is Ending.TIMEOUT else ending, answer)


@call(CASES, WATCHES)
def consul_key(deployment, name, ending):
    consul = deployment.consul
    consul.put(name)
    with blocking_query(deployment, f"kv/{name}?consistent", ending, lambda: consul.put(name, "changed")):
        yield
    consul.call("DELETE", f"kv/{name}").json()


@call(CASES, WATCHES)
def consul_lock(deployment, name, ending):
    consul = deployment.consul
    session = consul.session(Behavior="delete", LockDelay="1s")
    assert consul.put(f"{name}/lock?acquire={session}")
    with blocking_query(deployment, f"kv/{name}/?recurse", ending, lambda: consul.put(f"{name}/lock", "changed")):
        yield
    consul.destroy(session)


@call(CASES, connections("consul"))
def consul_service(deployment, name, ending):
    def write(path, body=None):
        reply = deployment.consul.call("PUT", f"agent/{path}", body)
        assert reply.status == 200, reply.body

    probe = {"HTTP": f"http://{deployment.server.client_address}/livez", "Interval": "1s"}
    write("service/register", {"Name": name, "Port": 80, "Checks": [{"CheckID": name, "TTL": f"{TTL_S}s"}, probe]})
    with blocking_query(deployment, f"health/service/{name}?stale", ending, lambda: write(f"check/pass/{name}")):
        yield
    write(f"service/deregister/{name}")


@call(CASES, connections("dns"))
def dns_query(deployment, name, ending):
    def check(connection):
        assert dns.query.receive_tcp(connection)[0].id == query.id

    query = dns.message.make_query(f"{name}.service.consul", "SRV")
    with instance(deployment, name) as add:
        add()
        dns.query.udp(query, "127.0.0.1", TIMEOUT_S, deployment.agent.ports["dns"])
        with unfinished_request(deployment.agent.address("dns"), query.to_wire(prepend_length=True), ending, check):
            yield


@call(CASES, connections("eureka"))
def eureka_register(deployment, name, ending):
    def check(connection):
        assert http_status(connection) == 204
        path = eureka.path_of(info)
        assert deployment.eureka.heartbeat(path) == 200
        assert deployment.eureka.instances(f"vips/{name}")
        deployment.eureka.write("DELETE", path)

    info = eureka.instance(name, duration_s=TTL_S)
    request = http_request("POST", f"/eureka/apps/{info['app']}", json.dumps({"instance": info}))
    with unfinished_request(deployment.eureka.address, request, ending, check):
        yield


@call(CASES, connections("redis"))
def redis_subscribe(deployment, name, ending):
    # Only an expensive pattern counts towards the agent's budget.
    commands = [
        ("HSET", f"service:{name}", "10.0.0.1:80", json.dumps({"host": "10.0.0.1", "port": 80})),
        ("DEL", f"service:{name}"),
        ("PSUBSCRIBE", f"*{name}-of-a-long-pattern"),
        ("SUBSCRIBE", name),
        ("PING", "subscribed"),
    ]
    address = deployment.agent.address("redis")
    with connect(address) as connection:
        connection.sendall(b"".join(redis_command(*command) for command in commands))
        read_until(connection, "subscribed")
        if ending is Ending.TIMEOUT:
            connection.sendall(redis_command("PING")[:-1])
        yield
        if ending is Ending.ANSWER:
            with connect(address) as publisher:
                publisher.sendall(redis_command("PUBLISH", name, "news"))
                read_until(connection, "news")
            connection.sendall(redis_command("QUIT"))
        end_connection(connection, ending)


class ShortSession(zookeeper.Session):
    timeout_ms = 4_000


@call(CASES, connections("zookeeper"))
def zookeeper_session(deployment, name, ending):
    kind = ShortSession if ending is Ending.TIMEOUT else zookeeper.Session
    with closing(kind(deployment.agent.address("zookeeper"))) as session:
        # The parent of an instance is persistent, so only the host is new.
        record = json.dumps({"host": name, "port": 80}).encode()
        for path in (f"/{name}", f"/services/zookeeper/{name}:80"):
            session.ok("create", path, record, zookeeper.OPEN_ACL, zookeeper.EPHEMERAL)
        # The first 64 watches of a connection don't count towards the agent's budget.
        session.ok("setWatches", session.zxid, [], [f"/{name}/{number}" for number in range(100)], [])
        yield
        if ending is Ending.ANSWER:
            session.ok("close")
        end_connection(session.socket, ending)
