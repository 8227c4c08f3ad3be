"""Log filters name modules of `roster`, whichever crate holds the code."""

import json
import os
from contextlib import closing

from prove.runner import REPO_ROOT, Harness
from prove.stubs import generate_stubs, pb


def test_filter_selects_the_lines_of_raft(tmp_path):
    if not pb.files:
        generate_stubs(REPO_ROOT / "proto", tmp_path / "stubs")
    with closing(Harness(os.environ["ROSTER_BIN"], tmp_path, seed=1)) as harness:
        cluster = harness.new_cluster("cluster", size=1, log_level="off,roster::raft=debug")
        cluster["n1"].env = {"ROSTER_LOG_JSON": "true"}
        cluster.start()
        cluster["n1"].terminate()
        targets = {json.loads(line)["target"] for line in cluster["n1"].output().splitlines()}
    assert "roster::raft::leadership" in targets
    assert all(target.startswith("roster::raft::") for target in targets)
