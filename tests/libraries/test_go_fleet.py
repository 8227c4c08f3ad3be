"""A fleet of Go clients works on one node with its default limits. GO_FLEET_CLIENTS changes the size."""

import json
import os
import resource

import pytest

from prove.cluster import child_env

from .go_tools import go
from .support import Service, eventually

pytestmark = [pytest.mark.full, pytest.mark.alone]

# The fleet and the development build share the cores. 3,000 clients can saturate two slow ones.
CLIENTS = int(os.environ.get("GO_FLEET_CLIENTS", "1500"))
DISCOVERIES = 5
START_TIMEOUT_S = 180
AGE_MAX_MS = 3000
# They span a whole TTL.
RENEWALS = 4


def reports(fleet) -> list:
    output = fleet.output()
    assert fleet.alive, output[-2000:]
    return [json.loads(line) for line in output.split("\n")[:-1] if line.startswith("{")]


def test_fleet_sees_a_change_and_keeps_its_leases(harness, tmp_path):
    # Both processes raise their soft limit. A starting client has more than two connections, and the node allows event
    # streams on half of its connections. Loopback addresses have no limit of their own.
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[1] >= 4 * CLIENTS, "raise the hard limit on open files"
    # The race detector would take most of the CPU time.
    go("build", "-o", tmp_path / "fleet", "./internal/cmd/fleet")
    cluster = harness.new_cluster("single", size=1).start()
    node, members = cluster["n1"], Service(cluster, "fleet")
    fleet = harness.new_process("fleet")
    fleet.spawn([tmp_path / "fleet", CLIENTS], child_env(ROSTER_ENDPOINTS=cluster.endpoints))

    def held():
        return node.metric("roster_event_streams"), node.metric("roster_watches")

    eventually(lambda: bool(reports(fleet)), timeout_s=START_TIMEOUT_S)
    eventually(held, (CLIENTS, DISCOVERIES * CLIENTS))
    before = members.records()
    assert len(before) == CLIENTS

    for number in range(DISCOVERIES):
        Service(cluster, f"backend-{number}").add("a", 1)
    eventually(lambda: reports(fleet)[-1]["lists"], {"1": DISCOVERIES * CLIENTS})
    # While the changes go out, the age depends on the speed of the machine.
    settled = len(reports(fleet))
    members.wait_for_renewals(str(CLIENTS - 1), RENEWALS)

    assert members.records() == before
    assert node.metric("roster_expired_instances_total") == 0
    assert all(report["states"] == {"registered": CLIENTS} for report in reports(fleet))
    assert max(report["age_max_ms"] for report in reports(fleet)[settled:]) < AGE_MAX_MS
    assert held() == (CLIENTS, DISCOVERIES * CLIENTS)
    # A few belong to the test, and a client's rare request for the members may overlap with a renewal.
    assert node.metric("roster_client_connections") <= 2.2 * CLIENTS + 5
