"""A cluster of release 18740b0c uses nothing of log format 4 before that is active."""

import pytest

from access.token_support import refusal, token_names
from prove.checks import poll
from prove.stubs import pb
from stored_data import UPGRADE_LOGS
from write_data import release_binary

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(UPGRADE_LOGS)]

CREATE = ("create", "backup", "--backups")


def test_token_for_backups_waits_for_the_switch(harness, tmp_path):
    cluster = harness.new_cluster("upgraded", size=1)
    cluster.binary = release_binary("18740b0c")
    cluster.start().cli("cluster", "settings", "format-max=3")
    cluster.binary = harness.binary
    assert "upgrade all nodes" in refusal(cluster, *CREATE)
    cluster.cli("snapshot", "save", tmp_path / "backup")

    cluster["n1"].terminate()
    cluster.heal()
    assert "needs log format 4" in refusal(cluster, *CREATE)
    cluster.cli("cluster", "settings", "format-max=auto")
    poll("format 4", lambda: cluster["n1"].node.cluster.GetSettings(pb.GetSettingsRequest()).format == 4, 180, 1)
    cluster.cli("auth", "token", *CREATE)
    cluster["n1"].kill()
    cluster.heal()
    assert token_names(cluster) == ["backup"]
