"""Linked datacenters that end with the test."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest

from libraries.conftest import environment, start_driver  # noqa: F401 - fixtures
from prove.runner import Harness

from .sites import Sites


@pytest.fixture
def new_sites(harness: Harness) -> Iterator[Callable[..., Sites]]:
    """A function that takes the options of `Sites`, and creates datacenters without starting them."""
    with ExitStack() as cleanup:
        yield lambda **options: cleanup.enter_context(closing(Sites(harness, **options)))


@pytest.fixture
def sites(new_sites: Callable[..., Sites]) -> Sites:
    """The running datacenters east and west, with one node each, and without TLS or tokens."""
    return new_sites().start()
