"""Checks the replies to commands, and their effects on the registry."""

from __future__ import annotations

import json
import subprocess
import time

from redis.exceptions import NoScriptError, ResponseError

from prove.checks import assert_equal, check, require

from ..agent import shared_agent
from ..mounted import TIMEOUT_S, A, B, C, add_instance, call, endpoint, raises, records, send_until_closed, value_of
from ..mounted import wait_for
from .support import DEREGISTER_SCRIPT, PROTOCOLS, REGISTER_SCRIPT, connect, encode


@check("connection")
def connection_commands_work(harness):
    agent = shared_agent(harness)
    for protocol in PROTOCOLS:
        client = connect(agent, protocol, username="any", password="ignored", db=1, client_name="test")
        assert_equal((client.ping(), client.echo("é")), (True, "é"), "PING and ECHO")
        require("redis_version" in client.info(), "INFO has no version")
        with raises(ResponseError, "HELLO 4", "NOPROTO"):
            client.execute_command("HELLO", 4)
    # A missing value shows which version of the protocol the connection uses.
    missing = encode("hGeT", "service:missing", A)
    commands = missing + encode("HELLO", "3") + missing + encode("reset") + missing + encode("QUIT")
    replies = send_until_closed(agent.ports["redis"], commands)
    require(replies.startswith(b"$-1\r\n%"), f"first replies: {replies!r}")
    require(replies.endswith(b"_\r\n+RESET\r\n$-1\r\n+OK\r\n"), f"last replies: {replies!r}")


@check("hashes")
def hash_fields_are_instances(harness):
    cluster = harness.healthy_cluster()
    for protocol in PROTOCOLS:
        client, service = connect(shared_agent(harness), protocol), f"hash{protocol}"
        key = f"service:{service}"

        def summary():
            return client.exists(key), client.type(key), client.hlen(key), client.ttl(key), client.keys(f"{key}*")

        assert_equal((summary(), client.hgetall(key)), ((0, "none", 0, -2, []), {}), "missing key")
        assert_equal(client.hset(key, A, value_of(A)), 1, "HSET of a new field")
        assert_equal(client.hset(key, mapping={A: value_of(A), B: value_of(B)}), 1, "HSET of an old and a new field")
        assert_equal(client.execute_command("HMSET", key, C, value_of(C)), True, "HMSET")
        assert_equal(summary(), (1, "hash", 3, -1, [key]), "existing key")
        record = records(cluster, service)[A]
        assert_equal((record["address"], record["ports"][0]["number"], record["leaseId"]), ("10.0.0.1", 80, "0"), A)

        assert_equal(client.hget(key, A), value_of(A), "value")
        assert_equal({f: endpoint(v) for f, v in client.hgetall(key).items()}, {A: A, B: B, C: C}, "HGETALL")
        assert_equal([endpoint(value) for value in client.hvals(key)], client.hkeys(key), "HVALS and HKEYS")

        assert_equal([client.hdel(key, A, "10.9.9.9:1"), client.hdel(key, A)], [1, 0], "HDEL")
        assert_equal([value and endpoint(value) for value in client.hmget(key, A, B)], [None, B], "HMGET")
        assert_equal([client.hexists(key, A), client.hexists(key, B)], [False, True], "HEXISTS")
        assert_equal([client.delete(key), client.delete(key), client.expire(key, 60)], [1, 0, False], "DEL and EXPIRE")
        assert_equal(records(cluster, service), {}, "instances after DEL")


@check("sorted-sets")
def sorted_set_members_are_instances(harness):
    cluster = harness.healthy_cluster()
    for protocol, per_second in ((2, 1), (3, 1), (3, 1000)):
        client, service = connect(shared_agent(harness), protocol), f"set{protocol}-{per_second}"
        key, now = f"services:{service}", time.time() * per_second
        assert_equal(client.zadd(key, {A: now + 600 * per_second, B: now + 60 * per_second}), 2, "ZADD")
        assert_equal(client.zadd(key, {A: now + 600 * per_second, C: "+inf"}), 1, "ZADD of an old and a new member")
        listed = records(cluster, service)
        for id, ttl_s in ((A, 600), (B, 60)):
            require(ttl_s - 10 < float(listed[id]["ttl"][:-1]) <= ttl_s + 1, f"TTL {listed[id]['ttl']}, want {ttl_s} s")
        assert_equal(listed[C]["leaseId"], "0", "lease for the score +inf")

        assert_equal((client.zcard(key), client.type(key)), (3, "zset"), "ZCARD and TYPE")
        assert_equal(client.zrangebyscore(key, now, "+inf"), [B, A, C], "live members")
        assert_equal(client.zrangebyscore(key, f"({now}", "+inf", start=1, num=1), [A], "LIMIT")
        assert_equal(client.zrangebyscore(key, now + 300 * per_second, "+inf"), [A, C], "members that live longer")
        assert_equal(client.zrangebyscore(key, "-inf", now), [], "expired members")
        assert_equal((client.zrange(key, 0, -1), client.zrange(key, -1, -1)), ([B, A, C], [C]), "ZRANGE")
        scores = dict(client.zrangebyscore(key, now, "+inf", withscores=True))
        require(abs((scores[B] - now) / per_second - 60) < 10, f"scores at {now}: {scores}")
        assert_equal((client.zscore(key, C), client.zscore(key, "10.9.9.9:1")), (float("inf"), None), "ZSCORE")

        assert_equal(client.zremrangebyscore(key, 0, now), 0, "ZREMRANGEBYSCORE of expired members")
        assert_equal(client.zremrangebyscore(key, 0, now + 300 * per_second), 1, "ZREMRANGEBYSCORE of a live member")
        assert_equal([client.zrem(key, A), client.zrem(key, A)], [1, 0], "ZREM")
        assert_equal(list(records(cluster, service)), [C], "remaining instances")


@check("scripts")
def scripts_of_hertz_keep_weights_and_tags(harness):
    cluster = harness.healthy_cluster()
    for protocol in PROTOCOLS:
        client, service = connect(shared_agent(harness), protocol), f"hertz{protocol}"
        key = f"/hertz/{service}/server"
        tagged = {"service_name": service, "addr": A, "weight": 7, "tags": {"colour": "blue"}}
        # hertz sends this if the program sets neither a weight nor tags.
        plain = {"service_name": service, "addr": "[fd00::1]:80", "weight": 0, "tags": None}
        for value in (tagged, plain):
            assert_equal(client.evalsha(REGISTER_SCRIPT, 1, key, value["addr"], json.dumps(value), 60), None, "reply")
        actual = {r["address"]: (r["weight"], r["metadata"], r["ttl"]) for r in records(cluster, service).values()}
        assert_equal(actual, {"10.0.0.1": (70, {"colour": "blue"}, "60s"), "fd00::1": (100, {}, "60s")}, "instances")
        actual = {field: json.loads(value) for field, value in client.hgetall(key).items()}
        assert_equal(actual, {A: tagged, plain["addr"]: {**plain, "weight": 10, "tags": {}}}, "HGETALL")
        assert_equal(client.evalsha(DEREGISTER_SCRIPT, 1, key, plain["addr"]), None, "reply")
        assert_equal(list(records(cluster, service)), [A], "instances after deregistering")

        assert_equal(client.script_exists(REGISTER_SCRIPT, "0" * 40), [True, False], "SCRIPT EXISTS")
        with raises(NoScriptError, "EVALSHA of another script"):
            client.evalsha("0" * 40, 0)
        with raises(ResponseError, "EVAL of another script"):
            client.eval("return 1", 0)


@check("other-protocols")
def only_serving_instances_are_shown(harness):
    cluster, client = harness.healthy_cluster(), connect(shared_agent(harness))

    def wait_for_addresses(*addresses):
        wait_for("hash", lambda: sorted(client.hgetall("service:mixed")), list(addresses))
        assert_equal(sorted(client.zrangebyscore("services:mixed", time.time(), "+inf")), list(addresses), "sorted set")
        assert_equal((client.hlen("service:mixed"), client.zcard("services:mixed")), (len(addresses),) * 2, "sizes")

    call(cluster, "PUT", "/v1/services/mixed/no-port?permanent", {"address": "10.0.0.9"})
    add_instance(cluster, "mixed", "a", A)
    add_instance(cluster, "mixed", "a-again", A)
    add_instance(cluster, "mixed", B, B, "ttl=1h")
    for hidden in ({"weight": 0}, {"status": "DOWN"}, {"status": "DRAINING"}):
        call(cluster, "PATCH", f"/v1/services/mixed/{B}", {"status": "UP", "weight": 1})
        wait_for_addresses(A, B)
        call(cluster, "PATCH", f"/v1/services/mixed/{B}", hidden)
        wait_for_addresses(A)
    assert_equal(client.hget("service:mixed", B), None, "HGET of a hidden instance")
    assert_equal(client.hset("service:mixed", B, value_of(B)), 1, "HSET of a hidden instance")
    wait_for_addresses(A, B)

    # Roster's own clients register with an incarnation, which must not fence the adapter.
    add_instance(cluster, "mixed", C, C, incarnation=str(time.time_ns() + 10**12))
    client.zadd("services:mixed", {C: time.time() + 60})
    require(records(cluster, "mixed")[C]["leaseId"] != "0", "the last writer doesn't own the record")
    assert_equal(client.hdel("service:mixed", A), 1, "HDEL of a field with two records")
    assert_equal(sorted(client.hkeys("service:mixed")), [B, C], "fields after HDEL")


@check("own-writes")
def reads_show_earlier_writes(harness):
    pipeline = connect(shared_agent(harness)).pipeline(transaction=False)
    for _ in range(30):
        pipeline.hset("service:own", A, value_of(A)).hlen("service:own").hdel("service:own", A).hlen("service:own")
    assert_equal(pipeline.execute(), [1, 1, 1, 0] * 30, "replies")


@check("redis-cli")
def redis_cli_registers_and_lists(harness):
    def cli(*arguments, stdin=""):
        command = ["redis-cli", "-p", str(shared_agent(harness).ports["redis"]), *arguments]
        result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_S, check=True)
        assert_equal(result.stderr, "", f"errors of redis-cli {arguments}")
        return result.stdout.strip()

    assert_equal(cli("hset", "service:cli", A, value_of(A)), "1", "HSET")
    assert_equal(list(records(harness.healthy_cluster(), "cli")), [A], "instances")
    assert_equal(cli("hgetall", "service:cli").split()[0], A, "HGETALL")
    assert_equal(endpoint(json.loads(cli("-3", "--json", "hgetall", "service:cli"))[A]), A, "HGETALL in RESP3")
    # When it reads commands from its input, redis-cli begins with COMMAND DOCS.
    assert_equal(cli(stdin="ping\nzrange services:cli 0 -1\n").split(), ["PONG", A], "session")
