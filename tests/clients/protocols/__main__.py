"""Runs the suite for all protocols. Checks run in import order."""

from ..support import run_suite
from . import examples, drains, faults, bad_connections  # noqa: F401 - importing a module registers its checks

run_suite()
