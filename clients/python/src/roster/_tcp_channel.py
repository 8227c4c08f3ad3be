"""A channel to a node's TCP port."""

from typing import Any

from grpclib.client import Channel
from grpclib.protocol import H2Protocol

from ._credentials import Trust


class TcpChannel(Channel):
    """Uses TLS if it has a `trust`, which it asks again for each connection."""

    def __init__(self, host: str, port: int, trust: Trust | None, **options: Any) -> None:
        super().__init__(host, port, ssl=trust.context() if trust else None, **options)
        self._trust = trust

    async def _create_connection(self) -> H2Protocol:
        if self._trust:
            self._ssl = self._trust.context()
        return await self._open()

    async def _open(self) -> H2Protocol:
        return await super()._create_connection()
