from contextlib import closing

import pytest

from libraries.conftest import harness, new_harness, start_driver  # noqa: F401 - fixtures

from .deployment import Deployment


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    with new_harness(tmp_path_factory.mktemp("leaks")) as shared, closing(Deployment(shared)) as deployment:
        deployment.open_shared_connections()
        yield deployment
