"""Runs the Redis suite. Checks run in import order."""

from ..support import run_suite
from . import commands, expiry, messages, bad_input, programs  # noqa: F401 - importing a module registers its checks

run_suite()
