"""The shortest path through mirroring and failover."""

import pytest

import roster
from clients.mounted import OUTAGE_LOGS
from libraries.support import eventually
from prove.logs import STALE_REMOTE_LOGS

from .sites import Sites

pytestmark = pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)


@pytest.mark.usefixtures("environment")
def test_discovery_fails_over_and_back(sites: Sites) -> None:
    sites.east.add("web/e1")
    sites.west.add("web/w1")
    eventually(lambda: sites.east.read("web", "west"), ("west", ["w1"]))
    with roster.discover("web", datacenter="any", endpoints=sites.east.cluster.endpoints) as web:
        assert web.datacenter == "east"
        sites.east.remove("web/e1")
        eventually(lambda: (web.datacenter, web.pick().instance.id), ("west", "w1"))
        sites.east.add("web/e2")
        eventually(lambda: (web.datacenter, web.pick().instance.id), ("east", "e2"))
