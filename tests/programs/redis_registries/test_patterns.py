import json
import time

import pytest
from redis.exceptions import ResponseError

from clients.mounted import A, B, C, add_instance, records, value_of, wait_for, wait_for_ids
from clients.redis.messages import receive
from clients.redis.support import connect


def test_default_pipeline_is_one_revision(cluster, client):
    value = value_of(A, load=[1, 2])
    pipeline = client.pipeline().hset("service:a", A, value).expire("service:a", 30)
    assert pipeline.hgetall("service:a").ttl("service:a").execute() == [1, True, {A: value}, 30]
    record = records(cluster, "a")[A]
    assert (record["ttl"], record["modRevision"]) == ("30s", record["createRevision"])
    assert client.pexpire("service:a", 20_500) and 0 < client.pttl("service:a") <= 20_500
    assert list(client.hscan_iter("service:a")) == [(A, value)]


@pytest.mark.parametrize(
    ("second", "reason"),
    [
        (("HSET", "service:b", B, value_of(B)), "one instance"),
        (("HSET", "service:b", B, "text"), "expects JSON"),
        (("INCR", "counter"), "unknown command"),
        (("ECHO", b"\xff"), "UTF-8"),
        (("SADD", "instances:b", "nobody"), "names no instance"),
        (("HSET", "instance:b:1", "port", 80), "address of the instance is missing"),
    ],
)
def test_rejected_transaction_changes_nothing(cluster, client, second, reason):
    with pytest.raises(ResponseError, match=reason):
        client.pipeline().hset("service:b", A, value_of(A)).execute_command(*second).execute()
    assert records(cluster, "b") == {} and client.ping()


def test_transaction_is_limited(client):
    pipeline = client.pipeline()
    for _ in range(1025):
        pipeline.exists("a")
    with pytest.raises(ResponseError, match="1024 commands"):
        pipeline.execute()


def test_string_per_instance(cluster, client):
    key = f"service:c:{A}"
    add_instance(cluster, "c", "native", B)
    assert [client.set(key, value_of(A), ex=30, nx=True) for _ in range(2)] == [True, None]
    assert client.mget([*client.scan_iter("service:c:*"), "other"]) == [value_of(A), None]
    assert (client.type(key), records(cluster, "c")[A]["ttl"]) == ("string", "30s")
    with pytest.raises(ResponseError, match="WRONGTYPE"):
        client.hgetall(key)
    assert client.expire(key, 1)
    wait_for_ids(cluster, "c", "native")


def test_hash_per_instance_with_an_index(cluster, client):
    key = "instance:d:one"
    pipeline = client.pipeline().sadd("instances:d", "one").hset(key, "host", "10.0.0.1").hset(key, "port", 80)
    assert pipeline.expire(key, 30).execute() == [1, 1, 1, True]
    assert client.hset(key, "seen", "1.50") == 1
    assert client.hgetall(key) == {"host": "10.0.0.1", "port": "80", "seen": "1.50"}
    assert records(cluster, "d")["one"]["ttl"] == "30s"
    add_instance(cluster, "d", "two", B, "ttl=1h")
    wait_for("the index", lambda: set(client.smembers("instances:d")), {"one", "two"})
    assert client.hgetall("instance:d:two") == {"host": "10.0.0.2", "port": "80"}
    with pytest.raises(ResponseError, match="another protocol"):
        client.expire("instance:d:two", 5)
    client.pipeline().delete(key).srem("instances:d", "one").execute()
    assert list(records(cluster, "d")) == ["two"]


def test_set_of_addresses(cluster, client):
    assert [client.sadd("members:e", A, B), client.sadd("members:e", A), client.srem("members:e", B, C)] == [2, 0, 1]
    assert (set(client.smembers("members:e")), client.sismember("members:e", B)) == ({A}, 0)
    assert client.expire("members:e", 40) and records(cluster, "e")[A]["ttl"] == "40s"


def test_all_services_in_one_sorted_set(cluster, client):
    members = [json.dumps({"name": name, "address": f"http://{A}"}) for name in ("orders", "users")]
    assert client.zadd("registry", dict.fromkeys(members, time.time() + 30)) == 2
    assert set(members) <= set(client.zrangebyscore("registry", time.time(), "+inf"))
    assert client.zrem("registry", members[0]) == 1
    assert [list(records(cluster, name)) for name in ("orders", "users")] == [[], [A]]


@pytest.mark.parametrize("scale", [1, 1000])
def test_score_is_the_last_heartbeat(cluster, client, scale):
    key, now = f"services:f{scale}", time.time() * scale
    add_instance(cluster, f"f{scale}", "native", C)
    client.zadd(key, {B: now - 40 * scale})
    assert client.pipeline().zadd(key, {A: now}).zremrangebyscore(key, 0, now - 30 * scale).execute() == [1, 1]
    assert (client.zadd(key, {A: now - scale}, nx=True), client.zscore(key, A)) == (0, now)
    assert set(client.zrangebyscore(key, now - 30 * scale, "+inf")) == {A, C}
    assert set(records(cluster, f"f{scale}")) == {A, "native"}


def test_score_keeps_its_unit(client):
    score = time.time() * 1000 + 600_000
    client.zadd("services:g", {A: score})
    assert client.zscore("services:g", A) == pytest.approx(score, abs=60_000)


def test_sorted_set_expires(cluster, client):
    client.zadd("services:h", {A: "+inf", B: time.time() + 600})
    assert client.expire("services:h", 1)
    wait_for_ids(cluster, "h")


def test_databases_are_separate(agents, client):
    client.hset("service:i", A, value_of(A))
    with connect(agents[1], db=1) as staging:
        assert (staging.delete("service:i"), staging.hgetall("service:i")) == (0, {})
        with pytest.raises(ResponseError, match="database 0"):
            staging.hset("service:i", A, value_of(A))
    assert client.hkeys("service:i") == [A]


def test_message_reaches_all_agents_after_the_write(agents, client):
    with connect(agents[1]) as other, client.pubsub() as near, other.pubsub() as far:
        near.subscribe("events")
        far.psubscribe("event*")
        assert [receive(it, "data") for it in (near, far)] == [(1,), (1,)]
        assert client.pipeline().sadd("members:j", A).publish("events", "joined").execute() == [1, 1]
        assert [receive(it, "channel", "data") for it in (far, near)] == [("events", "joined")] * 2
        assert other.scard("members:j") == 1


def test_member_does_not_change_the_scores_of_others(cluster, client):
    add_instance(cluster, "k", "native", A, "ttl=1h")
    now = time.time()
    client.zadd("services:k", {B: (now - 2) * 1000})
    scores = dict(client.zrangebyscore("services:k", now, "+inf", withscores=True))
    assert scores == {A: pytest.approx(now + 3600, abs=600)}


def test_instance_in_several_keys_keeps_its_ttl(cluster, client):
    client.set(f"service:l:{A}", value_of(A), ex=500)
    assert client.keys("service:l*") == [f"service:l:{A}"]
    client.hset("service:l", A, value_of(A))
    client.zadd("services:l", {A: time.time()})
    assert records(cluster, "l")[A]["ttl"] == "500s"
    assert client.expire("service:l", 40) and records(cluster, "l")[A]["ttl"] == "40s"


def test_ttl_of_an_incomplete_hash_is_rejected(client):
    key = "instance:m:1"
    with pytest.raises(ResponseError, match="before you set its TTL"):
        client.pipeline().hset(key, "host", "h").expire(key, 30).hset(key, "port", 80).execute()
