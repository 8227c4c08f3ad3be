"""Runs the suite on tokens. Checks run in import order."""

from ..support import run_suite
from . import http, etcd, commands, xds, agent  # noqa: F401 - importing a module registers its checks

run_suite()
