"""Checks how EXPIRE and scores map to leases."""

from __future__ import annotations

import time
from contextlib import closing

from prove.checks import assert_equal, check, poll, require

from ..agent import Agent, shared_agent
from ..mounted import TIMEOUT_S, A, B, C, add_instance, records, value_of, wait_for, wait_for_ids
from .support import connect

TTL_S = 2
FIELD_MOUNT = """
[[mounts]]
adapter = "redis-hash"
path = "workers:{service}/{id}"
value = "{host}:{port}"
expire = "field"
"""


@check("expiry-key")
def expire_covers_all_fields_of_the_hash(harness):
    cluster, client, key = harness.healthy_cluster(), connect(shared_agent(harness)), "service:expiring"
    client.hset(key, A, value_of(A))
    assert_equal(client.expire(key, 600), True, "EXPIRE")
    require(590 <= client.ttl(key) <= 600, f"TTL is {client.ttl(key)}, want 600")
    client.hset(key, B, value_of(B))
    leases = {int(record["leaseId"]) for record in records(cluster, "expiring").values()}
    require(len(leases) == 1 and min(leases) >= 2**62, f"leases are {leases}, want one with a chosen id")

    add_instance(cluster, "expiring", "permanent", "10.0.1.1:80")
    add_instance(cluster, "expiring", C, C, "ttl=1h")
    wait_for("number of fields", lambda: client.hlen(key), 4)
    client.expire(key, TTL_S)
    before = records(cluster, "expiring")
    add_instance(cluster, "expiring", "timer", "10.0.1.2:80", f"ttl={TTL_S + 1}s")
    poll("the timer expires", lambda: client.expire(key, TTL_S) and records(cluster, "expiring") == before, TIMEOUT_S)
    wait_for_ids(cluster, "expiring", "permanent", C)
    assert_equal(records(cluster, "expiring")[C]["ttl"], "3600s", "TTL of another protocol's instance")

    # The agent must not reuse the id of the expired lease, because another client could have taken that id.
    client.hset(key, A, value_of(A))
    client.expire(key, TTL_S)
    lease = records(cluster, "expiring")[A]["leaseId"]
    require(lease not in ("0", before[A]["leaseId"]), f"the lease is {lease} after registering again, want a new one")
    return "renewals change no record, and leave the instances of other protocols alone"


@check("expiry-score")
def members_expire_unless_they_are_added_again(harness):
    cluster, client, key = harness.healthy_cluster(), connect(shared_agent(harness)), "services:scored"
    client.zadd(key, {A: time.time() + TTL_S})
    before = records(cluster, "scored")
    started_at = time.monotonic()
    client.zadd(key, {B: time.time() + TTL_S + 1})

    def renew_and_list():
        assert_equal(client.zadd(key, {A: time.time() + TTL_S}), 0, "ZADD of an existing member")
        return client.zrangebyscore(key, time.time(), "+inf")

    wait_for("members", renew_and_list, [A])
    elapsed_s = time.monotonic() - started_at
    require(elapsed_s > TTL_S + 0.9, f"the member expired after only {elapsed_s:.1f} s")
    assert_equal(records(cluster, "scored"), before, "instances after renewals")
    return f"a member with {TTL_S + 1} s left disappeared after {elapsed_s:.1f} s"


@check("expiry-field")
def field_leases_drop_dead_siblings(harness):
    cluster, key = harness.healthy_cluster(), "workers:fields"
    with closing(Agent(harness, cluster.endpoints, config=FIELD_MOUNT).start()) as agent:
        live, dead = connect(agent), connect(agent)

        def register(client, id, address):
            client.hset(key, id, address)
            client.expire(key, TTL_S)
            return client.hgetall(key)

        register(live, "live", A)
        before = records(cluster, "fields")
        assert_equal(register(dead, "dead", B), {"live": A, "dead": B}, "fields")
        wait_for("fields", lambda: register(live, "live", A), {"live": A})
        assert_equal(records(cluster, "fields"), before, "instances after renewals")
        wait_for_ids(cluster, "fields")


@check("expiry-after-takeover")
def expire_covers_a_field_that_replaced_another_record(harness):
    cluster, client, key = harness.healthy_cluster(), connect(shared_agent(harness)), "service:taken"
    add_instance(cluster, "taken", A, A, "ttl=1h")
    client.hset(key, A, value_of(A))
    client.expire(key, 600)
    assert_equal(records(cluster, "taken")[A].get("ttl"), "600s", "TTL")
