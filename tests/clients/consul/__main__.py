"""Runs the Consul suite. Checks run in import order."""

from ..support import run_suite
from . import api, bad_input, programs, failures, library_tests  # noqa: F401 - importing a module registers its checks

run_suite()
