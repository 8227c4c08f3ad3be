"""Tests Roster's promises against real processes.

`runner` runs the checks registered by the modules in `CHECK_MODULES`. The checks share these modules:

- `cluster`: server processes
- `links`: a proxy for every peer connection
- `client`: API stubs and error parsing
- `view`: validation of watch streams
- `load`: background clients that write or renew, and track what was acknowledged
- `logs`: detection of unexpected log lines
"""

import importlib

CHECK_MODULES = (
    "semantics",
    "api_walk",
    "error_rows",
    "bad_input",
    "bad_start",
    "failures",
    "late",
    "endings",
    "disk",
    "full_disk",
    "hung_disk",
    "blocked",
    "tools",
)


def load_all() -> None:
    """Imports every check module. Checks run in import order."""
    for module in CHECK_MODULES:
        importlib.import_module(f"{__name__}.{module}")
