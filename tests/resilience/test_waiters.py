"""Each kind of waiter wakes when its cluster is restored from a backup, or replaced by one that started empty.

A waiter is a generator. Up to its `yield`, it reads from the old cluster and may start to wait. The rest runs after the
replacement, and returns once the waiter has the new state, or has been told to read again. A `late` one has no request
open during the replacement, and then continues from its old position. The libraries' own tests cover their waiters.
"""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest
import redis
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse

from clients.mounted import OUTAGE_LOGS
from clients.support import parse_events
from datacenters.readers import ADS, ENDPOINTS, collect, ports_after, ports_after_json, ports_by_priority
from datacenters.sites import select
from programs.etcd.client import b64, under
from programs.zookeeper.wire import PERSISTENT_WATCH, RECURSIVE_WATCH
from prove.checks import poll
from prove.logs import REPLACED_CLUSTER_LOGS
from prove.stubs import pb
from replaced_cluster import LOST, SAVED, TIMEOUT_S, Deployment

EXIT_LOCK_LOST = 6


def consul_query(path, agent_name, is_late, site):
    agent = getattr(site, agent_name)
    path = path.format(session=site.consul_session)
    old = site.consul(agent, "GET", path)
    index = old.headers["X-Consul-Index"]

    def wait():
        """As Consul's own clients do, keeps the index after an error, and ignores a response that repeats it."""

        def changed():
            response = site.consul(agent, "GET", f"{path}&index={index}&wait=5m")
            return response.status < 500 and response.headers["X-Consul-Index"] != index and response

        return poll("the query returns", changed, 3 * TIMEOUT_S, 0.5)

    pending = None if is_late else site.pool.submit(wait)
    yield
    new = (pending or site.pool.submit(wait)).result(TIMEOUT_S)
    assert new.text != old.text
    current = site.consul(agent, "GET", path)
    assert new.text == current.text

    assert_blocks(site, agent, f"{path}&index={current.headers['X-Consul-Index']}")


def consul_query_at_new_agent(path, site):
    """The agent has restarted too, and doesn't know that the cluster is another one."""
    old = site.consul(site.agent, "GET", path)
    yield
    query = f"{path}&index={old.headers['X-Consul-Index']}&wait=5m"
    new = site.pool.submit(site.consul, site.new_agent, "GET", query).result(TIMEOUT_S)
    assert new.text == site.consul(site.new_agent, "GET", path).text != old.text


def assert_blocks(site, agent, query):
    started_at = time.monotonic()
    site.consul(agent, "GET", f"{query}&wait=300ms")
    assert time.monotonic() - started_at >= 0.3, "the client would spin"


def consul_query_with_borrowed_index(site):
    """Like Patroni, takes the index for a key from a list."""
    yield
    (listed,) = site.consul(site.agent, "GET", "kv/app/?recurse").json()
    query = f"kv/app/db?borrowed&index={listed['ModifyIndex']}"
    site.consul(site.agent, "GET", f"{query}&wait=300ms")
    assert_blocks(site, site.agent, query)


def consul_query_that_keeps_its_highest_index(site):
    index = site.consul(site.agent, "GET", "kv/app/db").headers["X-Consul-Index"]
    yield
    assert_blocks(site, site.new_agent, f"kv/app/db?highest&index={index}")


def zookeeper_watch(request, agent_name, is_late, site):
    agent = getattr(site, agent_name)
    session = site.sessions[agent].pop()
    operation, path, _ = request
    # Without `--keys`, the node of every service exists.
    assert session.call(*request).error == ("NoNode" if operation == "exists" and agent is site.agent else "OK")
    if is_late:
        session.close()
    yield
    # Only a restored cluster knows the session. With `--keys`, the agent ends it even then.
    if site.kind != "restored" or agent is site.agent:

        def has_expired():
            try:
                session.close()
                session.connect(agent.address("zookeeper"))
            except AssertionError as error:
                return "expired" in str(error)

        if not is_late:
            # An event or the end of the connection wakes the client.
            with suppress(AssertionError, ConnectionError):
                session.read_frame()
        poll("the session expires", has_expired, TIMEOUT_S)
        return
    if is_late:
        zxid = session.zxid
        session.connect(agent.address("zookeeper"))
        site.log_in(session)
        paths = [[path] if operation == kind else [] for kind in ("getData", "exists", "getChildren")]
        session.ok("setWatches", zxid, *paths)
    session.ok("ping")
    assert any(fired.startswith(path) for _, fired in session.events), session.events


def redis_subscription(command, channel, site):
    subscriber = site.agent_without_keys.redis(site.secret).pubsub()
    getattr(subscriber, command)(channel)
    assert subscriber.get_message(timeout=TIMEOUT_S)["type"] == command
    yield
    # The agent disconnects all subscribers if any may have missed a message.
    with suppress(redis.ConnectionError):
        assert json.loads(subscriber.get_message(timeout=TIMEOUT_S)["data"])["port"] == SAVED


def eureka_delta(site):
    def read():
        return site.agent.eureka(site.secret, "GET", "apps/delta").json()["applications"]

    old = read()
    yield
    new = read()
    assert new["versions__delta"] != old["versions__delta"]
    changes = {app["name"]: app["instance"] for app in new["application"]}
    assert [it["port"]["$"] for it in changes["WEB"] if it["actionType"] != "DELETED"] == [SAVED]
    assert [it["actionType"] for it in changes[f"ONLY-{LOST}"]] == ["DELETED"]


def etcd_watch(keys, site):
    with site.etcd() as etcd:
        old = etcd.call("Range", site.metadata, **keys).header
    yield
    with site.etcd() as etcd:
        create = {"create_request": {**keys, "start_revision": old.revision + 1}}
        responses = collect(etcd.stream("Watch", [create], site.metadata))
        poll("the watch is created", lambda: responses, TIMEOUT_S)
        assert responses[0].header.cluster_id != old.cluster_id
        # The request doesn't name its cluster, so only the client can tell a revision that both clusters have.
        if not site.has_old_revisions:
            poll("the watch fails as compacted", lambda: responses[-1].compact_revision, TIMEOUT_S)


def etcd_gateway_watch(site):
    revision = site.west.position().revision
    yield
    create = {"create_request": {"key": b64(b"app/db"), "start_revision": revision + 1}}
    with site.http("POST", "/v3/watch", create) as lines:
        assert json.loads(next(lines))["result"]["created"]
        assert site.has_old_revisions or json.loads(next(lines))["result"]["compact_revision"]


def native_watch(site):
    request = pb.WatchRequest(selector=select("web", None), after=site.west.position())
    yield
    create = pb.WatchManyRequest(create=pb.CreateWatch(watch_id=1, watch=request))
    for stream in (site.west.node.registry.Watch(request), site.west.node.registry.WatchMany(iter([create]))):
        message = next(stream)
        stream.cancel()
        assert (message.reset.reason, ports_after([message])) == (pb.Reset.OTHER_CLUSTER, [SAVED])


def mirror_watch(site):
    messages = collect(site.east.node.registry.Watch(pb.WatchRequest(selector=select("web", "west"))))
    poll("the watch has a snapshot", lambda: ports_after(messages) == [LOST], TIMEOUT_S)
    yield
    poll("the watch has the new state", lambda: ports_after(messages) == [SAVED], TIMEOUT_S)


def http_events(site):
    def first_event(**headers):
        with site.http("GET", "/v1/services/web", accept="text/event-stream", **headers) as lines:
            return next(parse_events(lines))

    old = first_event()
    yield
    assert ports_after_json([first_event(**{"last-event-id": old.id}).data]) == [SAVED]


def xds_stream(site):
    def first_response(**fields):
        channel = site.west.node.channel
        start = channel.stream_stream(ADS, DiscoveryRequest.SerializeToString, DiscoveryResponse.FromString)
        request = DiscoveryRequest(type_url=ENDPOINTS, resource_names=["web:http"], **fields)
        return next(start(iter([request]), metadata=site.metadata, timeout=TIMEOUT_S))

    old = first_response()
    yield
    assert ports_by_priority(first_response(version_info=old.version_info).resources[0].value) == {0: [SAVED]}


def watch_command(site):
    process = site.run("watch", "web", "-o", "json")

    def ports():
        lines = [json.loads(line) for line in re.findall(r"{.*\n", process.output())]
        return ports_after_json([line for line in lines if "kind" in line])

    poll("the watch has a snapshot", lambda: ports() == [LOST], TIMEOUT_S)
    yield
    poll("the watch has the new state", lambda: ports() == [SAVED], TIMEOUT_S)


def wait_command(site):
    process = site.run("wait", f"only-{SAVED}", "--count", "1", "--timeout", "5m")
    yield
    assert process.wait(TIMEOUT_S) == 0


def key_watch_command(site):
    process = site.run("kv", "watch", "app/db")
    poll("the watch starts", lambda: "watching from" in process.output(), TIMEOUT_S)
    yield
    assert process.wait(TIMEOUT_S) == 1
    assert "another cluster" in process.output()


def lock_command(site):
    """The lock's holder is a key without a lease."""
    site.west.cluster.cli("kv", "put", "lock/holder", "")
    process = site.run("lock", "lock", "--ttl", "1h", "--", "true")
    with site.etcd() as etcd:
        poll("it is queued", lambda: etcd.call("Range", site.metadata, **under(b"lock")).count == 2, TIMEOUT_S)
    yield
    assert process.wait(TIMEOUT_S) == EXIT_LOCK_LOST


CONSUL_KEY_QUERIES = {
    "key": "kv/app/db?raw",
    "lost key": f"kv/only/{LOST}?raw",
    "missing key": f"kv/only/{SAVED}?raw",
    "prefix": "kv/app/?recurse",
    "keys": "kv/only/?keys",
    "session": "session/info/{session}?",
    "sessions": "session/list?",
}
CONSUL_CATALOG_QUERIES = {
    "health": "health/service/web?passing",
    "lost service": f"health/service/only-{LOST}?",
    "catalog": "catalog/service/web?",
    "services": "catalog/services?",
    "node": "catalog/node/127.0.0.1?",
}
ZOOKEEPER_WATCHES = {
    "data": ("getData", "/services/fixed/127.0.0.1:8080", True),
    "exists": ("exists", f"/services/only-{SAVED}", True),
    "children": ("getChildren", "/services/web", True),
}
# ZooKeeper doesn't report what these have missed between two connections.
ZOOKEEPER_LASTING_WATCHES = {
    "persistent": ("addWatch", "/services/web", PERSISTENT_WATCH),
    "recursive": ("addWatch", "/services", RECURSIVE_WATCH),
}


def all_waiters(site):
    for is_late, when in ((False, "waiting"), (True, "late")):
        for name, path in (CONSUL_KEY_QUERIES | CONSUL_CATALOG_QUERIES).items():
            # The parameter makes it a different query.
            yield f"Consul {name}, {when}", partial(consul_query, f"{path}&{when}", "agent", is_late)
        for datacenter in ("west", "any"):
            path = f"health/service/web?dc={datacenter}&{when}"
            yield f"Consul dc={datacenter}, {when}", partial(consul_query, path, "remote_agent", is_late)
        for name, request in (ZOOKEEPER_WATCHES | ({} if is_late else ZOOKEEPER_LASTING_WATCHES)).items():
            for agent in ("agent", "agent_without_keys"):
                yield f"ZooKeeper {name}, {agent}, {when}", partial(zookeeper_watch, request, agent, is_late)
    if not site.has_old_revisions:
        for name, path in (CONSUL_KEY_QUERIES | CONSUL_CATALOG_QUERIES).items():
            if name != "session":
                yield f"Consul {name}, new agent", partial(consul_query_at_new_agent, path)
    yield "Redis channel", partial(redis_subscription, "subscribe", "service:register:web")
    yield "Redis pattern", partial(redis_subscription, "psubscribe", "service:register:w*")
    yield "Redis relay", partial(redis_subscription, "subscribe", "news")
    yield "etcd key", partial(etcd_watch, {"key": b"app/db"})
    yield "etcd missing key", partial(etcd_watch, {"key": f"only/{SAVED}".encode()})
    yield "etcd prefix", partial(etcd_watch, under(b"app"))
    yield "etcd mount", partial(etcd_watch, under(b"/roster/default/web"))
    others = [etcd_gateway_watch, eureka_delta, native_watch, mirror_watch, http_events, xds_stream]
    others += [consul_query_with_borrowed_index, consul_query_that_keeps_its_highest_index]
    for waiter in [*others, watch_command, wait_command, key_watch_command, lock_command]:
        yield waiter.__name__, waiter


@pytest.mark.full
@pytest.mark.expected_logs(OUTAGE_LOGS | REPLACED_CLUSTER_LOGS)
@pytest.mark.parametrize("case", ["restored-open", "lower-open", "equal-open", "restored-closed", "higher-closed"])
def test_every_waiter_wakes_in_a_new_cluster(harness, case):
    kind, access = case.split("-")
    # The end of the agents also ends the queries in the pool.
    with ThreadPoolExecutor(200) as pool, Deployment(harness, kind, access == "closed") as site:
        site.pool = pool
        site.start()
        waiters = {name: waiter(site) for name, waiter in all_waiters(site)}
        for waiter in waiters.values():
            next(waiter)
        site.replace()
        results = {name: pool.submit(next, waiter, None) for name, waiter in waiters.items()}
        errors = [f"{name}: {result.exception()!r}"[:300] for name, result in results.items() if result.exception()]
        assert not errors, "\n".join(errors)
