"""A cluster in which one node runs release 18740b0c."""

import re

import pytest

from prove.checks import poll
from write_data import release_binary

pytestmark = pytest.mark.full


# This test declares no expected logs, so it also checks that the harness allows the alarm.
def test_leader_names_the_node_that_runs_an_earlier_release(harness):
    cluster = harness.new_cluster("mixed")
    cluster.binary = release_binary("18740b0c")
    cluster.start()
    cluster.binary = harness.binary
    for name in ("n1", "n2"):
        cluster[name].terminate()
        cluster.heal()

    def has_named_it(server):
        return re.search(r"raised kind=UPGRADE_INCOMPLETE .* 0\.3\.0 on n3;", server.log.read_text())

    poll("the alarm", lambda: any(map(has_named_it, cluster)), 60, 0.2)
