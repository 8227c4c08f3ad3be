import os
from contextlib import closing

import pytest

from prove.runner import REPO_ROOT, Harness
from prove.stubs import generate_stubs, pb


def open_harness(tmp_path_factory):
    if not pb.files:
        generate_stubs(REPO_ROOT / "proto", tmp_path_factory.mktemp("stubs"))
    return closing(Harness(os.environ["ROSTER_BIN"], tmp_path_factory.mktemp("harness"), seed=1))


@pytest.fixture
def harness(tmp_path_factory):
    """Owns the processes of one test."""
    with open_harness(tmp_path_factory) as harness:
        yield harness


@pytest.fixture(scope="module")
def module_harness(tmp_path_factory):
    """Owns the processes that the tests of one file share."""
    with open_harness(tmp_path_factory) as harness:
        yield harness
