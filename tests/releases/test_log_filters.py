"""Log filters name modules of `roster`, whichever crate holds the code."""

import json

import pytest

from prove.logs import NO_QUORUM_LOGS

pytestmark = pytest.mark.expected_logs(NO_QUORUM_LOGS)


def test_filter_selects_the_lines_of_raft(harness):
    cluster = harness.new_cluster("cluster", size=1, log_level="off,roster::raft=debug")
    cluster["n1"].env = {"ROSTER_LOG_JSON": "true"}
    cluster.start()
    cluster["n1"].terminate()
    targets = {json.loads(line)["target"] for line in cluster["n1"].output().splitlines()}
    assert "roster::raft::leadership" in targets
    assert all(target.startswith("roster::raft::") for target in targets)
