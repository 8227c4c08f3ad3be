"""Builds HTTP/2 frames, for clients that misbehave in ways that grpcio doesn't allow."""

from __future__ import annotations

import selectors
import socket
import struct
import time
from contextlib import suppress

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, SETTINGS, PING = 0, 1, 4, 6
END_STREAM, END_HEADERS, ACK = 1, 4, 1
FRAME_MAX_BYTES = 16 << 10


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def connect(port: int) -> socket.socket:
    """Opens a connection, and starts HTTP/2 with the default settings."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=10)
    # Otherwise, the kernel buffers megabytes of each flood.
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 128 << 10)
    connection.sendall(PREFACE + frame(SETTINGS, 0, 0, b""))
    return connection


def grpc_message(message) -> bytes:
    encoded = message.SerializeToString()
    return struct.pack(">BI", 0, len(encoded)) + encoded


def header(name: str, value: str) -> bytes:
    """Encodes an HPACK literal header field. The name and the value must each be shorter than 127 bytes."""
    return f"\0{chr(len(name))}{name}{chr(len(value))}{value}".encode()


def grpc_call(stream: int, path: str, body: bytes, ends: bool = True, headers: bytes = b"") -> bytes:
    """Returns the frames of a call. If `ends` is false, the stream stays open, and the node waits for more data."""
    fields = {":method": "POST", ":scheme": "http", ":authority": "localhost", ":path": path}
    fields |= {"content-type": "application/grpc", "te": "trailers"}
    block = b"".join(header(name, value) for name, value in fields.items())
    frames = [frame(HEADERS, END_HEADERS, stream, block + headers)]
    frames += [frame(DATA, 0, stream, body[i : i + FRAME_MAX_BYTES]) for i in range(0, len(body), FRAME_MAX_BYTES)]
    return b"".join(frames) + (frame(DATA, END_STREAM, stream, b"") if ends else b"")


def wait_for_response(connection: socket.socket) -> None:
    """Discards frames until a response starts or the connection ends. Sends no flow-control window updates."""
    with connection.makefile("rb") as frames, suppress(ConnectionError):
        while (start := frames.read(9)) and start[3] != HEADERS:
            frames.read(int.from_bytes(start[:3], "big"))


def answer_pings(connection: socket.socket) -> None:
    """Discards the frames that have arrived, and answers the pings among them. Sends no flow-control window updates."""
    with selectors.DefaultSelector() as selector:
        selector.register(connection, selectors.EVENT_READ)
        while selector.select(0) and (start := _receive(connection, 9)):
            payload = _receive(connection, int.from_bytes(start[:3], "big"))
            if start[3] == PING and not start[4] & ACK:
                connection.sendall(frame(PING, ACK, 0, payload))


def _receive(connection: socket.socket, count: int) -> bytes:
    """Reads `count` bytes and no more. Returns fewer if the connection ends."""
    received = b""
    while len(received) < count and (part := connection.recv(count - len(received))):
        received += part
    return received


def wait_for_close(connection: socket.socket) -> bool:
    """Discards all input. Returns True if the node closes the connection before the socket's timeout."""
    try:
        while connection.recv(1 << 16):
            pass
    except TimeoutError:
        return False
    except ConnectionError:
        pass  # The node has closed the connection with unread input.
    return True


def flood(open_connection, count: int, frames: bytes, seconds: float) -> None:
    """Sends `frames` on `count` connections, and discards all input. Replaces each connection that has sent them all,
    or that the node has closed."""
    with selectors.DefaultSelector() as selector:

        def add() -> None:
            connection = open_connection()
            connection.setblocking(False)
            selector.register(connection, selectors.EVENT_READ | selectors.EVENT_WRITE, [memoryview(frames)])

        for _ in range(count):
            add()
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            for key, events in selector.select(0.1):
                with suppress(ConnectionError):
                    if events & selectors.EVENT_WRITE:
                        key.data[0] = key.data[0][key.fileobj.send(key.data[0]) :]
                    if key.data[0] and (not events & selectors.EVENT_READ or key.fileobj.recv(1 << 20)):
                        continue
                selector.unregister(key.fileobj).fileobj.close()
                add()
        for key in list(selector.get_map().values()):
            key.fileobj.close()
