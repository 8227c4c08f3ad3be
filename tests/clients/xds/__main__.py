"""Runs the xDS suite. Checks run in import order."""

from ..support import run_suite
from . import routing, failures, bad_input  # noqa: F401 - importing a module registers its checks

run_suite()
