"""Checks that invalid commands are rejected, change nothing, and harm no other connection."""

from __future__ import annotations

import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

from redis.exceptions import ResponseError

from prove.checks import assert_equal, check
from prove.stubs import pb

from ..agent import Agent, shared_agent
from ..mounted import TIMEOUT_S, A, B, raises, records, send_until_closed, value_of
from ..support import mutate
from .support import PROTOCOLS, REGISTER_SCRIPT, connect, encode

METADATA_MOUNT = """
[[mounts]]
adapter = "redis-hash"
path = "large:{service}/{id}"
value = { host = "{host}", metadata = "{metadata}" }
"""


@check("rejected-commands")
def invalid_commands_change_nothing(harness):
    key, later = "service:rejected", time.time() + 60
    foreign_value = json.dumps({"service_name": "other", "addr": A})
    # Each command comes with a part of its error message.
    commands = [
        ("mounts", "HSET", "cache:rejected", A, value_of(A)),
        ("mounts", "ZADD", "scores", later, A),
        ("at most 32768", "HSET", key, A, value_of(A, colour="blue" * 9000)),
        ("", "HSET", key, A, "not JSON"),
        ("", "HSET", key, A, b"\xff"),
        ("", "HSET", key, A, value_of(B)),
        ("", "HSET", key, "10.0.0.1:http", value_of(A)),
        ("", "HSET", key, "10.0.0.1:70000", value_of("10.0.0.1:70000")),
        ("", "HSET", key, A, value_of(A), B, "not JSON"),
        ("service", "HSET", "service:two words", A, value_of(A)),
        ("", "HSET", "services:rejected", A, value_of(A)),
        ("arguments", "HSET", key, A),
        ("", "ZADD", "services:rejected", later, "no-port"),
        ("", "ZADD", "services:rejected", time.time() - 600, A),
        ("", "ZADD", "services:rejected", "nan", A),
        ("", "ZRANGEBYSCORE", "services:rejected", "soon", "+inf"),
        ("", "EXPIRE", key, "soon"),
        ("", "EVALSHA", REGISTER_SCRIPT, 1, "/hertz/rejected/server", A, foreign_value, 60),
        ("", "EVALSHA", REGISTER_SCRIPT, 1, "/hertz/rejected/server", A, "{}", "soon"),
        ("", "EVALSHA", REGISTER_SCRIPT, 5, "/hertz/rejected/server"),
        ("unknown command", "FLUSHALL"),
    ]
    for protocol in PROTOCOLS:
        client = connect(shared_agent(harness), protocol)
        for text, *command in commands:
            with raises(ResponseError, str(command), text):
                client.execute_command(*command)
        with raises(ResponseError, "a transaction"):
            client.pipeline().hset(key, A, value_of(A)).expire(key, "soon").execute()
        assert_equal(client.hgetall(key), {}, "fields")
    assert_equal(records(harness.healthy_cluster(), "rejected"), {}, "instances")
    return f"{len(commands)} commands and MULTI"


@check("http-requests")
def web_pages_cannot_send_commands(harness):
    port = shared_agent(harness).ports["redis"]
    body = encode("HSET", "service:forged", A, value_of(A)) + encode("QUIT")
    head = f"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: text/plain\r\nContent-Length: {len(body)}\r\n\r\n"
    for prefix in (head.encode(), b"* / HTTP/1.1\r\n\r\n", b"PING\r\n"):
        send_until_closed(port, prefix + body)
    assert_equal(records(harness.healthy_cluster(), "forged"), {}, "instances")
    assert_equal(send_until_closed(port, body), b":1\r\n+OK\r\n", "replies to the body alone")


@check("garbage")
def bad_connections_harm_nobody(harness):
    agent = shared_agent(harness)
    address, command = ("127.0.0.1", agent.ports["redis"]), encode("ZRANGEBYSCORE", "services:garbage", "0", "+inf")
    for data in (b"*99999999999\r\n", b"*1\r\n$99999999999\r\n", b"*1\r\n$-5\r\n", b"*1\r\n" * 100_000):
        send_until_closed(address[1], data)
    with ExitStack() as stack:
        for length in range(100):
            stack.enter_context(socket.create_connection(address)).sendall(command[: length % len(command)])
        deaf = stack.enter_context(socket.create_connection(address))
        deaf.setblocking(False)
        deaf.send(encode("INFO") * 100_000)
        for _ in range(300):
            with socket.create_connection(address, TIMEOUT_S) as connection, suppress(ConnectionError):
                connection.sendall(mutate(harness.rng, command))
                connection.shutdown(socket.SHUT_WR)
                connection.recv(4096)
        assert_equal(connect(agent).zadd("services:garbage", {A: "+inf"}), 1, "ZADD")
    return "300 mutated commands, 100 stalled connections and one that never reads"


@check("racing-writes")
def add_and_remove_do_not_fence_each_other(harness):
    adder, remover, key = connect(shared_agent(harness)), connect(shared_agent(harness)), "services:racing"
    with ThreadPoolExecutor() as pool:
        for _ in range(100):
            adder.zadd(key, {A: time.time() + 600})
            added = pool.submit(adder.zadd, key, {A: "+inf"})
            remover.zrem(key, A)
            added.result()


@check("large-reply")
def repeated_fields_cannot_inflate_a_reply(harness):
    with closing(Agent(harness, harness.healthy_cluster().endpoints, config=METADATA_MOUNT).start()) as agent:
        client = connect(agent)
        client.hset("large:inflated", "a", json.dumps({"host": "h", "metadata": {"k": "x" * 4000}}))
        with raises(ResponseError, "HMGET", "too large"):
            client.hmget("large:inflated", ["a"] * 1000)


@check("expensive-patterns")
def connection_cannot_have_many_expensive_patterns(harness):
    with closing(connect(shared_agent(harness), 2).pubsub()) as subscription:
        subscription.psubscribe(*(f"*{'[' * 500}{number}" for number in range(100)))
        with raises(ResponseError, "PSUBSCRIBE", "take too long to match"):
            subscription.get_message(timeout=TIMEOUT_S)


@check("rejected-ttl")
def write_beyond_a_quota_leaves_no_lease(harness):
    with closing(harness.new_cluster("quota", size=1).start()) as cluster:
        cluster.cli("cluster", "settings", "default:instances=1")
        with closing(Agent(harness, cluster.endpoints, protocols=["redis"]).start()) as agent:
            client = connect(agent)
            client.hset("service:first", A, value_of(A))
            with raises(ResponseError, "EVALSHA", "quota"):
                client.evalsha(REGISTER_SCRIPT, 1, "service:second", B, value_of(B), 4_321)
            leases = cluster.nodes[0].leases.ListLeases(pb.ListLeasesRequest()).leases
            assert_equal([lease for lease in leases if lease.ttl.seconds == 4_321], [], "leases")
