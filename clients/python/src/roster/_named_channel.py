"""A channel to a node that is known by a host name."""

import asyncio
import socket
import time
from collections.abc import Callable
from typing import Any

from grpclib.protocol import H2Protocol

from ._resolver import Name
from ._tasks import log, spawn
from ._tcp_channel import TcpChannel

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

    async def _open(self) -> H2Protocol:
        opened_at = time.monotonic()
        address, connection = await self._connect()
        self._name.connected = address
        server_name = self._name.host if self._ssl else None
        _, protocol = await self._loop.create_connection(
            self._protocol_factory, sock=connection, ssl=self._ssl, server_hostname=server_name
        )
        self._stop_following()
        self._follower = spawn(self._follow_name(protocol, address, opened_at))
        return protocol

    async def _connect(self) -> tuple[str, socket.socket]:
        *others, last = await self._name.resolve()
        for address in others:
            try:
                async with asyncio.timeout(_ATTEMPT_TIMEOUT_S):
                    return address, await self._connect_to(address)
            except OSError as error:
                log.debug("cannot connect to %s at %s: %r", self._name.host, address, error)
        return last, await self._connect_to(last)

    async def _connect_to(self, address: str) -> socket.socket:
        # asyncio only sets TCP_NODELAY if the socket names its protocol.
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        connection = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        try:
            connection.setblocking(False)
            await self._loop.sock_connect(connection, (address, self._port))
        except BaseException:
            connection.close()
            raise
        return connection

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
