"""Clusters, services and drivers."""

import itertools
import os
from contextlib import ExitStack, closing

import pytest

from prove.runner import REPO_ROOT, Harness
from prove.stubs import generate_stubs, pb

from .drivers import COMMANDS, Driver
from .names import network, resolver  # noqa: F401 - fixtures
from .programs import Programs
from .support import Service

_service_numbers = itertools.count(1)


def new_harness(directory):
    if not pb.files:
        generate_stubs(REPO_ROOT / "proto", directory / "stubs")
    return closing(Harness(os.environ["ROSTER_BIN"], directory, seed=1))


@pytest.fixture
def harness(tmp_path):
    """Creates clusters and processes that end with the test."""
    with new_harness(tmp_path) as harness:
        yield harness


@pytest.fixture(scope="package")
def shared_cluster(tmp_path_factory):
    with new_harness(tmp_path_factory.mktemp("shared")) as harness:
        yield harness.new_cluster("cluster", proxied=True).start()


@pytest.fixture
def cluster(shared_cluster):
    """Three nodes that all tests share. A test may kill, pause and cut them off."""
    shared_cluster.heal()
    return shared_cluster


@pytest.fixture
def service(cluster):
    """A service that no other test uses."""
    return Service(cluster, f"service-{next(_service_numbers)}")


# The synchronous API only wraps the one for asyncio, and the default tier has other tests of it.
@pytest.fixture(params=[pytest.param(kind, marks=[pytest.mark.full] if kind == "sync" else []) for kind in COMMANDS])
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
    for name in ("ENDPOINTS", "NAMESPACE", "CA", "TOKEN", "TOKEN_FILE"):
        monkeypatch.delenv(f"ROSTER_{name}", raising=False)
    return monkeypatch
