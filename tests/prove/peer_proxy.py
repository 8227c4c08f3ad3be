"""A TCP proxy in front of every node's peer port, used to cut and heal individual links.

The proxy identifies the connecting node through the kernel's socket table, so it is transparent to the nodes. A cut
link behaves like an unplugged cable: connections stay open, but no bytes arrive. New connections are accepted but get
no response. Healing the link delivers the delayed bytes.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
import threading
from contextlib import closing, contextmanager
from typing import Callable

from .ports import free_port

UNKNOWN_DIALER = "?"
CHUNK_BYTES = 64 << 10
NETLINK_SOCK_DIAG = 4
NETLINK_HEADER = struct.Struct("=IHHII")
NLM_F_REQUEST = 1
SOCK_DIAG_BY_FAMILY = 20
# The offset of `idiag_inode` in `struct inet_diag_msg`.
INODE_OFFSET = 68


def socket_inode(local_port: int, remote_port: int) -> str | None:
    """Returns the inode of the loopback socket with these ports. Uses sock_diag(7), because reading /proc/net/tcp is so
    slow that the check-ins of nodes without a quorum would stall the proxy."""
    loopback, all_states, no_cookie = socket.inet_aton("127.0.0.1"), 0xFFFFFFFF, b"\xff" * 8
    request = struct.pack("=BBxxI", socket.AF_INET, socket.IPPROTO_TCP, all_states)
    request += struct.pack("!HH16s16s4x", local_port, remote_port, loopback, loopback) + no_cookie
    header = NETLINK_HEADER.pack(NETLINK_HEADER.size + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, 0, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as netlink:
        netlink.send(header + request)
        response = netlink.recv(4096)
    if NETLINK_HEADER.unpack_from(response)[1] != SOCK_DIAG_BY_FAMILY:
        return None
    return str(struct.unpack_from("=I", response, NETLINK_HEADER.size + INODE_OFFSET)[0])


def owns_socket(pid: int, inode: str) -> bool:
    """Returns True if a process has this socket open."""
    try:
        for name in os.listdir(f"/proc/{pid}/fd"):
            try:
                if os.readlink(f"/proc/{pid}/fd/{name}") == f"socket:[{inode}]":
                    return True
            except OSError:
                continue
    except OSError:
        pass
    return False


class SendBuffer:
    """The bytes that one side of a connection has sent, but that the proxy hasn't forwarded yet."""

    def __init__(self):
        self.delayed_bytes = b""
        self.eof = False
        self.changed = asyncio.Event()


class Connection:
    """A connection through the proxy."""

    def __init__(self, dialer: str, target: str):
        self.dialer = dialer
        self.target = target
        self.released: set = set()  # (sender, receiver) pairs that are forwarded even while the link is cut
        self.buffers = {(dialer, target): SendBuffer(), (target, dialer): SendBuffer()}
        self.recent_bytes = b""  # the bytes most recently forwarded from the dialer

    @property
    def is_open(self) -> bool:
        """Returns True if neither side has closed the connection."""
        return not any(buffer.eof for buffer in self.buffers.values())

    def delayed_bytes(self, sender: str, receiver: str) -> bytes:
        """Returns the delayed bytes from `sender` to `receiver`."""
        buffer = self.buffers.get((sender, receiver))
        return buffer.delayed_bytes if buffer else b""


class PeerProxy:
    """Proxies all peer connections of one cluster, using an event loop on a background thread."""

    def __init__(self, pids: Callable[[], dict]):
        self._pids = pids  # name -> pid of the running nodes
        self._cut_links: set = set()  # (sender, receiver) pairs
        self._delayed_markers: dict = {}  # (sender, receiver) -> bytes
        self.replacements: dict = {}  # sender -> (old, new): bytes to replace, of equal length
        self.round_trip_s = 0.0  # may only grow while there is traffic, or bytes would overtake each other
        self.delays_s: dict = {}  # sender -> a further delay of its bytes
        self.bytes_per_s: dict = {}  # receiver -> the rate at which each connection to it is read
        self.closed_connections: list = []  # the dialer and the target of each connection that reached a node
        self._connections: list = []
        self._changed: asyncio.Condition | None = None
        self._servers: list = []
        self._tasks: set = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True, name="peer-proxy")
        self._thread.start()
        self._run_on_loop(self._init_condition())

    def _run_on_loop(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(10)

    async def _init_condition(self) -> None:
        self._changed = asyncio.Condition()

    def add(self, name: str, listen_port: int, target_port: int) -> None:
        """Starts the proxy for a node's peer port."""

        async def listen():
            async def accept(reader, writer):
                task = asyncio.current_task()
                self._tasks.add(task)
                try:
                    await self._serve(name, target_port, reader, writer)
                except asyncio.CancelledError:
                    pass
                finally:
                    self._tasks.discard(task)

            self._servers.append(await asyncio.start_server(accept, "127.0.0.1", listen_port))

        self._run_on_loop(listen())

    def cut(self, a: str, b: str) -> None:
        """Cuts the link between two nodes until `heal` is called."""
        self._run_on_loop(self._set_cut_links(self._cut_links | {(a, b), (b, a)}))

    def isolate(self, name: str, others) -> None:
        """Cuts the links between a node and the others."""
        for other in others:
            self.cut(name, other)

    def delay(self, sender: str, receiver: str) -> None:
        """Delays everything that one node sends to another until `heal` is called."""
        self._run_on_loop(self._set_cut_links(self._cut_links | {(sender, receiver)}))

    def delay_containing(self, marker: bytes, sender: str, receiver: str) -> None:
        """Until `heal` is called, delays each connection on which `sender` sends `marker` to `receiver`."""
        self._delayed_markers[sender, receiver] = marker

    def delayed_bytes(self, sender: str, receiver: str) -> dict:
        """Returns the delayed bytes from `sender` to `receiver` on each connection."""
        return {conn: delayed for conn in list(self._connections) if (delayed := conn.delayed_bytes(sender, receiver))}

    def find_connection(self, marker: bytes, sender: str, receiver: str) -> Connection | None:
        """Returns the connection on which `sender` recently sent `marker` to `receiver`."""
        candidates = (conn for conn in self._connections if (conn.dialer, conn.target) == (sender, receiver))
        return next((conn for conn in candidates if marker in conn.recent_bytes), None)

    def release(self, connection: Connection, sender: str, receiver: str) -> None:
        """Resumes forwarding on a single connection. The link's other connections stay blocked."""

        async def unblock():
            async with self._changed:
                connection.released.add((sender, receiver))
                self._changed.notify_all()

        self._run_on_loop(unblock())

    def heal(self) -> None:
        """Heals all links."""
        self._delayed_markers = {}
        self._run_on_loop(self._set_cut_links(set()))
        # Otherwise a connection that `release` has resumed would ignore the next cut.
        for connection in list(self._connections):
            connection.released.clear()

    async def _set_cut_links(self, cut: set) -> None:
        async with self._changed:
            self._cut_links = cut
            self._changed.notify_all()

    async def _wait_until_unblocked(self, connection: Connection, *links) -> None:
        def is_unblocked():
            markers = self._delayed_markers
            if any(link in markers and markers[link] in connection.delayed_bytes(*link) for link in links):
                return False
            return all(link not in self._cut_links or link in connection.released for link in links)

        if not is_unblocked():
            async with self._changed:
                await self._changed.wait_for(is_unblocked)

    def _find_dialer(self, writer) -> str | None:
        local_port, remote_port = writer.get_extra_info("sockname")[1], writer.get_extra_info("peername")[1]
        inode = socket_inode(remote_port, local_port)
        if inode is None:
            return None
        return next((name for name, pid in self._pids().items() if owns_socket(pid, inode)), None)

    async def _serve(self, target: str, target_port: int, reader, writer) -> None:
        dialer = self._find_dialer(writer) or UNKNOWN_DIALER
        if dialer == target:
            # A node that checks in also calls its own address. The two directions need different names.
            dialer = f"{target} (caller)"
        outbound, inbound = (dialer, target), (target, dialer)
        connection = Connection(dialer, target)
        self._connections.append(connection)
        upstream = None
        try:
            await self._wait_until_unblocked(connection, outbound)
            upstream_reader, upstream = await asyncio.open_connection("127.0.0.1", target_port)
            receiving = [
                self._receive(connection, outbound, reader),
                self._receive(connection, inbound, upstream_reader),
            ]
            sending = [self._send(connection, outbound, upstream), self._send(connection, inbound, writer)]
            receiving, sending = (list(map(asyncio.ensure_future, group)) for group in (receiving, sending))
            try:
                await asyncio.wait(sending, return_when=asyncio.FIRST_COMPLETED)
            finally:
                self.closed_connections.append(outbound)
                for task in receiving + sending:
                    task.cancel()
                await asyncio.gather(*receiving, *sending, return_exceptions=True)
        except OSError:
            pass  # the target is down; the dialer sees the connection close, as it would without the proxy
        finally:
            # While the link is cut, the other side must not learn that the connection was closed.
            await self._wait_until_unblocked(connection, outbound, inbound)
            self._connections.remove(connection)
            for side in (writer, upstream):
                if side is not None:
                    side.transport.abort()

    async def _receive(self, connection: Connection, link: tuple, reader) -> None:
        """Buffers incoming bytes. Keeps reading while the link is cut, so that checks can inspect the delayed bytes."""
        buffer = connection.buffers[link]

        def arrive(data: bytes) -> None:
            buffer.delayed_bytes += data
            buffer.eof = not data
            buffer.changed.set()

        def transmit(data: bytes) -> None:
            if delay_s := self.round_trip_s / 2 + self.delays_s.get(link[0], 0):
                self._loop.call_later(delay_s, arrive, data)
            else:
                arrive(data)

        try:
            while data := await reader.read(CHUNK_BYTES):
                replacement = self.replacements.get(link[0])
                transmit(data.replace(*replacement) if replacement else data)
                if rate := self.bytes_per_s.get(link[1]):
                    await asyncio.sleep(len(data) / rate)
        except OSError:
            pass
        transmit(b"")

    async def _send(self, connection: Connection, link: tuple, writer) -> None:
        buffer = connection.buffers[link]
        try:
            while buffer.delayed_bytes or not buffer.eof:
                await buffer.changed.wait()
                buffer.changed.clear()
                await self._wait_until_unblocked(connection, link)
                data, buffer.delayed_bytes = buffer.delayed_bytes, b""
                if link[0] == connection.dialer:
                    connection.recent_bytes = (connection.recent_bytes + data)[-CHUNK_BYTES:]
                writer.write(data)
                await writer.drain()
        except OSError:
            return

    def close(self) -> None:
        """Closes all listeners and connections, and stops the background thread."""

        async def shut_down():
            self._delayed_markers = {}
            await self._set_cut_links(set())
            for server in self._servers:
                server.close()
            for task in list(self._tasks):
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

        self._run_on_loop(shut_down())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(5)
        self._loop.close()


@contextmanager
def slow_link(port: int, delay_s: float = 0, bytes_per_s: int | None = None):
    """Provides the endpoint of a proxy that delays or throttles the responses of a client port."""
    with closing(PeerProxy(dict)) as proxy:
        proxy.delays_s["node"], proxy.bytes_per_s[UNKNOWN_DIALER] = delay_s, bytes_per_s
        proxy.add("node", own_port := free_port(), port)
        yield f"127.0.0.1:{own_port}"
