"""The API for asyncio.

    async with roster.aio.register("web", port=8080):
        await serve_forever()

    web = await roster.aio.discover("web")
    await session.get(f"http://{web.pick()}/")

Renewals and watches run on the caller's event loop, so code that blocks it also delays them.
"""

from typing import Unpack

from ._discovery import Discovery
from ._options import DiscoverOptions, RegisterOptions
from ._registration import Registration

__all__ = ["Discovery", "Registration", "discover", "register"]


def register(service: str, **options: Unpack[RegisterOptions]) -> Registration:
    """Like `roster.register`. Await the result, or use it with `async with`."""
    return Registration(service, options)


def discover(service: str, **options: Unpack[DiscoverOptions]) -> Discovery:
    """Like `roster.discover`. Await the result, or use it with `async with`."""
    return Discovery(service, options)
