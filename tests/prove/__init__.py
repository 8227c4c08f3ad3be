"""End-to-end checks of Roster's guarantees, run against real processes.

pytest runs the functions that `checks.check` registers. The checks share these modules:

- `runner`: the harness, which owns clusters and other processes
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
import pkgutil


def import_check_modules() -> None:
    """Imports every module, which registers its checks."""
    for module in pkgutil.iter_modules(__path__):
        importlib.import_module(f"{__name__}.{module.name}")
