"""Checks the messages that subscribers get."""

from __future__ import annotations

from contextlib import closing

from prove.checks import assert_equal, check, poll, require

from ..agent import Agent, shared_agent
from ..mounted import TIMEOUT_S, A, B, C, add_instance, call, endpoint, value_of
from .support import PROTOCOLS, connect


def receive(subscription, *fields: str) -> tuple:
    """Returns some fields of the next message."""
    message = subscription.get_message(timeout=TIMEOUT_S)
    require(message, "no message arrived")
    return tuple(message[field] for field in fields)


@check("messages")
def subscribers_hear_of_all_protocols(harness):
    cluster = harness.healthy_cluster()
    for protocol in PROTOCOLS:
        client, service = connect(shared_agent(harness), protocol), f"news{protocol}"
        channels = {event: f"service:{event}:{service}" for event in ("register", "deregister")}
        by_name, by_pattern = client.pubsub(), client.pubsub()
        by_name.subscribe(*channels.values())
        by_pattern.psubscribe(f"service:*:{service}")
        actual = [receive(subscription, "type", "data") for subscription in (by_name, by_name, by_pattern)]
        assert_equal(actual, [("subscribe", 1), ("subscribe", 2), ("psubscribe", 1)], "confirmations")

        # Checks the very next message, so an unwanted message from an earlier step fails the next `expect`.
        def expect(event, address):
            for subscription, expected_type in ((by_name, "message"), (by_pattern, "pmessage")):
                type, channel, data = receive(subscription, "type", "channel", "data")
                assert_equal((type, channel, endpoint(data)), (expected_type, channels[event], address), "message")

        client.hset(f"service:{service}", A, value_of(A))
        expect("register", A)
        assert_equal(client.publish(channels["register"], value_of(C)), 0, "PUBLISH")
        client.expire(f"service:{service}", 600)
        add_instance(cluster, "other-news", "c", C)
        add_instance(cluster, service, "b", B)
        expect("register", B)
        for status, event in (("DOWN", "deregister"), ("UP", "register")):
            call(cluster, "PATCH", f"/v1/services/{service}/b", {"status": status})
            expect(event, B)
        add_instance(cluster, service, "b-again", B)
        call(cluster, "DELETE", f"/v1/services/{service}/b")
        client.hdel(f"service:{service}", A)
        expect("deregister", A)
        call(cluster, "DELETE", f"/v1/services/{service}/b-again")
        expect("deregister", B)
        add_instance(cluster, service, "c", C, "ttl=1s")
        expect("register", C)
        expect("deregister", C)

        by_pattern.punsubscribe()
        assert_equal(receive(by_pattern, "type", "data"), ("punsubscribe", 0), "confirmation")
        by_name.unsubscribe(channels["register"])
        assert_equal(receive(by_name, "type", "data"), ("unsubscribe", 1), "confirmation")
        client.hset(f"service:{service}", A, value_of(A))
        client.hdel(f"service:{service}", A)
        assert_equal(receive(by_name, "channel"), (channels["deregister"],), "channel after UNSUBSCRIBE")


@check("scan-and-now")
def scan_lists_keys_and_now_is_current(harness):
    mount = 'mounts = [{ adapter = "redis-hash", path = "beat:{service}/{host}", value = "{now}" }]'
    with closing(Agent(harness, harness.healthy_cluster().endpoints, name="host5", config=mount).start()) as agent:
        client = connect(agent)
        client.hset("beat:scanned", "10.0.0.1", 1)
        assert_equal(list(client.scan_iter("beat:scan*", count=1)), ["beat:scanned"], "keys")
        first = int(client.hget("beat:scanned", "10.0.0.1"))
        poll("the time advances", lambda: int(client.hget("beat:scanned", "10.0.0.1")) > first, TIMEOUT_S)
