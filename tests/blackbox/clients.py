"""The clients that make the history. Each stays with one server, even while that server is cut off."""

import itertools
import random
import threading
import traceback
from collections import Counter

from etcd3 import etcdrpc

from prove.stubs import pb

from .connections import ABSENT, CALL_ERRORS, SERVICE, TIMEOUT_S, Etcd, Grpc, ZooKeeper
from .history import OK, REFUSED, UNKNOWN

MAX_PAUSE_S = 0.06
PAUSE_AFTER_ERROR_S = 0.2


class Client(threading.Thread):
    """Repeats `step`. It reconnects after an error, and when the credentials have changed."""

    # The operations of which the history must have successful calls.
    required_ops = ()

    def __init__(self, workload, connection_type, server, role):
        self.protocol = connection_type.protocol
        super().__init__(name=f"{self.protocol}@{server}/{role}", daemon=True)
        self.workload, self.connection_type, self.server = workload, connection_type, server
        self.rng = random.Random(f"{workload.seed} {self.name}")
        self.stopping = threading.Event()
        self.connection = self.credentials = None
        self.steps = 0
        self.last_error = None

    def run(self):
        try:
            while not self.stopping.is_set():
                is_done = self.attempt(self.step)
                self.steps += is_done
                self.stopping.wait(self.rng.uniform(0, MAX_PAUSE_S) if is_done else PAUSE_AFTER_ERROR_S)
            self.disconnect()
        except Exception:
            self.workload.crashes.append(f"{self.name} has crashed: {traceback.format_exc()}")

    def attempt(self, action):
        """Runs an action with a connection. Returns False if a call has failed."""
        deployment = self.workload.deployment
        try:
            if self.credentials is not deployment.credentials:
                self.disconnect()
            if not self.connection:
                self.credentials = deployment.credentials
                port = deployment.port(self.server, self.protocol)
                self.connection = self.connection_type(port, self.credentials)
            action()
        except CALL_ERRORS as error:
            self.last_error = " ".join(repr(error).split())[:300]
            # A new session would need a quorum, so an agent that is cut off would get no more calls.
            if not (isinstance(self.connection, ZooKeeper) and self.connection.client.connected):
                self.disconnect()
            return False
        return True

    def disconnect(self):
        connection, self.connection = self.connection, None
        if connection:
            connection.close()

    def record(self, key, op, value=None, expected=None):
        return self.workload.history.record(self.name, key, op, value, expected)


class KeySeries:
    """Keys that clients write one after the other. The search is exponential in the number of a key's writes with an
    unknown result, so the next key takes over after a few of those."""

    MAX_WRITES = 60
    MAX_UNKNOWN_WRITES = 4

    def __init__(self, prefix):
        self.prefix = prefix
        self.keys = [f"{prefix}0"]
        self._results = Counter()
        self._lock = threading.Lock()

    def count_write(self, call):
        with self._lock:
            if call.key == self.keys[-1]:
                self._results[call.result] += 1
                if self._results.total() >= self.MAX_WRITES or self._results[UNKNOWN] >= self.MAX_UNKNOWN_WRITES:
                    self.keys.append(f"{self.prefix}{len(self.keys)}")
                    self._results.clear()


class RegisterClient(Client):
    """Reads and writes the newest key of a series, and sometimes reads an older one."""

    def __init__(self, workload, connection_type, server, role, series, writes):
        super().__init__(workload, connection_type, server, role)
        self.series, self.writes = series, writes
        self.required_ops = {"read", *writes} - {"delete"}
        self.values = (f"{self.name}#{number}" for number in itertools.count())
        self.last_read = (None, ABSENT)
        # After an error, only a read is tried, or a dead server would use up the keys.
        self.may_write = False

    def step(self):
        may_write, self.may_write = self.may_write, False
        keys, draw = self.series.keys, self.rng.random()
        if may_write and draw < 0.5:
            self.write(keys[-1], self.rng.choice(self.writes))
        else:
            self.read(keys[-1] if draw < 0.9 else self.rng.choice(keys[-3:] if draw < 0.97 else keys))
        self.may_write = True

    def read(self, key):
        with self.record(key, "read") as call:
            self.last_read = key, self.connection.read(key, self.workload.reads_are_stale)
            call.value, call.result = self.last_read[1][0], OK

    def write(self, key, op):
        if op == "swap" and self.last_read[0] != key:
            self.read(key)
        seen = self.last_read[1] if op == "swap" else ABSENT
        op, value = ("write", None) if op == "delete" else (op, next(self.values))
        try:
            with self.record(key, op, value, seen[0]) as call:
                if op == "write":
                    self.connection.write(key, value)
                    call.result = OK
                elif op == "swap":
                    call.result = OK if self.connection.swap(key, seen, value) else REFUSED
                else:
                    call.result = OK if self.connection.replace(key, value) else REFUSED
        finally:
            self.series.count_write(call)
        if op == "swap":
            self.last_read = (None, ABSENT)


class LeaseClient(Client):
    """Keeps a few leases with an instance each. It renews each for a while, and then looks it up until it is gone."""

    LEASES = 3
    required_ops = ("grant", "renew", "look up")

    def __init__(self, workload, server):
        super().__init__(workload, Grpc, server, "leases")
        self.leases = {}  # id -> the TTL, and the time of the last renewal that is planned

    def step(self):
        if len(self.leases) < self.LEASES:
            self.grant(self.rng.randint(2, 6))
            return
        lease = self.rng.choice(list(self.leases))
        ttl_s, renew_until_ns = self.leases[lease]
        is_renewal = self.workload.history.now_ns() < renew_until_ns
        with self.record(f"lease {lease}", "renew" if is_renewal else "look up", ttl_s) as call:
            call.result = self.renew(lease) if is_renewal else self.look_up(lease)
        if call.result == REFUSED:
            del self.leases[lease]

    def grant(self, ttl_s):
        connection = self.connection
        with self.record("lease", "grant", ttl_s) as call:
            request = pb.GrantLeaseRequest(ttl={"seconds": ttl_s})
            lease = connection.call(connection.leases.GrantLease, request).lease.lease_id
            call.key, call.result = f"lease {lease}", OK
        self.leases[lease] = ttl_s, call.end_ns + self.rng.uniform(0, 4e9)
        connection.register(f"leased-{lease}", "leased", "LEASE_NOT_FOUND", lease_id=lease)

    def renew(self, lease):
        (result,) = self.connection.call(self.connection.leases.Renew, pb.RenewRequest(lease_ids=[lease])).results
        return {pb.RenewResult.RENEWED: OK, pb.RenewResult.NOT_FOUND: REFUSED}.get(result.outcome, UNKNOWN)

    def look_up(self, lease):
        request = pb.GetLeaseRequest(lease_id=lease)
        return OK if self.connection.call(self.connection.leases.GetLease, request, "LEASE_NOT_FOUND") else REFUSED


class LockClient(Client):
    """Contends for a lock with etcd's recipe: the key with the lowest `create_revision` holds it, and that revision is
    the fencing token. A holder releases the lock, or goes on using it without renewals until it has lost it."""

    LOCK = f"{SERVICE}/lock/"
    TTL_S = 3
    required_ops = ("hold",)

    def __init__(self, workload, server):
        super().__init__(workload, Etcd, server, "lock")
        self.key = None
        self.releases = False

    def step(self):
        client = self.connection.client
        if not self.key:
            lease = client.lease(self.TTL_S).id
            self.key, self.releases = f"{self.LOCK}{lease:x}".encode(), self.rng.random() < 0.95
            client.put(self.key, self.name, lease)
        request = etcdrpc.RangeRequest(
            key=self.LOCK.encode(), range_end=f"{self.LOCK[:-1]}0".encode(), serializable=self.workload.reads_are_stale
        )
        with self.record(self.LOCK, "hold") as call:
            entries = client.kvstub.Range(request, TIMEOUT_S, metadata=client.metadata).kvs
            tokens = {entry.key: entry.create_revision for entry in entries}
            call.value = tokens.get(self.key)
            call.result = OK if call.value and call.value == min(tokens.values()) else REFUSED
        if call.value is None:
            self.key = None
        elif call.result == OK and self.releases:
            client.delete(self.key)
            self.key = None
