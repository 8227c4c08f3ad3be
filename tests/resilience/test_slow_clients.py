"""The client libraries work with a cluster whose disks are slow."""

import pytest

from libraries.drivers import COMMANDS, Driver
from operating import assert_unchanged, slow_down_syncs
from prove.logs import NO_QUORUM_LOGS

pytestmark = pytest.mark.expected_logs(NO_QUORUM_LOGS)


@pytest.mark.full
@pytest.mark.parametrize("kind", COMMANDS)
def test_lease_that_is_too_short_does_not_affect_a_longer_one(new_cluster, tmp_path, kind):
    cluster = new_cluster()
    driver = Driver(kind, tmp_path / "driver.log", ROSTER_ENDPOINTS=cluster.endpoints)
    try:
        driver.register("short", service="web", port=1, ttl_ms=1000)
        driver.register("long", service="web", port=2, ttl_ms=15_000)
        assert driver.state("long")["state"] == "registered"
        slow_down_syncs(cluster, 700)
        assert_unchanged(lambda: driver.state("long"), 18)
    finally:
        driver.kill()
