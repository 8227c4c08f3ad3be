"""Clusters, services and drivers."""

import itertools
from contextlib import ExitStack

import pytest

from .drivers import KINDS, Driver
from .programs import Programs
from .support import Service

_service_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def shared_cluster(module_harness):
    return module_harness.new_cluster("cluster", proxied=True).start()


@pytest.fixture
def cluster(shared_cluster):
    """Three nodes that the tests of a file share. A test may kill, pause and cut them off."""
    shared_cluster.heal()
    return shared_cluster


@pytest.fixture
def service(cluster):
    """A service that no other test uses."""
    return Service(cluster, f"service-{next(_service_numbers)}")


@pytest.fixture(params=KINDS)
def start_driver(request, tmp_path):
    """A function that starts a driver for some endpoints, with further variables. Runs the test for each library."""
    numbers = itertools.count(1)
    with ExitStack() as cleanup:

        def start(endpoints, **variables):
            log = tmp_path / f"driver-{next(numbers)}.log"
            driver = Driver(request.param, log, ROSTER_ENDPOINTS=endpoints, **variables)
            cleanup.callback(lambda: print(log.read_text()))
            cleanup.callback(driver.kill)
            return driver

        yield start


@pytest.fixture
def driver(start_driver, cluster):
    return start_driver(cluster.endpoints)


@pytest.fixture
def programs(harness, cluster):
    return Programs(harness, cluster.endpoints)


@pytest.fixture
def environment(monkeypatch):
    """Removes the variables that configure the library, for tests that use it in their own process."""
    for name in ("ENDPOINTS", "NAMESPACE", "CA", "TOKEN", "TOKEN_FILE", "REGISTER"):
        monkeypatch.delenv(f"ROSTER_{name}", raising=False)
    return monkeypatch
