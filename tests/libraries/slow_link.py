"""A TCP proxy that passes a node's responses on slowly."""

import socket
import threading
import time
from contextlib import contextmanager, suppress

from prove.ports import free_port

CHUNK_BYTES = 4096


def forward(source: socket.socket, sink: socket.socket, delay_s: float) -> None:
    with suppress(OSError):
        while data := source.recv(CHUNK_BYTES):
            time.sleep(delay_s * len(data) / CHUNK_BYTES)
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)


@contextmanager
def slow_link(port: int, bytes_per_s: int):
    """Provides the proxy's endpoint. Each connection gets the whole rate."""

    def serve(client):
        with client, socket.create_connection(("127.0.0.1", port)) as node:
            threading.Thread(target=forward, args=(client, node, 0), daemon=True).start()
            forward(node, client, CHUNK_BYTES / bytes_per_s)

    def accept():
        with suppress(OSError):
            while True:
                threading.Thread(target=serve, args=[listener.accept()[0]], daemon=True).start()

    with socket.create_server(("127.0.0.1", free_port())) as listener:
        threading.Thread(target=accept, daemon=True).start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            listener.shutdown(socket.SHUT_RDWR)
