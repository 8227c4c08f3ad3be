"""Replays Spring Cloud Zookeeper's ZookeeperServiceRegistry, ZookeeperDiscoveryClient and ZookeeperServiceWatch."""

import json
from contextlib import closing

import pytest
from kazoo.recipe.cache import TreeCache

from clients.mounted import OUTAGE_LOGS, A, B, add_instance, wait_for

from . import discovery
from .deployment import Deployment

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

ID = "5b1f0c3e-8a47-4d29-9c66-0e2d7f41ab90"
PAYLOAD_CLASS = "org.springframework.cloud.zookeeper.discovery.ZookeeperInstance"
URI_PARTS = [{"value": part, "variable": part.isalpha()} for part in ("scheme", "://", "address", ":", "port")]


@pytest.fixture
def deployment(harness):
    with Deployment(harness, "spring-cloud-zookeeper") as deployment:
        yield deployment


def instance(status):
    # The payload has the id of the application context, not that of the instance.
    metadata = {"site": "Zürich", "instance_status": status}
    payload = {"@class": PAYLOAD_CLASS, "id": "orders-1", "name": "orders", "metadata": metadata}
    return discovery.encode("orders", ID, A, payload, {"parts": URI_PARTS})


def test_instance_is_serving_only_while_up(deployment):
    provider, consumer = deployment.connect(0), deployment.connect(1)
    cache = deployment.enter_context(closing(TreeCache(consumer, "/services")))
    cache.start()
    path = discovery.register(provider, "orders", ID, instance("UP"))

    def expect(status, *serving):
        assert discovery.query(consumer, "orders") == {ID: instance(status)}
        assert consumer.get_children("/services") == ["orders"]
        assert consumer.exists(path).ephemeralOwner == provider.client_id[0]
        wait_for("the cache", lambda: getattr(cache.get_data(path), "data", None), instance(status))
        deployment.wait_for_instances("orders", *serving)
        deployment.wait_for_instances("orders", A, serving=False)

    expect("UP", A)
    provider.set(path, instance("OUT_OF_SERVICE"))
    expect("OUT_OF_SERVICE")

    deployment.kill_leader_and_first_agent()
    expect("OUT_OF_SERVICE")
    discovery.register(provider, "orders", ID, instance("OUT_OF_SERVICE"))
    expect("OUT_OF_SERVICE")
    provider.set(path, instance("UP"))
    expect("UP", A)
    provider.delete(path)
    wait_for("the cache", lambda: cache.get_data(path), None)
    deployment.wait_for_instances("orders", serving=False)


def test_native_instance_has_what_spring_reads(deployment):
    add_instance(deployment.cluster, "orders", "native", B, metadata={"site": "a"})
    fields = json.loads(discovery.query(deployment.connect(0), "orders")["native"])
    expected = {"name": "orders", "id": "native", "address": "10.0.0.2", "port": 80, "uriSpec": {"parts": URI_PARTS}}
    assert {name: fields.get(name) for name in expected} == expected
    # Spring uses HTTPS if this has any value, even 0.
    assert fields.get("sslPort") is None
    assert fields["serviceType"] in ("DYNAMIC", "STATIC", "PERMANENT")
    payload = fields["payload"]
    assert payload["@class"] == PAYLOAD_CLASS
    assert {"instance_status": "UP"} | payload["metadata"] == {"instance_status": "UP", "site": "a"}
