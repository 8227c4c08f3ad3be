"""Registers, discovers and balances services with Roster.

    with roster.register("web", port=8080):
        serve_forever()

    web = roster.discover("web")
    requests.get(f"http://{web.pick()}/")

`keys`, `watch` and `lock` provide stored keys, a live configuration value, and locks and elections.

`roster.aio` has the same API for asyncio. `roster.asgi` registers an ASGI application, and `roster.httpx` resolves URLs
such as `http://web/`.
"""

from . import _own_stubs, aio, asgi
from ._balancer import Pick, Policy
from ._errors import Error, NoInstanceError, RejectedError, UnavailableError
from ._instance import Instance, Port
from ._keys.entry import Entry, Leader
from ._keys.errors import ConflictError, LockBusyError, LockLostError
from ._keys.options import KeyOptions, LockOptions, WatchOptions
from ._keys.sync import Keys, Lock, WatchedValue, keys, lock, watch
from ._options import ClusterOptions, DiscoverOptions, RegisterOptions, Status, UpdateOptions
from ._registration import State
from ._sync import Discovery, Registration, discover, register

__all__ = [
    "ClusterOptions",
    "ConflictError",
    "DiscoverOptions",
    "Discovery",
    "Entry",
    "Error",
    "Instance",
    "KeyOptions",
    "Keys",
    "Leader",
    "Lock",
    "LockBusyError",
    "LockLostError",
    "LockOptions",
    "NoInstanceError",
    "Pick",
    "Policy",
    "Port",
    "RegisterOptions",
    "Registration",
    "RejectedError",
    "State",
    "Status",
    "UnavailableError",
    "UpdateOptions",
    "WatchOptions",
    "WatchedValue",
    "aio",
    "asgi",
    "discover",
    "keys",
    "lock",
    "register",
    "watch",
]

_own_stubs.install()
