"""A ZooKeeper client that exposes error codes and the order of events, and sends the requests that kazoo lacks.

A request is a tuple of an operation's name and its fields, in the protocol's order.
"""

import io
import socket
import struct
from typing import NamedTuple

from kazoo.exceptions import EXCEPTIONS
from kazoo.protocol.serialization import Connect
from kazoo.protocol.states import ZnodeStat

from clients.mounted import TIMEOUT_S
from clients.zookeeper.support import EVENT_TYPES, EVENT_XID, frame

PERSISTENT, EPHEMERAL, SEQUENTIAL, CONTAINER = 0, 1, 2, 4
PERSISTENT_WATCH, RECURSIVE_WATCH = 0, 1
CHILD_WATCHES, DATA_WATCHES, ALL_WATCHES = 1, 2, 3
ANY_VERSION = -1
PING_XID = -2
OPEN_ACL = [(31, "world", "anyone")]
ERRORS = {code: error.__name__.removesuffix("Error") for code, error in EXCEPTIONS.items()}
ERRORS |= {0: "OK", -121: "NoWatcher"}


class Zxid(int):
    """An integer that is encoded in 64 bits."""


class Reader(io.BytesIO):
    def unpack(self, format):
        return struct.unpack(format, self.read(struct.calcsize(format)))

    def integer(self):
        return self.unpack("!i")[0]

    def data(self):
        length = self.integer()
        return None if length < 0 else self.read(length)

    def string(self):
        return self.data().decode()

    def names(self):
        return sorted(self.string() for _ in range(self.integer()))

    def stat(self):
        return ZnodeStat(*self.unpack("!qqqqiiiqiiq"))

    def acl(self):
        return [(self.integer(), self.string(), self.string()) for _ in range(self.integer())]

    def identities(self):
        return [(self.string(), self.string()) for _ in range(self.integer())]

    def fields(self, name):
        return [read(self) for read in OPERATIONS[name][1:]]

    def results(self):
        results = []
        while True:
            code, done, error = self.unpack("!i?i")
            if done:
                return results
            results.append([NAMES[code], ERRORS[error], *self.fields(NAMES[code])])


# The code of each operation, and the fields of its response.
OPERATIONS = {
    "close": (-11,),
    "error": (-1, Reader.integer),
    "create": (1, Reader.string),
    "delete": (2,),
    "exists": (3, Reader.stat),
    "getData": (4, Reader.data, Reader.stat),
    "setData": (5, Reader.stat),
    "getACL": (6, Reader.acl, Reader.stat),
    "setACL": (7, Reader.stat),
    "getChildren": (8, Reader.names),
    "sync": (9, Reader.string),
    "ping": (11,),
    "getChildren2": (12, Reader.names, Reader.stat),
    "check": (13,),
    "multi": (14, Reader.results),
    "create2": (15, Reader.string, Reader.stat),
    "checkWatches": (17,),
    "removeWatches": (18,),
    "createContainer": (19, Reader.string, Reader.stat),
    "createTTL": (21,),
    "multiRead": (22, Reader.results),
    "auth": (100,),
    "setWatches": (101,),
    "getEphemerals": (103, Reader.names),
    "getAllChildrenNumber": (104, Reader.integer),
    "setWatches2": (105,),
    "addWatch": (106, Reader.integer),
    "whoAmI": (107, Reader.identities),
}
NAMES = {code: name for name, (code, *_) in OPERATIONS.items()}


def encode(value):
    match value:
        case None:
            return encode(-1)
        case bool():
            return bytes([value])
        case Zxid():
            return struct.pack("!q", value)
        case int():
            return struct.pack("!i", value)
        case str():
            return frame(value.encode())
        case bytes():
            return frame(value)
        case list():
            return encode((len(value), *value))
        case _:
            return b"".join(map(encode, value))


class Reply(NamedTuple):
    error: str
    fields: list


class Session:
    timeout_ms = 40_000

    def __init__(self, address):
        self.id, self.password = 0, bytes(16)
        self.zxid = Zxid(0)
        self.xid = 0
        self.events = []
        self.connect(address)

    def connect(self, address):
        """Starts the session, or resumes it without its watches."""
        self.socket = socket.create_connection(tuple(address.split(":")), TIMEOUT_S)
        self.file = self.socket.makefile("rb")
        request = Connect(0, self.zxid, self.timeout_ms, self.id, self.password, False)
        self.socket.sendall(frame(bytes(request.serialize())))
        response = Connect.deserialize(self.read_frame(), 0)[0]
        assert response.time_out > 0, "the session has expired"
        self.id, self.password = response.session_id, response.passwd

    def read_frame(self):
        length = self.file.read(4)
        assert length, "the server closed the connection"
        return self.file.read(int.from_bytes(length))

    def encode_request(self, name, *fields):
        if name in ("multi", "multiRead"):
            fields = [(OPERATIONS[inner][0], False, -1, *rest) for inner, *rest in fields] + [(-1, True, -1)]
        self.xid += 1
        return frame(encode((self.xid, OPERATIONS[name][0], *fields)))

    def send(self, *request):
        self.socket.sendall(self.encode_request(*request))

    def pipeline(self, requests):
        """Sends all requests at once, and returns their replies."""
        first_xid = self.xid + 1
        self.socket.sendall(b"".join(self.encode_request(*request) for request in requests))
        return [self.receive(name, xid) for xid, (name, *_) in enumerate(requests, first_xid)]

    def receive(self, name, expected_xid=None):
        """Returns the reply to a request, by default the last, and collects the events that precede it."""
        expected_xid = expected_xid or self.xid
        while True:
            reader = Reader(self.read_frame())
            xid, zxid, error = reader.unpack("!iqi")
            # The agent sends heartbeats during a slow request.
            if xid == PING_XID:
                continue
            if xid != EVENT_XID:
                break
            kind, _state = reader.unpack("!ii")
            self.event_zxid = zxid
            self.events.append((EVENT_TYPES[kind], reader.string()))
        assert xid == expected_xid, f"got xid {xid}, want {expected_xid}"
        assert zxid >= self.zxid, f"the zxid went back from {self.zxid} to {zxid}"
        self.zxid = Zxid(zxid)
        reply = Reply(ERRORS[error], [] if error else reader.fields(name))
        assert not reader.read(), f"the reply to {name} has trailing bytes"
        return reply

    def call(self, name, *fields):
        self.send(name, *fields)
        return self.receive(name)

    def ok(self, *request):
        """Sends a request that must succeed, and returns the fields of its reply."""
        reply = self.call(*request)
        assert reply.error == "OK", f"{request}: {reply.error}"
        return reply.fields

    def take_events(self):
        events, self.events = self.events, []
        return events

    def close(self):
        """Closes the connection, but not the session."""
        self.file.close()
        self.socket.close()
