"""Eureka on a cluster that can't store annotations yet."""

import pytest

from prove.client import new_instance, register
from releases.stored_data import UPGRADE_LOGS, released_cluster

from .client import instance, start_agent

pytestmark = pytest.mark.full


@pytest.mark.expected_logs(UPGRADE_LOGS)
def test_old_format_allows_only_reads(harness):
    with released_cluster(harness, "967fb615/three-nodes") as (cluster, _):
        cluster.start().cli("cluster", "settings", "format-max=1")
        cluster.cli("auth", "anonymous", "admin")
        cluster.assert_same_state()
        register(cluster["n1"].node, new_instance("web", "native"), permanent=True)
        _, client = start_agent(harness, cluster)
        status, reason = client.try_register(instance("new"))
        assert status == 503 and "log format 2" in reason
        assert client.status("apps/WEB/native") == "UP" and client.get("apps/NEW") is None
