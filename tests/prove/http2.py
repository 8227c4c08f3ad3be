"""Builds HTTP/2 frames, for clients that misbehave in ways that grpcio doesn't allow."""

from __future__ import annotations

import socket
import struct
from contextlib import suppress

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, SETTINGS = 0, 1, 4
END_STREAM, END_HEADERS = 1, 4
FRAME_MAX_BYTES = 16 << 10


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def connect(port: int) -> socket.socket:
    """Opens a connection, and starts HTTP/2 with the default settings."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=10)
    connection.sendall(PREFACE + frame(SETTINGS, 0, 0, b""))
    return connection


def grpc_message(message) -> bytes:
    encoded = message.SerializeToString()
    return struct.pack(">BI", 0, len(encoded)) + encoded


def grpc_call(stream: int, path: str, body: bytes, ends: bool = True) -> bytes:
    """Returns the frames of a call. Unless it `ends`, the node waits for more of the body."""
    fields = {":method": "POST", ":scheme": "http", ":authority": "localhost", ":path": path}
    fields |= {"content-type": "application/grpc", "te": "trailers"}
    # Each field is a literal of HPACK, whose name and value are shorter than 127 bytes.
    block = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in fields.items())
    frames = [frame(HEADERS, END_HEADERS, stream, block.encode())]
    frames += [frame(DATA, 0, stream, body[i : i + FRAME_MAX_BYTES]) for i in range(0, len(body), FRAME_MAX_BYTES)]
    return b"".join(frames) + (frame(DATA, END_STREAM, stream, b"") if ends else b"")


def wait_for_response(connection: socket.socket) -> None:
    """Discards frames until a response starts or the connection ends. The node gets no credit to send more."""
    with connection.makefile("rb") as frames, suppress(ConnectionError):
        while (header := frames.read(9)) and header[3] != HEADERS:
            frames.read(int.from_bytes(header[:3], "big"))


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
