"""A TCP proxy in front of the peer port of every node, which can cut and heal the links between single nodes.

The proxy finds the node that has opened a connection in the kernel's socket table, so the nodes needn't know about the
proxy. A cut link behaves like an unplugged cable: connections stay open, but no bytes arrive. New connections are
accepted without a response. When the link is healed, the delayed bytes are delivered.
"""

from __future__ import annotations

import asyncio
import os
import threading
from typing import Callable

CHUNK_BYTES = 64 << 10


def socket_inode(local_port: int, remote_port: int) -> str | None:
    """Returns the inode of the loopback socket with these ports, from /proc/net/tcp."""
    wanted = (f"{local_port:04X}", f"{remote_port:04X}")
    with open("/proc/net/tcp", encoding="ascii") as table:
        for line in table.readlines()[1:]:
            columns = line.split()
            if (columns[1].split(":")[1], columns[2].split(":")[1]) == wanted:
                return columns[9]
    return None


def owns_socket(pid: int, inode: str) -> bool:
    """Returns whether a process has this socket open."""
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


class Direction:
    """The bytes that one side of a connection has sent, but that the proxy hasn't forwarded yet."""

    def __init__(self):
        self.waiting = b""
        self.ended = False
        self.changed = asyncio.Event()


class Connection:
    """A connection through the proxy."""

    def __init__(self, opener: str, target: str):
        self.opener = opener
        self.target = target
        self.released: set = set()  # {(from, to)}: these bytes are forwarded even if the link is cut
        self.directions = {(opener, target): Direction(), (target, opener): Direction()}
        self.passed = b""  # the last bytes from the opener

    @property
    def is_open(self) -> bool:
        """Returns whether neither side has closed the connection."""
        return not any(direction.ended for direction in self.directions.values())

    def waiting(self, sender: str, receiver: str) -> bytes:
        """Returns the bytes from one node to another that are held back."""
        direction = self.directions.get((sender, receiver))
        return direction.waiting if direction else b""


class Links:
    """The proxies of one cluster. They run on a separate thread."""

    def __init__(self, pids: Callable[[], dict]):
        self._pids = pids  # name -> pid of the running nodes
        self._cut: set = set()  # {(from, to)}
        self._open: list = []
        self._changed: asyncio.Condition | None = None
        self._servers: list = []
        self._tasks: set = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True, name="links")
        self._thread.start()
        self._on_loop(self._begin())

    def _on_loop(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(10)

    async def _begin(self) -> None:
        self._changed = asyncio.Condition()

    def add(self, name: str, listen_port: int, target_port: int) -> None:
        """Starts the proxy for a node's peer port."""

        async def begin():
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

        self._on_loop(begin())

    def cut(self, a: str, b: str) -> None:
        """Cuts the link between two nodes until `heal` is called."""
        self._on_loop(self._set(self._cut | {(a, b), (b, a)}))

    def cut_off(self, name: str, others) -> None:
        """Cuts the links between a node and the others."""
        for other in others:
            self.cut(name, other)

    def hold(self, sender: str, receiver: str) -> None:
        """Delays everything that one node sends to another until `heal` is called."""
        self._on_loop(self._set(self._cut | {(sender, receiver)}))

    def waiting(self, sender: str, receiver: str) -> dict:
        """Returns the bytes from one node to another that are held back, by connection."""
        return {each: held for each in list(self._open) if (held := each.waiting(sender, receiver))}

    def carrying(self, marker: bytes, sender: str, receiver: str) -> Connection | None:
        """Returns the connection on which one node has recently sent these bytes to another."""
        ours = (each for each in self._open if (each.opener, each.target) == (sender, receiver))
        return next((each for each in ours if marker in each.passed), None)

    def release(self, connection: Connection, sender: str, receiver: str) -> None:
        """Forwards the bytes of a single connection, while the link is still cut."""

        async def let():
            async with self._changed:
                connection.released.add((sender, receiver))
                self._changed.notify_all()

        self._on_loop(let())

    def heal(self) -> None:
        """Heals all links."""
        self._on_loop(self._set(set()))

    async def _set(self, cut: set) -> None:
        async with self._changed:
            self._cut = cut
            self._changed.notify_all()

    async def _passable(self, connection: Connection, *ways) -> None:
        def passes():
            return all(way not in self._cut or way in connection.released for way in ways)

        if not passes():
            async with self._changed:
                await self._changed.wait_for(passes)

    def _opener(self, writer) -> str | None:
        ours, theirs = writer.get_extra_info("sockname")[1], writer.get_extra_info("peername")[1]
        inode = socket_inode(theirs, ours)
        if inode is None:
            return None
        return next((name for name, pid in self._pids().items() if owns_socket(pid, inode)), None)

    async def _serve(self, target: str, target_port: int, reader, writer) -> None:
        opener = self._opener(writer) or "?"
        there, back = (opener, target), (target, opener)
        connection = Connection(opener, target)
        self._open.append(connection)
        onward = None
        try:
            await self._passable(connection, there)
            onward_reader, onward = await asyncio.open_connection("127.0.0.1", target_port)
            receiving = [self._receive(connection, there, reader), self._receive(connection, back, onward_reader)]
            sending = [self._send(connection, there, onward), self._send(connection, back, writer)]
            receiving, sending = (list(map(asyncio.ensure_future, each)) for each in (receiving, sending))
            try:
                await asyncio.wait(sending, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in receiving + sending:
                    task.cancel()
                await asyncio.gather(*receiving, *sending, return_exceptions=True)
        except OSError:
            pass  # the node isn't running, so its peer sees a closed connection, as without a proxy
        finally:
            # While the link is cut, the other side must not learn that the connection was closed.
            await self._passable(connection, there, back)
            self._open.remove(connection)
            for side in (writer, onward):
                if side is not None:
                    side.transport.abort()

    async def _receive(self, connection: Connection, way: tuple, reader) -> None:
        """Continues to read while the link is cut, so that a check can search the delayed bytes for a request."""
        direction = connection.directions[way]
        try:
            while data := await reader.read(CHUNK_BYTES):
                direction.waiting += data
                direction.changed.set()
        except OSError:
            pass
        direction.ended = True
        direction.changed.set()

    async def _send(self, connection: Connection, way: tuple, writer) -> None:
        direction = connection.directions[way]
        try:
            while direction.waiting or not direction.ended:
                await direction.changed.wait()
                direction.changed.clear()
                await self._passable(connection, way)
                data, direction.waiting = direction.waiting, b""
                if way[0] == connection.opener:
                    connection.passed = (connection.passed + data)[-CHUNK_BYTES:]
                writer.write(data)
                await writer.drain()
        except OSError:
            return

    def close(self) -> None:
        """Stops all proxies and the thread."""

        async def end():
            await self._set(set())
            for server in self._servers:
                server.close()
            for task in list(self._tasks):
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

        self._on_loop(end())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(5)
        self._loop.close()
