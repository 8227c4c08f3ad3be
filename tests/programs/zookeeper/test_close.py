"""Checks the end of a session that its client closes."""

from contextlib import closing

import pytest

from clients.agent import Agent
from clients.mounted import OUTAGE_LOGS
from prove.peer_proxy import slow_link

from .wire import Session

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

# The agent postpones a renewal by up to an eighth of the session's timeout. A close takes two round trips, so with this
# delay, such a renewal finds the lease revoked in between.
DELAY_S = 0.8


class ShortSession(Session):
    timeout_ms = 4_000


def test_close_is_answered_although_a_renewal_finds_the_lease_revoked(harness):
    cluster = harness.new_cluster("slow-link", size=1)
    with closing(cluster), slow_link(cluster["n1"].client_port, DELAY_S) as endpoint:
        cluster["n1"].flags["client_advertise_addr"] = endpoint
        cluster.start()
        with (
            closing(Agent(harness, endpoint, "--keys").start()) as agent,
            closing(ShortSession(agent.address("zookeeper"))) as session,
        ):
            # The first request causes a renewal at once, and the second a postponed one.
            session.ok("exists", "/", False)
            session.ok("exists", "/", False)
            assert session.call("close").error == "OK"
            assert session.file.read() == b""
