"""The clients that the ZooKeeper checks share."""

from __future__ import annotations

import logging
import socket
import struct
from contextlib import contextmanager

from kazoo.client import KazooClient
from kazoo.protocol.serialization import Connect, ReplyHeader, Watch

from prove.checks import assert_equal, require

from ..agent import Agent
from ..mounted import TIMEOUT_S, value_of

EVENT_XID = -1
EVENT_TYPES = {1: "CREATED", 2: "DELETED", 3: "CHANGED", 4: "CHILD"}
# kazoo logs a warning for each connection that the checks break.
logging.getLogger("kazoo").setLevel(logging.CRITICAL)


@contextmanager
def connect(*agents: Agent, timeout_s: float = 10, **options):
    """Yields a kazoo client that tries the agents in order. Its attribute `states` lists its changes of state."""
    hosts = ",".join(agent.address("zookeeper") for agent in agents)
    retry = {"max_tries": -1, "max_delay": 0.2}
    options.update(randomize_hosts=False, connection_retry=retry, command_retry=retry)
    client = KazooClient(hosts, timeout_s, **options)
    client.start(TIMEOUT_S)
    client.states = []
    client.add_listener(client.states.append)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def register(client: KazooClient, service: str, address: str, ephemeral: bool = True) -> str:
    """Creates the node of an instance, and returns its path."""
    return client.create(f"/services/{service}/{address}", value_of(address).encode(), ephemeral=ephemeral)


def frame(data: bytes) -> bytes:
    """Prefixes `data` with its length, which is how the protocol encodes both messages and strings."""
    return struct.pack("!i", len(data)) + data


class Connection:
    """A connection without a client library, which would hide the order of messages. `session` is the handshake's
    response."""

    def __init__(self, agent: Agent, timeout_ms: int = 30_000, id: int = 0, password: bytes = bytes(16), zxid: int = 0):
        self.socket = socket.create_connection(("127.0.0.1", agent.ports["zookeeper"]), TIMEOUT_S)
        self.file = self.socket.makefile("rb")
        self.events: list[tuple] = []
        self.zxid = 0
        self.socket.sendall(frame(bytes(Connect(0, zxid, timeout_ms, id, password, False).serialize())))
        self.session = Connect.deserialize(self._receive(), 0)[0]

    def _receive(self) -> bytes:
        length = self.file.read(4)
        require(length, "the agent closed the connection")
        return self.file.read(int.from_bytes(length, "big"))

    def send(self, type: int, body: bytes, xid: int = 1) -> bytes:
        """Sends a request that must succeed, and returns the response. Appends earlier watch events to `events`."""
        self.socket.sendall(frame(struct.pack("!ii", xid, type) + body))
        while True:
            message = self._receive()
            header, offset = ReplyHeader.deserialize(message, 0)
            if header.xid != EVENT_XID:
                assert_equal((header.xid, header.err), (xid, 0), "xid and error")
                require(header.zxid >= self.zxid, f"zxid went back from {self.zxid} to {header.zxid}")
                self.zxid = header.zxid
                return message[offset:]
            event = Watch.deserialize(message, offset)[0]
            self.events.append((EVENT_TYPES[event.type], event.path))

    def call(self, request):
        """Sends one of kazoo's request objects, and returns the decoded response."""
        return request.deserialize(self.send(request.type, bytes(request.serialize())), 0)

    def close(self) -> None:
        """Closes the connection, but not the session."""
        self.file.close()
        self.socket.close()
