from contextlib import closing

import pytest

from libraries.conftest import start_driver  # noqa: F401 - a fixture

from .deployment import Deployment


@pytest.fixture(scope="module")
def deployment(module_harness):
    with closing(Deployment(module_harness)) as deployment:
        deployment.open_shared_connections()
        yield deployment
