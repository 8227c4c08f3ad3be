"""A cluster of release 21ca797e uses nothing of log format 3 before that is active."""

import pytest

from access.token_support import refusal, token_names
from clients.mounted import OUTAGE_LOGS
from programs.consul_support import start_agent
from prove.checks import poll
from prove.stubs import pb
from stored_data import UPGRADE_LOGS
from write_data import release_binary

NEW_COMMANDS = [("create", "brief", "--admin", "--valid-for", "1d"), ("revoke", "team", "--deregister")]

pytestmark = [pytest.mark.expected_logs(UPGRADE_LOGS), pytest.mark.expected_logs(OUTAGE_LOGS)]


@pytest.mark.full
def test_lifetimes_and_cutoffs_wait_for_the_switch(harness):
    cluster = harness.new_cluster("upgraded", size=1)
    cluster.binary = release_binary("21ca797e")
    cluster.start().cli("cluster", "settings", "format-max=2")
    cluster.binary = harness.binary
    api = start_agent(harness, cluster)
    api.headers = {"X-Consul-Token": cluster.create_token("team", "--write", "web")}
    api.register("web")
    api.headers = None
    for command in NEW_COMMANDS:
        assert "upgrade all nodes" in refusal(cluster, *command)

    cluster["n1"].terminate()
    cluster.heal()
    for command in NEW_COMMANDS:
        assert "needs log format 3" in refusal(cluster, *command)
    assert token_names(cluster) == ["team"]
    assert list(api.get("agent/services")) == ["web"]

    cluster.cli("cluster", "settings", "format-max=3")
    poll("format 3", lambda: cluster["n1"].node.cluster.GetSettings(pb.GetSettingsRequest()).format == 3, 180, 1)
    for command in NEW_COMMANDS:
        cluster.cli("auth", "token", *command)
    assert token_names(cluster) == ["brief"]
    poll("the agent drops the service", lambda: not api.get("agent/services"), 60)
