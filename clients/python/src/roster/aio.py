"""The API for asyncio.

    async with roster.aio.register("web", port=8080):
        await serve_forever()

    web = await roster.aio.discover("web")
    await session.get(f"http://{web.pick()}/")

Renewals and watches run on the caller's event loop, so code that blocks it also delays them.
"""

from typing import Unpack

from ._discovery import Discovery
from ._keys.lock import Lock
from ._keys.options import KeyOptions, LockOptions, WatchOptions
from ._keys.store import Keys
from ._keys.value import WatchedValue
from ._options import DiscoverOptions, RegisterOptions
from ._registration import Registration

__all__ = ["Discovery", "Keys", "Lock", "Registration", "WatchedValue", "discover", "keys", "lock", "register", "watch"]


def register(service: str, **options: Unpack[RegisterOptions]) -> Registration:
    """Like `roster.register`. Await the result, or use it with `async with`."""
    return Registration(service, options)


def discover(service: str, **options: Unpack[DiscoverOptions]) -> Discovery:
    """Like `roster.discover`. Await the result, or use it with `async with`."""
    return Discovery(service, options)


def keys(**options: Unpack[KeyOptions]) -> Keys:
    """Like `roster.keys`."""
    return Keys(options)


def watch(key: str, **options: Unpack[WatchOptions]) -> WatchedValue:
    """Like `roster.watch`. Await the result, or use it with `async with`."""
    return WatchedValue(key, options)


def lock(name: str, **options: Unpack[LockOptions]) -> Lock:
    """Like `roster.lock`. Await the result, or use it with `async with`."""
    return Lock(name, options)
