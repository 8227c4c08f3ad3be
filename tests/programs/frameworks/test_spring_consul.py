"""Replays the requests of Spring Cloud Consul."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from clients.mounted import OUTAGE_LOGS

from ..consul_kv.client import start_agent
from ..consul_support import PASSING, Api, eventually

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("spring").start()


def test_default_caller_leaves_out_a_drained_instance(harness, cluster):
    api = Api.of(start_agent(harness, cluster)[0])
    for id in "ab":
        api.register("shop", ID=id, Port=ord(id), Check=PASSING)
    cluster.cli("drain", "shop/a:host1")
    eventually(lambda: api.ids("shop?passing=false"), ["b"])
    assert api.ids("shop") == ["a", "b"], "Prometheus sends no such parameter"


def test_query_of_an_empty_prefix_gives_way_to_its_siblings(harness, cluster):
    _, kv = start_agent(harness, cluster)
    kv.put("config/shop/color", "red")
    empty = "kv/config/shop,prod/?recurse"
    index = kv.call("GET", empty).index
    kv.put("elsewhere/color", "red")
    assert kv.call("GET", f"{empty}&index={index}&wait=200ms").index == index
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(kv.call, "GET", f"{empty}&index={index}&wait=10m")
        kv.put("config/shop/color", "blue")
        assert waiting.result().index > index
    # Spring keeps the old index.
    assert kv.call("GET", f"{empty}&index={index}&wait=10m").status == 404


def test_restart_of_a_node_refreshes_nothing(harness, cluster):
    _, kv = start_agent(harness, cluster)
    kv.put("config/shop/color", "red")
    index = kv.call("GET", "kv/config/shop/?recurse").index
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(kv.call, "GET", f"kv/config/shop/?recurse&index={index}&wait=10m")
        kv.put("elsewhere/color", "red")
        for server in cluster.others(cluster.leader().name):
            server.kill()
            cluster.heal()
        kv.put("config/shop/color", "blue")
        assert [entry["Value"] for entry in waiting.result().json()] == ["Ymx1ZQ=="]


def test_agent_names_no_leader_without_a_quorum(harness, cluster):
    _, kv = start_agent(harness, cluster)
    assert kv.call("GET", "status/leader").json()
    for server in cluster.others(cluster.leader().name):
        server.kill()
    eventually(lambda: kv.call("GET", "status/leader").body, b'""', 60)
