"""Runs the etcd suite. Checks run in import order."""

from ..support import run_suite
from . import keys, leases, watches, mounts, etcdctl, frameworks, bad_input, failures  # noqa: F401 - registers checks
from . import stored, differential  # noqa: F401 - registers checks

run_suite()
