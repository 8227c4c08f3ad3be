"""Registers, discovers and balances services with Roster.

    with roster.register("web", port=8080):
        serve_forever()

    web = roster.discover("web")
    requests.get(f"http://{web.pick()}/")

`roster.aio` has the same API for asyncio. `roster.asgi` registers an ASGI application, and `roster.httpx` resolves URLs
such as `http://web/`.
"""

from . import _own_stubs, aio, asgi
from ._balancer import Pick, Policy
from ._errors import Error, NoInstanceError, RejectedError, UnavailableError
from ._instance import Instance, Port
from ._options import ClusterOptions, DiscoverOptions, RegisterOptions, Status, UpdateOptions
from ._registration import State
from ._sync import Discovery, Registration, discover, register

__all__ = [
    "ClusterOptions",
    "DiscoverOptions",
    "Discovery",
    "Error",
    "Instance",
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
    "aio",
    "asgi",
    "discover",
    "register",
]

_own_stubs.install()
