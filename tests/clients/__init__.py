"""Acceptance tests that use Roster through other people's clients. `scripts/test-clients` runs them.

A suite is a module or package that registers checks with `prove.checks.check`. Clusters, processes and gRPC stubs are
those of `prove`.

Always run the programs here with `python -m clients.NAME`. Running a file directly would put this directory on the
module path, where `http` hides the standard library's package.
"""
