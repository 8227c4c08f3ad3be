"""A channel whose connection, and each attempt to open one, outlives the calls that use it."""

import asyncio
import math
import time

from grpclib.client import Channel, Handler
from grpclib.protocol import H2Protocol

from ._patience import MIN_S
from ._tasks import ignore_result, spawn

# TCP would take minutes to notice a connection that has died without a reset.
SILENCE_MAX_S = 20.0
_TRUSTED_SILENCE_S = 10.0


class _Protocol(H2Protocol):
    heard_at = opened_at = -math.inf
    is_probing = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.opened_at = time.monotonic()
        # A kernel accepts connections for a hung process, but only a running one completes a TLS handshake.
        if transport.get_extra_info("ssl_object") is not None:
            self.heard_at = time.monotonic()
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        self.heard_at, self.is_probing = time.monotonic(), False
        super().data_received(data)

    def probe(self, silent_since: float) -> None:
        """Closes the connection if it stays silent. A node doesn't respond to a cancelled call, but to a ping."""
        if not self.is_probing:
            self.is_probing = True
            self.connection._connection.ping(bytes(8))
            self.connection.flush()
            delay_s = max(silent_since + SILENCE_MAX_S - time.monotonic(), MIN_S)
            asyncio.get_running_loop().call_later(delay_s, self._close_if_silent, silent_since)

    def _close_if_silent(self, since: float) -> None:
        if self.heard_at <= since:
            self.processor.close(f"silent for {SILENCE_MAX_S:g} s")


class NodeChannel(Channel):
    """Its times are those of `time.monotonic`."""

    _connecting: asyncio.Task[H2Protocol] | None = None

    async def __connect__(self) -> H2Protocol:
        if protocol := self._open_protocol():
            return protocol
        # grpclib would abandon the handshake along with the call, although the node still pays for it.
        if self._connecting is None or self._connecting.done():
            self._connecting = spawn(super().__connect__())
            ignore_result(self._connecting)
        connecting = self._connecting
        await asyncio.wait([connecting])
        return connecting.result()

    def close(self) -> None:
        if self._connecting is not None:
            self._connecting.cancel()
        super().close()

    def probe_if_silent(self, since: float) -> bool:
        """Returns True if a connection is open and has received nothing after `since`."""
        protocol = self._open_protocol()
        if protocol is None or protocol.heard_at > since:
            return False
        protocol.probe(since)
        return True

    def may_be_dead(self) -> bool:
        """Returns True if an open connection has been silent for long, or ever since a timeout."""
        protocol = self._open_protocol()
        if protocol is None:
            return False
        silence_s = time.monotonic() - max(protocol.heard_at, protocol.opened_at)
        return protocol.is_probing or silence_s >= _TRUSTED_SILENCE_S

    def receiving_at(self) -> float:
        """Returns the time of the last bytes if a message is incomplete, and otherwise negative infinity."""
        protocol = self._open_protocol()
        if protocol and any(stream.buffer._acked_size for stream in protocol.processor.streams.values()):
            return protocol.heard_at
        return -math.inf

    def _open_protocol(self) -> _Protocol | None:
        return self._protocol if self._connected and isinstance(self._protocol, _Protocol) else None

    def _protocol_factory(self) -> H2Protocol:
        return _Protocol(Handler(), self._config, self._h2_config)
