"""All libraries follow a split, and Python follows the table of failures."""

import json
from collections import Counter
from pathlib import Path

import pytest

from roster._failures import Failures

from .support import eventually

CASES = json.loads(Path(__file__).with_name("failures.json").read_text())


@pytest.mark.parametrize("case", CASES, ids=[case["name"] for case in CASES])
def test_skips_follow_the_shared_cases(case):
    failures = Failures()
    for step in case["steps"]:
        skip_s = 0
        for outcome in step["outcomes"]:
            if outcome == "F":
                skip_s += failures.fail(step["instance"], case["instances"], step["at_s"])
            else:
                failures.succeed(step["instance"], step["at_s"])
        assert skip_s == step["skip_s"], step


def test_versions_get_their_shares_with_every_policy(driver, cluster, service):
    for port, version in enumerate(["v1", "v2", "v2", "v2", "v3"], start=1):
        service.add(str(port), port, version=version, zone="east" if port == 2 else "west")
    cluster.cli("split", service.name, "v1=80", "v2=20")
    for policy in ("weighted", "round_robin", "least_load"):
        driver.discover(policy, service=service.name, policy=policy, zone="east")
        eventually(lambda policy=policy: driver.ids(policy), ["1", "2", "3", "4"])
        counts = Counter(driver.ports(policy, 4000))
        # Eight standard deviations.
        assert set(counts) == {1, 2} and 600 < counts[2] < 1000, (policy, counts)
