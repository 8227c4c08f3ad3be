"""End-to-end checks of Roster's guarantees, run against real processes.

`runner` runs the checks registered by the modules in `CHECK_MODULES`. The checks share these modules:

- `cluster`: server processes
- `ports`: ports that no other test uses
- `peer_proxy`: a TCP proxy that cuts and delays traffic between nodes
- `client`: API stubs and error parsing
- `http2`: raw frames, for clients that misbehave
- `view`: validation of watch streams
- `load`: background clients that write or renew, and track what was acknowledged
- `workload`: a mix of clients that counts failed calls, false expiries and lost events
- `operations`: the documented procedures for operators, such as enabling TLS and tokens
- `logs`: detection of unexpected log lines

`day_in_the_life` is a separate program, which runs the procedures one after the other on the same cluster.
"""

import importlib

CHECK_MODULES = (
    "semantics",
    "rpc_coverage",
    "error_codes",
    "bad_input",
    "security",
    "unread",
    "bursts",
    "overload",
    "misconfiguration",
    "failures",
    "delayed_messages",
    "expiry_and_shutdown",
    "disk",
    "full_disk",
    "hung_disk",
    "blocked_nodes",
    "backup",
    "secure",
    "alarms",
    "tools",
)


def import_check_modules() -> None:
    """Imports every check module. Checks run in import order."""
    for module in CHECK_MODULES:
        importlib.import_module(f"{__name__}.{module}")
