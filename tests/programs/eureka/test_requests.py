"""Eureka's requests, through two agents."""

import json
import random
import re
from contextlib import suppress
from xml.etree import ElementTree

import pytest
import redis
from kazoo.client import KazooClient

from clients.agent import Agent, start_cluster
from clients.dns import query
from programs.importing import EtcdClient, until
from programs.outside import try_get
from prove.client import list_all
from prove.cluster import free_port
from prove.logs import AGENT_OUTAGE_LOGS
from prove.stubs import pb

from .client import DIRTY_MS, Client, instance, registered_fields, start_agent

pytestmark = pytest.mark.full

XML = {"Content-Type": "application/xml; charset=UTF-8"}


@pytest.fixture(scope="module")
def cluster(module_harness):
    return start_cluster(module_harness, "eureka")


@pytest.fixture(scope="module")
def agents(module_harness, cluster):
    return [start_agent(module_harness, cluster, name=name) for name in ("host1", "host2")]


@pytest.fixture
def client(agents):
    return agents[0][1]


@pytest.fixture
def other(agents):
    return agents[1][1]


def record(cluster, service):
    return list_all(cluster.leader().node)[1]["default", service, "a"]


@pytest.mark.parametrize(
    "info",
    [
        instance("plain", "localhost:plain:8080"),
        instance("my äpp", "_${a}/b +%", ipAddr="[::1]", status="UNKNOWN", port={"$": 0, "@enabled": "true"}),
        instance("odd", metadata={"a_b": "<&\r\n", "1 a:😀": "", "$": "$", "@a": " ", "k" * 99: "v" * 5000}),
        instance("many", metadata={f"k{number}": "v" for number in range(200)}),
        instance(
            "cloud",
            dataCenterInfo={"@class": "com.netflix.appinfo.AmazonInfo", "name": "Amazon", "metadata": {"ami-id": "1"}},
            metadata={"@class": "java.util.Collections$EmptyMap"},
            asgName="group",
        ),
    ],
)
def test_registration_reads_back_in_both_formats(client, info):
    path = client.register(info)
    assert registered_fields(client.get(path)) == registered_fields(info)
    listed = ElementTree.fromstring(client.call("GET", "v2/apps", headers={})[1])
    assert info["app"] in [name.text for name in listed.findall("application/name")]
    _, document = client.call("GET", path, headers={})
    client.write("DELETE", path)
    assert client.call("DELETE", path) == (404, "")
    assert client.call("POST", path.rpartition("/")[0], document, XML) == (204, "")
    assert registered_fields(client.get(path)) == registered_fields(info)


def test_lookups_find_only_their_instances(client):
    client.register(instance("find", "", vipAddress="x,y", secureVipAddress="z"))
    found = client.get("apps/Find/localhost")
    assert client.get("instances/localhost") == found
    assert client.get("apps/find") == {"name": "FIND", "instance": [found]}
    assert client.instances("vips/y") == client.instances("svips/z") == {("FIND", "localhost"): found}
    assert [client.get(path)["apps__hashcode"] for path in ("vips/x", "vips/z", "svips/x")] == ["UP_1_", "", ""]
    assert [client.get(path) for path in ("apps/FIN", "apps/FIND/b", "instances/none")] == [None] * 3


def test_dirty_timestamp_orders_registrations(client, other):
    path = client.register(instance("dirty"))
    assert [other.heartbeat(path, DIRTY_MS + offset) for offset in (-1, 0, 1)] == [200, 200, 404]
    for offset, expected in [(-1, "UP"), (1, "DOWN")]:
        other.register(instance("dirty", status="DOWN", lastDirtyTimestamp=DIRTY_MS + offset))
        assert other.status(path) == expected
    other.write("DELETE", path)
    assert client.heartbeat(path) == 404


def test_override_survives_registrations_until_removed(cluster, client, other):
    path = client.register(instance("override"))
    other.write("PUT", f"{path}/status?value=OUT_OF_SERVICE&lastDirtyTimestamp={DIRTY_MS}")
    for status, expected in [("DOWN", "DOWN"), ("UP", "OUT_OF_SERVICE")]:
        client.register(instance("override", status=status))
        assert (client.status(path), client.get(path)["overriddenStatus"]) == (expected, "OUT_OF_SERVICE")
    assert record(cluster, "override").status == pb.Instance.DRAINING
    client.write("DELETE", f"{path}/status?lastDirtyTimestamp={DIRTY_MS}")
    assert (client.status(path), client.heartbeat(path)) == ("UNKNOWN", 404)
    client.register(instance("override"))
    assert (client.status(path), other.heartbeat(path)) == ("UP", 200)


def test_drain_and_weight_survive_registrations(cluster, client):
    path = client.register(instance("drained"))
    cluster.cli("drain", "drained/a")
    cluster.cli("update", "drained/a", "--weight", "7")
    client.register(instance("drained"))
    client.write("PUT", f"{path}/metadata?zone=a+b%26")
    assert client.get(path)["metadata"] == {"management.port": "8080", "zone": "a b&"}
    assert (client.status(path), client.heartbeat(path)) == ("OUT_OF_SERVICE", 200)
    assert client.call("PUT", f"{path}/status?value=UP")[0] == 403
    assert (record(cluster, "drained").weight, record(cluster, "drained").zone) == (7, "a b&")
    cluster.cli("undrain", "drained/a")
    until("the instance is up", lambda: client.status(path) == "UP")


def test_protocols_see_each_others_instances(cluster, agents, client):
    agent = agents[0][0]
    client.register(instance("shared"))
    assert try_get(f"http://{agent.address('consul')}/v1/health/service/shared?passing")[0]["Service"]["Port"] == 8080
    assert query(agent, "shared.service.consul", "SRV").answer[0][0].port == 8080
    assert EtcdClient(cluster.leader().client_address).get("/services/shared/127.0.0.1:8080")
    with redis.Redis("127.0.0.1", agent.ports["redis"]) as connection:
        assert connection.hkeys("service:shared") == [b"127.0.0.1:8080"]
    zookeeper = KazooClient(agent.address("zookeeper"))
    zookeeper.start()
    try:
        assert zookeeper.get_children("/services/shared") == ["127.0.0.1:8080"]
        for service in ("shared", "Shared"):
            zookeeper.create(f"/services/{service}/localhost:81", b'{"host":"localhost","port":81}', makepath=True)
    finally:
        zookeeper.stop()
    assert len(client.get("apps/SHARED")["instance"]) == 2
    foreign = client.instances("vips/shared")["SHARED", "localhost:81"]
    assert (foreign["hostName"], foreign["port"]) == ("localhost", {"$": 81, "@enabled": "true"})
    assert foreign["homePageUrl"] == "http://localhost:81/"
    assert foreign["securePort"]["@enabled"] == "false"
    assert client.heartbeat("apps/SHARED/localhost:81") == 404
    assert client.call("DELETE", "apps/SHARED/localhost:81")[0] == 403


def test_only_port_counts_even_if_it_is_not_enabled(cluster, client):
    info = instance("hertz", port={"$": 8888, "@enabled": "false"})
    assert registered_fields(client.get(client.register(info))) == registered_fields(info)
    assert [port.number for port in record(cluster, "hertz").ports] == [8888]
    client.register(info | {"securePort": {"$": 443, "@enabled": "true"}})
    assert [port.number for port in record(cluster, "hertz").ports] == [443]


@pytest.mark.parametrize("path", ["apps", "apps/delta"])
def test_lists_are_compressed_on_request(client, path):
    client.register(instance("compressed"))
    for accepted, expected in [("gzip", "gzip"), ("identity", None), ("br, GZIP;q=0.5", "gzip"), ("gzip; q=0", None)]:
        assert "COMPRESSED" in client.call("GET", path, headers={"Accept-Encoding": accepted})[1]
        assert client.last_encoding == expected


def test_removal_precedes_a_successor_at_the_same_address(client):
    def delta():
        return [(name[1], it["actionType"]) for name, it in client.instances("apps/delta").items() if name[0] == "CART"]

    paths = [client.register(instance("cart", "old")), client.register(instance("cart", "far", ipAddr="127.0.0.9"))]
    assert len(delta()) == 2
    client.register(instance("cart", "new"))
    for path in paths:
        client.write("DELETE", path)
    assert delta() == [("old", "DELETED"), ("new", "ADDED"), ("far", "DELETED")]


@pytest.mark.expected_logs(AGENT_OUTAGE_LOGS)
def test_health_endpoint_of_spring_follows_readiness(harness, client):
    assert client.call("GET", "/actuator/health") == (200, '{"status":"UP"}')
    agent = Agent(harness, f"127.0.0.1:{free_port()}", eureka=True).start(wait=False)

    def health():
        with suppress(ConnectionRefusedError):
            return Client(agent.address("eureka")).call("GET", "/actuator/health")

    assert until("the agent listens", health) == (503, '{"status":"DOWN"}')


def test_rejections_are_logged_with_their_cause(harness, cluster):
    agent, client = start_agent(harness, cluster, name="host3")
    assert client.heartbeat("apps/NONE/a") == 404
    client.call("GET", "apps", headers={"Host": "discovery:8761"})
    client.try_register(instance("odd", ipAddr="10.0.0.1:80"))
    client.call("POST", "apps/BAD", "{}", {"Content-Type": "text/plain"})
    client.call("POST", "peerreplication/batch/", "{}")
    causes = ["--allowed-host discovery", "10.0.0.1:80", "invalid Content-Type", "peerreplication"]
    until("the log has each cause", lambda: all(cause in agent.process.output() for cause in causes))
    assert "NONE" not in agent.process.output()


def test_deltas_of_either_agent_keep_copies_equal(client, other):
    rng, copy = random.Random(1), client.instances()
    for step in range(150):
        agent, status = rng.choice([client, other]), rng.choice(["UP", "DOWN", "STARTING", "OUT_OF_SERVICE"])
        info = instance(f"random{rng.randrange(3)}", rng.choice("abc"), status=status, metadata={"step": str(step)})
        path = agent.register(info)
        # An agent may not have noticed an instance that was removed at once.
        if not agent.apply_delta(copy):
            copy = agent.instances()
        agent.write(*rng.choice([("DELETE", path), ("PUT", f"{path}/status?value=DOWN"), ("DELETE", f"{path}/status")]))
        assert agent.apply_delta(copy)
        assert copy == agent.instances()


@pytest.mark.parametrize(
    ("fields", "status", "text"),
    [
        ({"hostName": None}, 400, "hostName"),
        ({"app": "ANOTHER"}, 400, "the URL has"),
        ({"ipAddr": "a b"}, 400, "address"),
        ({"status": "FINE"}, 400, "invalid status"),
        ({"port": {"$": 65536}}, 400, "invalid port"),
        ({"dataCenterInfo": {"name": "Mine"}}, 400, "dataCenterInfo"),
        ({"leaseInfo": {"durationInSecs": 86401}}, 400, "24 h"),
        ({"metadata": {"a": "\0"}}, 400, "XML cannot represent"),
        ({"metadata": {"a": {}}}, 400, "expected text"),
        ({"metadata": {"a": "x" * 70_000}}, 400, "at most 65536"),
        ({"metadata": {"a": "x" * 300_000}}, 413, "too large"),
    ],
)
def test_invalid_registration_gets_a_clear_error(client, fields, status, text):
    response = client.call("POST", "apps/BAD", json.dumps({"instance": instance("bad") | fields}))
    assert response[0] == status and text in response[1]
    assert client.get("apps/BAD") is None


def test_invalid_requests_are_rejected(client):
    for document, text in [
        ('<!DOCTYPE a [<!ENTITY e "x">]><instance>&e;</instance>', "DOCTYPE"),
        ("<instance>&e;</instance>", "entity"),
        ("<a>" * 50_000, "nested"),
        ("<a " + " ".join(f'a{number}=""' for number in range(20_000)) + "/>", "attributes"),
        ("<instance>", "not closed"),
    ]:
        status, reason = client.call("POST", "apps/BAD", document, XML)
        assert status == 400 and text in reason
    assert client.call("POST", "apps/BAD", "{}", {"Content-Type": "text/plain; a=application/json"})[0] == 415
    assert client.call("PUT", "asg/a/status?value=DISABLED")[0] == 400
    assert [client.call("GET", "apps", headers={"Host": host})[0] for host in ("eureka:8761", "a.test")] == [200, 403]
    assert re.search(r'roster_agent_eureka_responses_total{status="4xx"} [1-9]', client.call("GET", "/metrics")[1])


def test_development_cluster_serves_eureka(harness):
    dev = harness.new_process("dev")
    flags = ["--agent", "--eureka", "--port", "0", "--data-dir", harness.new_dir("dev"), "-o", "json"]
    dev.spawn([harness.binary, "dev", *flags])
    addresses = json.loads(until("the addresses", lambda: re.search(r"^{.*}\n", dev.output(), re.MULTILINE))[0])
    client = Client(addresses["eureka"])
    assert client.status(client.register(instance("web"))) == "UP"
