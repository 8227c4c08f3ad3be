"""Connections for four protocols, with one interface for a key. None uses Roster's libraries, or retries a call.

`read` returns the value and the version, or two Nones. `swap` takes such a pair. Every value is written only once, so a
comparison of versions is one of values.
"""

from dataclasses import dataclass
from pathlib import Path

import consul
import etcd3
import grpc
import requests
from etcd3 import etcdrpc
from kazoo import exceptions as zookeeper
from kazoo.client import KazooClient
from kazoo.handlers.threading import KazooTimeoutError

from prove.client import parse_error
from prove.stubs import pb

HOST = "127.0.0.1"
TIMEOUT_S = 3
SERVICE = "black-box"
ABSENT = (None, None)
# Without a pool of its own, a new channel would share the connection and the backoff of an old one.
GRPC_OPTIONS = [
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.max_receive_message_length", -1),
]
# The errors that leave the result of a call unknown. Any other exception is a bug in the check.
CALL_ERRORS = (
    grpc.RpcError,
    etcd3.Etcd3Exception,
    consul.ConsulException,
    requests.RequestException,
    zookeeper.KazooException,
    KazooTimeoutError,
)


@dataclass(frozen=True, eq=False)
class Credentials:
    ca: Path | None = None
    token: str | None = None


class Grpc:
    """Stubs that are generated from proto/. A key is the id of a permanent instance, and the value is its version."""

    protocol = "grpc"

    def __init__(self, port, credentials):
        trust = grpc.ssl_channel_credentials(credentials.ca.read_bytes())
        self.channel = grpc.secure_channel(f"{HOST}:{port}", trust, GRPC_OPTIONS)
        self.registry, self.leases = pb.RegistryStub(self.channel), pb.LeasesStub(self.channel)
        self.metadata = [("authorization", f"Bearer {credentials.token}")]

    def call(self, method, request, refusal=None):
        """Returns the response, or None after an error with the reason `refusal`."""
        try:
            return method(request, timeout=TIMEOUT_S, metadata=self.metadata)
        except grpc.RpcError as error:
            if refusal and parse_error(error).reason == refusal:
                return None
            raise

    def register(self, key, value, refusal=None, **options):
        instance = pb.Instance(key=pb.InstanceKey(service=SERVICE, id=key), address=HOST, version=value)
        return self.call(self.registry.Register, pb.RegisterRequest(instance=instance, **options), refusal)

    def read(self, key, stale):
        options = pb.ReadOptions(consistency="STALE" if stale else "LINEARIZABLE")
        request = pb.GetRequest(key=pb.InstanceKey(service=SERVICE, id=key), read=options)
        response = self.call(self.registry.Get, request, "INSTANCE_NOT_FOUND")
        return (response.instance.version, response.instance.mod_revision) if response else ABSENT

    def write(self, key, value):
        if value is None:
            self.call(self.registry.Deregister, pb.DeregisterRequest(key=pb.InstanceKey(service=SERVICE, id=key)))
        else:
            self.register(key, value, permanent=True)

    def swap(self, key, seen, value):
        return bool(self.register(key, value, "REVISION_MISMATCH", permanent=True, expected_mod_revision=seen[1] or 0))

    def close(self):
        self.channel.close()


class Etcd:
    """python-etcd3, with a token as its password."""

    protocol = "etcd"
    # `Authenticate` needs a quorum. Without these, a client couldn't reconnect to a node that is cut off.
    _sessions = {}

    def __init__(self, port, credentials):
        session = self._sessions.get(credentials)
        login = {"user": SERVICE, "password": credentials.token} if credentials.token and not session else {}
        self.client = etcd3.client(HOST, port, credentials.ca, timeout=TIMEOUT_S, grpc_options=GRPC_OPTIONS, **login)
        self.client.metadata = self._sessions[credentials] = session or self.client.metadata
        # The client would send the token twice.
        self.client.call_credentials = None

    def read(self, key, stale):
        # `get` ignores its argument `serializable`.
        request = etcdrpc.RangeRequest(key=key.encode(), serializable=stale)
        found = self.client.kvstub.Range(request, TIMEOUT_S, metadata=self.client.metadata).kvs
        return (found[0].value.decode(), found[0].mod_revision) if found else ABSENT

    def write(self, key, value):
        if value is None:
            self.client.delete(key)
        else:
            self.client.put(key, value)

    def swap(self, key, seen, value):
        compare = self.client.transactions
        return self._put_if(compare.version(key) == 0 if seen == ABSENT else compare.value(key) == seen[0], key, value)

    def replace(self, key, value):
        return self._put_if(self.client.transactions.version(key) > 0, key, value)

    def _put_if(self, condition, key, value):
        return self.client.transaction([condition], [self.client.transactions.put(key, value)], [])[0]

    def close(self):
        self.client.close()


class Consul:
    """py-consul, which reads with `?consistent`."""

    protocol = "consul"

    def __init__(self, port, credentials):
        self.client = consul.Consul(
            HOST, port, scheme="https", verify=str(credentials.ca), connections_timeout=TIMEOUT_S
        )
        self.client.token = credentials.token
        self.client.http.session.trust_env = False

    def read(self, key, stale):
        _, entry = self.client.kv.get(key, consistency="stale" if stale else "consistent")
        return (entry["Value"].decode(), entry["ModifyIndex"]) if entry else ABSENT

    def write(self, key, value):
        if not (self.client.kv.delete(key) if value is None else self.client.kv.put(key, value)):
            raise AssertionError(f"an unconditional write of {key} was refused")

    def swap(self, key, seen, value):
        return self.client.kv.put(key, value, cas=seen[1] or 0)

    def close(self):
        self.client.http.session.close()


class ZooKeeper:
    """kazoo, which calls `sync` before a read. A node is named by the key in which Roster stores its data.

    Nodes must not be deleted, because their versions would start again.
    """

    protocol = "zookeeper"
    KEY_PREFIX = "/zookeeper/nodes"

    def __init__(self, port, credentials):
        password = [("digest", f"{SERVICE}:{credentials.token}")]
        self.client = KazooClient(f"{HOST}:{port}", use_ssl=True, ca=str(credentials.ca), auth_data=password)
        self.client.start(TIMEOUT_S)
        try:
            self.client.ensure_path_async(f"/{SERVICE}").get(timeout=TIMEOUT_S)
        except CALL_ERRORS:
            self.close()
            raise

    def read(self, key, stale):
        path = key.removeprefix(self.KEY_PREFIX)
        if not stale:
            self.client.sync_async(path).get(timeout=TIMEOUT_S)
        try:
            data, stat = self.client.get_async(path).get(timeout=TIMEOUT_S)
        except zookeeper.NoNodeError:
            return ABSENT
        return data.decode(), stat.version

    def swap(self, key, seen, value):
        if seen != ABSENT:
            return self.replace(key, value, seen[1])
        try:
            self.client.create_async(key.removeprefix(self.KEY_PREFIX), value.encode()).get(timeout=TIMEOUT_S)
        except zookeeper.NodeExistsError:
            return False
        return True

    def replace(self, key, value, version=-1):
        try:
            self.client.set_async(key.removeprefix(self.KEY_PREFIX), value.encode(), version).get(timeout=TIMEOUT_S)
        except (zookeeper.NoNodeError, zookeeper.BadVersionError):
            return False
        return True

    def close(self):
        self.client.stop()
        self.client.close()
