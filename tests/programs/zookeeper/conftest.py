import pytest

from .deployment import Deployment


@pytest.fixture
def deployment(harness):
    with Deployment(harness) as deployment:
        yield deployment
