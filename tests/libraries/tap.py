"""A proxy between a client and a node."""

import queue
import socket
import threading
import time
from contextlib import contextmanager, suppress

from programs.links import Link
from prove.ports import free_port


class Tap(Link):
    """A proxy that keeps what the node sends, and can delay it."""

    def __init__(self, listener, target_port):
        super().__init__(listener, target_port)
        self.received = b""
        self.delay_s = 0.0
        self.clients = []
        self.dropped = []  # The connections on which nothing passes any longer.

    def choose_port(self):
        return self.target_port

    def serve(self, client):
        self.clients.append(client)
        with suppress(OSError), client, socket.create_connection(("127.0.0.1", self.choose_port())) as node:
            threading.Thread(target=self.forward, args=(client, node), daemon=True).start()
            in_transit = queue.SimpleQueue()
            threading.Thread(target=self.record, args=(node, in_transit), daemon=True).start()
            for due_at, data in iter(in_transit.get, None):
                time.sleep(max(0.0, due_at - time.monotonic()))
                if client not in self.dropped:
                    client.sendall(data)
            if client not in self.dropped:
                client.shutdown(socket.SHUT_RDWR)
            else:
                # Wait for the client to close, because it must not learn that the node has.
                while client.recv(1 << 16):
                    pass

    def forward(self, source, sink):
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                if source not in self.dropped:
                    sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)

    def record(self, node, in_transit):
        with suppress(OSError):
            while data := node.recv(1 << 16):
                self.received += data
                in_transit.put((time.monotonic() + self.delay_s, data))
        in_transit.put(None)


@contextmanager
def open_tap(target_port):
    with socket.create_server(("127.0.0.1", free_port())) as listener:
        tap = Tap(listener, target_port)
        threading.Thread(target=tap.accept, daemon=True).start()
        try:
            yield tap
        finally:
            listener.shutdown(socket.SHUT_RDWR)
