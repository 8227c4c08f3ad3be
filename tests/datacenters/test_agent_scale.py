"""Agents that import some services, or stay on replicas."""

import json

import pytest
import redis
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError

from clients.support import request
from libraries.support import TIMEOUT_S, eventually
from programs.consul_support import Api
from programs.eureka.client import instance
from prove.cluster import run_cli

from .agents import RunningAgent
from .sites import Site

pytestmark = [
    pytest.mark.full,
    pytest.mark.expected_logs(
        {"not imported": "the test asks for such services"}
        | {"GetSettings": "an agent tries once whether its token may read the format"}
    ),
]

VALUE = json.dumps({"host": "127.0.0.1", "port": 81, "timestamp": 1})


@pytest.fixture(params=["*", "web*"])
def api(harness, request):
    """An agent that imports web*, with a token for either all services or only those. It must not change db."""
    site = Site(harness, "east", size=1, secure=True)
    site.start()
    site.add("web/a")
    site.add("db/a")
    token = site.cluster.root / "agent.token"
    token.write_text(site.cluster.create_token("agent", "--write", request.param))
    flags = ["--import", "web*", "--ca", site.cluster.client_ca, "--token-file", token, "--anonymous", "write"]
    yield RunningAgent(harness, site.cluster.endpoints, *flags, eureka=True)
    assert site.read("db", None)[1] == ["a"]


def test_consul_and_dns_only_serve_imported_services(api):
    api.register("web2")
    assert api.read("WEB?consistent") == ["east/a"]
    assert list(api.get("catalog/services")) == ["consul", "web", "web2"]
    for call in [
        ("GET", "health/service/db"),
        ("PUT", "agent/service/register", {"Name": "db"}),
        ("PUT", "catalog/deregister", {"Node": "127.0.0.1"}),
    ]:
        response = api.call(*call)
        assert response.status == 403 and b"--import" in response.body, call
    assert list(api.get("agent/services")) == ["web2"]
    assert api.dig("web.service.consul") == api.dig("consul.service.consul") == ["127.0.0.1"]
    assert api.dig("web.db.service.consul") == "SERVFAIL", "the tag looks like an imported service"
    assert api.dig("web3.service.consul") == "NXDOMAIN"
    assert api.dig("db.service.consul") == api.dig("web.prod.svc.roster") == "SERVFAIL"


def test_redis_only_serves_imported_services(api):
    with redis.Redis("127.0.0.1", api.agent.ports["redis"], decode_responses=True) as client:
        client.hset("service:web", "127.0.0.1:81", VALUE)
        assert client.hlen("service:web") == 2
        assert client.keys("service:*") == ["service:web"]
        for command in [
            ("HSET", "service:db", "127.0.0.1:81", VALUE),
            ("HGETALL", "service:db"),
            ("SMEMBERS", "members:db"),
            ("MGET", "service:web:h:1", "service:db:h:1"),
            ("DEL", "service:web", "service:db"),
            ("KEYS", "/hertz/db/*"),
            ("SUBSCRIBE", "service:register:db"),
        ]:
            with pytest.raises(redis.exceptions.NoPermissionError, match="--import"):
                client.execute_command(*command)
        with client.pubsub() as subscription:
            subscription.subscribe("service:register:web")
            assert subscription.get_message(timeout=TIMEOUT_S)["type"] == "subscribe"


def test_zookeeper_only_serves_imported_services(api):
    client = KazooClient(api.agent.address("zookeeper"))
    client.start()
    try:
        client.create("/services/web/127.0.0.1:81", VALUE.encode(), ephemeral=True)
        assert client.get_children("/services") == ["web"]
        assert len(client.get_children("/services/web")) == 2
        for call in (client.get_children, client.exists, client.delete, client.create):
            for path in ("/services/db", "/services/db/127.0.0.1:8080"):
                with pytest.raises(NoAuthError):
                    call(path)
    finally:
        client.stop()
        client.close()


def test_eureka_only_serves_imported_services(api):
    eureka = Api(api.agent.address("eureka"), "")
    for app, statuses in {"WEB": [204, 200, 200], "DB": [403] * 3}.items():
        path = f"/eureka/apps/{app}"
        calls = [("POST", path, {"instance": instance(app, "b")}), ("GET", path), ("DELETE", f"{path}/b")]
        assert [request(eureka, *call).status for call in calls] == statuses
    assert request(eureka, "GET", "/eureka/apps/delta").status == 200


def test_agent_refuses_to_abandon_a_saved_service(harness):
    cluster = harness.new_cluster("east", size=1).start()
    api = RunningAgent(harness, cluster.endpoints)
    api.register("db")
    api.agent.close()
    flags = ["--name", "host1", "--consul", "127.0.0.1:0", "--data-dir", api.agent.data_dir]
    for pattern, error in {"web": '"db" in --data-dir is not imported', "*b": "only at the end"}.items():
        result = run_cli(harness.binary, cluster.endpoints, "agent", *flags, "--import", pattern)
        assert result.returncode != 0 and error in result.stderr


def test_only_endpoints_keeps_an_agent_on_its_replica(harness):
    cluster = harness.new_cluster("east", size=1).start()
    replica = cluster.add("replica")
    replica.flags["role"] = "replica"
    cluster.join(replica)
    cluster.wait_for_addresses()
    pinned = RunningAgent(harness, replica.client_address, "--only-endpoints")
    free = RunningAgent(harness, replica.client_address, name="host2")
    pinned.register("web")
    # This blocks for longer than a client waits before it discovers the members.
    assert free.read(f"web?index={pinned.header('web', 'Index')}&wait=3s") == ["dc1/web"]
    replica.kill()
    eventually(lambda: free.read("web?consistent"), ["dc1/web"])
    assert pinned.read("web?consistent") == 500
    assert pinned.read("web") == ["dc1/web"]
    replica.start()
    eventually(lambda: pinned.read("web?consistent"), ["dc1/web"])
