from contextlib import ExitStack

import pytest

from .lan import Lan


@pytest.fixture
def lan(harness):
    with ExitStack() as cleanup:
        yield Lan(harness, cleanup)
