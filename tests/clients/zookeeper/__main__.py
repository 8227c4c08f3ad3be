"""Runs the ZooKeeper suite. Checks run in import order."""

from ..support import run_suite
from . import nodes, watches, sessions, programs  # noqa: F401 - importing a module registers its checks

run_suite()
