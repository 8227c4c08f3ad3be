"""Registers an ASGI application for as long as it accepts connections.

    app = roster.asgi.Registered(app, "web", port=8000)

A server runs the lifespan's startup before it listens, and closes its port before the lifespan's shutdown. The instance
is therefore STARTING until its port accepts a connection, and it leaves on SIGTERM, before the server sees the signal.
"""

import inspect
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Unpack

from ._asgi_worker import WorkerRegistration
from ._config import is_registration_enabled
from ._errors import Error
from ._options import RegisterOptions
from ._registration import Registration, check_server_options
from ._tasks import log

__all__ = ["Registered"]

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

_OWN_ATTRIBUTES = {"app", "registration", "_service", "_options", "_expects_lifespan"}


class Registered:
    """Wraps an ASGI application. It takes the options of `roster.register`, and needs `port` or `ports`.

    Attributes other than `app` and `registration` are those of the application.
    """

    def __init__(self, app: Callable[..., Awaitable[None]], service: str, **options: Unpack[RegisterOptions]) -> None:
        check_server_options(service, options)
        self.app = app
        self.registration: Registration | None = None
        """The registration, from the end of the startup."""
        self._service = service
        self._options = options
        self._expects_lifespan = True

    def __getattr__(self, name: str) -> Any:
        if _is_own(self, name):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self.app, name)

    def __setattr__(self, name: str, value: Any) -> None:
        app = getattr(self, "app", None)
        # A subclass has attributes of its own.
        takes_attributes = type(self) is Registered and hasattr(app, "__dict__") and not inspect.ismethod(app)
        if _is_own(self, name) or name.startswith("_") or name in vars(self) or not takes_attributes:
            super().__setattr__(name, value)
        else:
            setattr(self.app, name, value)

    def __delattr__(self, name: str) -> None:
        if name in vars(self):
            super().__delattr__(name)
        else:
            delattr(self.app, name)

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if self._expects_lifespan:
            self._expects_lifespan = False
            if scope["type"] != "lifespan" and is_registration_enabled(self._options.get("enabled")):
                advice = "turn the server's lifespan on, and wrap the outer app; in tests, set ROSTER_REGISTER=false"
                log.warning("not registering %s: %s", self._service, advice)
        if scope["type"] != "lifespan":
            await self.app(scope, receive, send)
            return
        lifespan = _Lifespan(self, receive, send)
        try:
            await lifespan.run(scope)
        finally:
            await lifespan.leave()


def _is_own(wrapper: Registered, name: str) -> bool:
    # Special attributes would make `inspect` and `copy` take the wrapper for the application.
    return name in _OWN_ATTRIBUTES or name.startswith("__") or hasattr(type(wrapper), name)


class _Lifespan:
    """Passes the events of one lifespan on, and joins and leaves the service between them."""

    def __init__(self, owner: Registered, receive: Receive, send: Send) -> None:
        self._owner = owner
        self._receive = receive
        self._send = send
        self._has_received = False
        self._has_responded = False
        self._registration: WorkerRegistration | None = None

    async def run(self, scope: Message) -> None:
        try:
            await self._owner.app(scope, self._receive_event, self._send_event)
        except Exception:
            # An application without a lifespan, such as Django, raises an exception before it asks for an event.
            if self._has_received:
                raise
        if not self._has_responded:
            if not self._has_received:
                await self._receive_event()
            await self._send_event({"type": "lifespan.startup.complete"})
            await self._receive_event()
            await self._send_event({"type": "lifespan.shutdown.complete"})

    async def leave(self) -> None:
        if self._registration is not None:
            await self._registration.leave(is_serving=False)

    async def _receive_event(self) -> Message:
        self._has_received = True
        event = await self._receive()
        if event["type"] == "lifespan.shutdown":
            await self.leave()
        return event

    async def _send_event(self, event: Message) -> None:
        self._has_responded = True
        if event["type"] == "lifespan.startup.complete":
            try:
                await self._join()
            except (Error, ValueError) as error:
                event = {"type": "lifespan.startup.failed", "message": str(error)}
        await self._send(event)

    async def _join(self) -> None:
        self._registration = self._owner.registration = WorkerRegistration(self._owner._service, self._owner._options)
        await self._registration.join()
