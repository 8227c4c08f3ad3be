"""Runs the suite for all protocols. Checks run in import order."""

from ..support import run_suite
# Importing a module registers its checks.
from . import examples, drains, faults, isolation, large_services, bad_connections  # noqa: F401
from . import slow_link, restore, unloaded, partitions  # noqa: F401

run_suite()
