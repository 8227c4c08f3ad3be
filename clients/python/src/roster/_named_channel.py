"""A channel to a node that is known by a host name."""

import asyncio
import socket
import time
from collections.abc import Callable
from typing import Any

from grpclib.protocol import H2Protocol

from ._resolver import Name
from ._tasks import log, spawn
from ._tcp_channel import CONNECT_TIMEOUT_S, TcpChannel

_LOOKUP_INTERVAL_S = 0.5
# The time for an address to accept the connection, if there are others to try.
_ATTEMPT_TIMEOUT_S = 0.5


class NamedChannel(TcpChannel):
    """Takes its addresses from the resolver's cache. While `is_in_doubt`, it closes a connection whose name has
    moved. Otherwise it doesn't, because a wrong DNS answer must not break a connection that works."""

    def __init__(self, name: Name, port: int, is_in_doubt: Callable[[], bool], **options: Any) -> None:
        super().__init__(name.host, port, **options)
        self._name = name
        self._is_in_doubt = is_in_doubt
        self._follower: asyncio.Task[None] | None = None

    def close(self) -> None:
        self._stop_following()
        super().close()

    async def _create_connection(self) -> H2Protocol:
        opened_at = time.monotonic()
        address, connection = await self._connect()
        self._name.connected = address
        protocol = await self._start_protocol(connection)
        self._stop_following()
        self._follower = spawn(self._follow_name(protocol, address, opened_at))
        return protocol

    async def _connect(self) -> tuple[str, socket.socket]:
        *others, last = await self._name.resolve()
        for address in others:
            try:
                return address, await self._connect_to(address, _ATTEMPT_TIMEOUT_S)
            except OSError as error:
                log.debug("cannot connect to %s at %s: %r", self._name.host, address, error)
        return last, await self._connect_to(last, CONNECT_TIMEOUT_S)

    async def _follow_name(self, protocol: H2Protocol, address: str, opened_at: float) -> None:
        while self._connected:
            if self._is_in_doubt() and await self._name.has_moved(address, opened_at):
                log.info("reconnecting, because %s is no longer at %s", self._name.host, address)
                protocol.processor.close("the host name has moved")
                return
            await asyncio.sleep(_LOOKUP_INTERVAL_S)

    def _stop_following(self) -> None:
        if self._follower is not None:
            self._follower.cancel()
