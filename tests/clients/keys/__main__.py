"""Runs the suite for keys. Checks run in import order."""

from ..support import run_suite
from . import kv, locks, failures, examples, library_tests  # noqa: F401 - importing a module registers its checks

run_suite()
