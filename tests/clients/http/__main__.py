"""Runs the HTTP suite. Checks run in import order."""

from ..support import run_suite
from . import curl, reads, writes, connect, forgery, streams, bad_input, openapi  # noqa: F401 - registers the checks

run_suite()
