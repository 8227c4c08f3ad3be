"""A new agent keeps its Consul services while their cluster moves from release 967fb615 to log format 2."""

import pytest

from clients.consul.support import instances
from clients.mounted import OUTAGE_LOGS
from programs.consul_support import PASSING, eventually, start_agent
from stored_data import UPGRADE_LOGS
from write_data import release_binary

FORMAT_SWITCH_TIMEOUT_S = 180

pytestmark = [pytest.mark.expected_logs(UPGRADE_LOGS), pytest.mark.expected_logs(OUTAGE_LOGS)]


def assert_only_plain_services_work(api, name):
    api.register(
        name,
        Tags=["z", "a"],
        Weights={"Passing": 2, "Warning": 2},
        Checks=[PASSING, PASSING],
    )
    assert api.ids(f"{name}?passing") == [name]
    api.put(f"agent/check/fail/service:{name}:2")
    assert api.statuses(f"checks/{name}") == {
        f"service:{name}:1": "passing",
        f"service:{name}:2": "critical",
    }
    for path, body in {
        "agent/service/register": {"Name": "odd", "ID": "a/b"},
        "catalog/register": {"Node": "outside", "Address": "10.0.0.1"},
    }.items():
        assert b"log format 2" in api.call("PUT", path, body).body
    assert {"odd", "consul.nodes"}.isdisjoint(api.get("catalog/services?consistent"))


@pytest.mark.full
def test_services_gain_their_details_with_format_2(harness):
    cluster = harness.new_cluster("upgraded", size=1)
    cluster.binary = release_binary("967fb615")
    api = start_agent(harness, cluster.start())
    assert_only_plain_services_work(api, "old")
    cluster.cli("update", "old/old:host1", "--weight", "700")

    cluster["n1"].terminate()
    cluster.binary = harness.binary
    cluster.heal()
    assert_only_plain_services_work(api, "new")
    eventually(
        lambda: api.get("catalog/service/old")[0]["ServiceTags"],
        ["z", "a"],
        FORMAT_SWITCH_TIMEOUT_S,
    )
    assert instances(cluster, "old")["old:host1"]["weight"] == 700
    api.register("odd", ID="a/b")
