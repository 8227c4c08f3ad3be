"""Short runs of scripts/black-box with plain processes."""

import os
import re
import shutil
import subprocess

import pytest

from prove.runner import REPO_ROOT, binary_under_test

pytestmark = pytest.mark.full


def run(*arguments):
    command = [REPO_ROOT / "scripts" / "black-box", "--seed", "1", *arguments]
    # With a binary of its own, the script builds none.
    env = {**os.environ, "ROSTER_BIN": binary_under_test()}
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            output = process.communicate()[0]
        finally:
            # Unlike SIGKILL, this lets the check stop its servers.
            process.terminate()
    print(output)
    return process.returncode, output


def test_roster_passes_under_faults():
    faults = ["kill-leader", "isolate-leader", "pause-agent", "wipe-node", "rotate-certificates", "rotate-tokens"]
    code, output = run("--only", *faults)
    assert code == 0
    assert re.search(r"^PASS: .* 6 faults, 0 violations; seed 1$", output, re.MULTILINE)


def test_stale_reads_during_a_partition_fail():
    code, output = run("--stale-reads")
    assert code == 1
    assert "no verdict" not in output
    assert re.search(r"^violation: the calls for \S+ aren't linearizable$", output, re.MULTILINE)
    assert re.search(r"^FAIL: .*; seed 1$", output, re.MULTILINE)
    shutil.rmtree(re.search(r"^The history and the logs are in (.*)$", output, re.MULTILINE)[1])
