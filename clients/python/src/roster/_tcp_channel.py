"""A channel to a node's TCP port."""

import asyncio
import socket
from typing import Any

from grpclib.protocol import H2Protocol

from ._channel import SILENCE_MAX_S, NodeChannel
from ._credentials import Trust

# Even a busy host accepts a connection at once. The kernel's later retries are too far apart for a node that returns.
CONNECT_TIMEOUT_S = 4.0


class TcpChannel(NodeChannel):
    """Uses TLS if it has a `trust`, which it asks again for each connection."""

    def __init__(self, host: str, port: int, trust: Trust | None, **options: Any) -> None:
        super().__init__(host, port, ssl=trust.context() if trust else None, **options)
        self._trust = trust

    async def _create_connection(self) -> H2Protocol:
        return await self._start_protocol(await self._connect_to(self._host, CONNECT_TIMEOUT_S))

    async def _connect_to(self, address: str, timeout_s: float) -> socket.socket:
        # asyncio only sets TCP_NODELAY if the socket names its protocol.
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        connection = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        try:
            connection.setblocking(False)
            async with asyncio.timeout(timeout_s):
                await self._loop.sock_connect(connection, (address, self._port))
        except BaseException as error:
            connection.close()
            # A `TimeoutError` would pass for that of the call.
            if isinstance(error, TimeoutError):
                raise ConnectionError(f"no response within {timeout_s:g} s") from None
            raise
        return connection

    async def _start_protocol(self, connection: socket.socket) -> H2Protocol:
        tls: dict[str, Any] = {}
        if self._trust:
            tls = {"ssl": self._trust.context(), "server_hostname": self._host, "ssl_handshake_timeout": SILENCE_MAX_S}
        _, protocol = await self._loop.create_connection(self._protocol_factory, sock=connection, **tls)
        return protocol
