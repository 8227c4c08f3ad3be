"""Registers an ASGI application for as long as it accepts connections.

    app = roster.asgi.Registered(app, "web", port=8000)

A server runs the lifespan's startup before it listens, and closes its port before the lifespan's shutdown. The instance
is therefore STARTING until its port accepts a connection, and it leaves on SIGTERM, before the server sees the signal.
"""

import asyncio
import hashlib
import itertools
import os
import socket
import sys
from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import ExitStack, suppress
from errno import EADDRINUSE
from typing import Any, Unpack

from . import _exit
from ._errors import Error
from ._options import RegisterOptions
from ._registration import Registration
from ._tasks import log, spawn, stop

__all__ = ["Registered"]

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

# The startup waits this long for a rejection. If the cluster is unavailable, the application starts anyway.
_STARTUP_WAIT_S = 3.0
_PROBE_INTERVAL_S = 0.05
_PROBE_WARNING_S = 5.0


class Registered:
    """Wraps an ASGI application. It takes the options of `roster.register`, and needs `port` or `ports`."""

    def __init__(self, app: Callable[..., Awaitable[None]], service: str, **options: Unpack[RegisterOptions]) -> None:
        if "wait" in options:
            raise TypeError("unknown option 'wait': the application always starts, even without a cluster")
        # Reports invalid options on import.
        Registration(service, options)
        if "port" not in options and not options.get("ports"):
            raise TypeError("missing option 'port': pass the port on which the server listens")
        self.app = app
        self.registration: Registration | None = None
        """The registration, from the end of the startup."""
        self._service = service
        self._options = options

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] != "lifespan":
            await self.app(scope, receive, send)
            return
        lifespan = _Lifespan(self, receive, send)
        try:
            await lifespan.run(scope)
        finally:
            await lifespan.leave()


class _Lifespan:
    """Passes the events of one lifespan on, and joins and leaves the service between them."""

    def __init__(self, owner: Registered, receive: Receive, send: Send) -> None:
        self._owner = owner
        self._receive = receive
        self._send = send
        self._has_received = False
        self._has_responded = False
        self._registration: Registration | None = None
        self._announcing: asyncio.Task[None] | None = None
        self._slot = ExitStack()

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
        await stop(self._announcing)
        if self._registration is not None:
            await self._registration.close()
        self._slot.close()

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
        options = self._owner._options.copy()
        options.update({"status": "starting", "wait": False})
        registration = Registration(self._owner._service, options, self._worker_id)
        self._registration = self._owner.registration = await registration
        _exit.postpone_sigterm(even_if_handled=True)
        if not await registration._settle(_STARTUP_WAIT_S):
            log.warning("starting without a registration; still trying: %s", registration.error or "no response")
        self._announcing = spawn(self._announce(registration))

    async def _announce(self, registration: Registration) -> None:
        """Ends the status STARTING once the port accepts connections."""
        # The address may be unknown before that.
        await registration._settled.wait()
        options = self._owner._options
        port = options["port"] if "port" in options else next(iter(options["ports"].values()))
        warning = asyncio.get_running_loop().call_later(
            _PROBE_WARNING_S,
            log.warning,
            "the instance stays STARTING until %s accepts connections on port %d; check the server's host and port",
            registration.address,
            port,
        )
        try:
            while registration._is_starting() and not await _accepts_connections(registration.address, port):
                await asyncio.sleep(_PROBE_INTERVAL_S)
        finally:
            warning.cancel()
        # SIGTERM or the application may have changed the status in the meantime.
        if registration._is_starting():
            # After a timeout, the change is still sent in the background. A rejection is logged.
            with suppress(Error):
                await registration.update(status=options.get("status", "up"))

    def _worker_id(self, instance_id: str) -> str:
        """Returns a separate id for each worker of a server, so that they neither fence nor deregister each other.

        A worker holds the lowest free number by binding an abstract socket, which the kernel releases however the
        process ends. The ids are thus the same after a restart, but not after a reload that overlaps the workers.
        """
        if sys.platform != "linux":
            return f"{instance_id}-{os.getpid()}"
        namespace = self._owner._options.get("namespace") or os.environ.get("ROSTER_NAMESPACE", "")
        digest = hashlib.sha256(f"{namespace}/{self._owner._service}/{instance_id}".encode()).hexdigest()
        holder = self._slot.enter_context(socket.socket(socket.AF_UNIX))
        for number in itertools.count(1):
            try:
                holder.bind(f"\0roster-worker-{digest}-{number}")
                break
            except OSError as error:
                if error.errno != EADDRINUSE:
                    raise
        return instance_id if number == 1 else f"{instance_id}-{number}"


async def _accepts_connections(host: str, port: int) -> bool:
    try:
        async with asyncio.timeout(1):
            _, writer = await asyncio.open_connection(host, port)
    except OSError:
        return False
    writer.close()
    return True
