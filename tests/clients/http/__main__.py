"""Runs the HTTP suite. Checks run in import order."""

from ..support import run_suite
from . import curl, reads, writes, keys, connect, forgery, streams, bad_input, openapi  # noqa: F401 - registers checks

run_suite()
