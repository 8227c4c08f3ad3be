"""Runs `roster import`, and reads and writes both sides through etcd's API."""

import json
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc

from clients.etcd_keys import OPERATIONS_PER_TXN, _stubs
from prove.checks import poll
from prove.client import CHANNEL_OPTIONS
from prove.cluster import child_env

TIMEOUT_S = 60
LARGE_TIMEOUT_S = 900


def until(description, probe, timeout_s=TIMEOUT_S):
    return poll(description, probe, timeout_s, 0.1)


class Import:
    """One import, which can be run many times with the same journal."""

    def __init__(self, harness, cluster, *arguments):
        self.harness = harness
        self.state_dir = harness.new_dir("state")
        self.command = [harness.binary, "import", *arguments, "--endpoints", cluster.endpoints, "-o", "json"]
        self.env = child_env(XDG_STATE_HOME=str(self.state_dir))
        if cluster.client_ca:
            self.env |= {"ROSTER_CA": str(cluster.client_ca), "ROSTER_TOKEN": cluster.token}

    def _run(self, flags, code):
        command = [*self.command, *flags]
        result = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=120, check=False)
        assert result.returncode == code, result.stdout + result.stderr
        return result

    def run(self, *flags, code=0):
        """Returns the report."""
        return json.loads(self._run(flags, code).stdout)

    def error(self, *flags, code=1):
        return self._run(flags, code).stderr

    def start(self):
        self.process = self.harness.new_process("import")
        self.process.spawn([*self.command, "--follow"], self.env)
        return self

    def wait_for(self, text, timeout_s=TIMEOUT_S):
        def is_printed():
            assert self.process.alive, self.process.output()
            return text in self.process.output()

        until(f"the import prints {text!r}", is_printed, timeout_s)
        return self

    def follow(self):
        return self.start().wait_for("following")

    def finish(self, timeout_s=TIMEOUT_S):
        """Ends a following import, and returns its report."""
        self.process.signal(signal.SIGINT)
        assert self.process.wait(timeout_s) == 0, self.process.output()[-3000:]
        return json.loads(self.process.output().splitlines()[-1])


def differences(report):
    return {item["name"]: item["result"] for item in report["differences"]}


def prefix_range(prefix):
    return {"key": prefix.encode(), "range_end": (prefix[:-1] + chr(ord(prefix[-1]) + 1)).encode()}


class EtcdClient:
    """A client of one etcd server or Roster node."""

    def __init__(self, address, channel=None):
        self.address = address
        self.pb, services = _stubs()
        channel = channel or grpc.insecure_channel(address, CHANNEL_OPTIONS)
        self.kv = services.KVStub(channel)
        self.leases = services.LeaseStub(channel)
        self.watches = services.WatchStub(channel)

    def range(self, **fields):
        return self.kv.Range(self.pb.RangeRequest(**fields), TIMEOUT_S, wait_for_ready=True)

    def revision(self):
        return self.range(key=b"\0").header.revision

    def get(self, key):
        return next(iter(self.range(key=key.encode()).kvs), None)

    def count(self, prefix):
        return self.range(**prefix_range(prefix), count_only=True).count

    def scan(self, prefix):
        bounds = prefix_range(prefix)
        while True:
            page = self.range(**bounds, limit=5000)
            yield from page.kvs
            if not page.more:
                return
            bounds["key"] = page.kvs[-1].key + b"\0"

    def values(self, prefix):
        return {kv.key.decode(): kv.value.decode() for kv in self.scan(prefix)}

    def dump(self, prefix):
        """Returns all that an import must preserve."""
        return {kv.key: (kv.value, kv.lease, kv.create_revision, kv.version) for kv in self.scan(prefix)}

    def put(self, key, value="", lease=0):
        key, value = (text.encode(errors="surrogateescape") for text in (key, value))
        return self.kv.Put(self.pb.PutRequest(key=key, value=value, lease=lease), TIMEOUT_S).header.revision

    def fill(self, prefix, count):
        for start in range(0, count, OPERATIONS_PER_TXN):
            numbers = range(start, min(count, start + OPERATIONS_PER_TXN))
            puts = [{"request_put": {"key": f"{prefix}{n}".encode(), "value": b"%064d" % n}} for n in numbers]
            self.kv.Txn(self.pb.TxnRequest(success=puts), TIMEOUT_S)

    def delete(self, key):
        return self.kv.DeleteRange(self.pb.DeleteRangeRequest(key=key.encode()), TIMEOUT_S).header.revision

    def compact(self):
        self.kv.Compact(self.pb.CompactionRequest(revision=self.revision()), TIMEOUT_S)

    def grant(self, ttl, lease=0):
        return self.leases.LeaseGrant(self.pb.LeaseGrantRequest(ttl=ttl, id=lease), TIMEOUT_S).id

    def revoke(self, lease):
        self.leases.LeaseRevoke(self.pb.LeaseRevokeRequest(id=lease), TIMEOUT_S)

    def renew(self, lease):
        return next(self.leases.LeaseKeepAlive(iter([self.pb.LeaseKeepAliveRequest(id=lease)]), TIMEOUT_S)).ttl

    def granted_ttl(self, lease):
        return self.leases.LeaseTimeToLive(self.pb.LeaseTimeToLiveRequest(id=lease), TIMEOUT_S).granted_ttl

    def outwait(self, seconds):
        """Waits until this much lease time has passed."""
        lease = self.grant(seconds)
        until("a lease expires", lambda: not self.granted_ttl(lease))

    def events(self, prefix, start, last_key):
        """Returns the events from a revision up to one of `last_key`, or None if they are compacted."""
        request = self.pb.WatchRequest(create_request={**prefix_range(prefix), "start_revision": start})
        events = []
        for response in self.watches.Watch(iter([request]), TIMEOUT_S):
            if response.compact_revision:
                return None
            events += [(event.type, event.kv.key.decode(), event.kv.value.decode()) for event in response.events]
            if events and events[-1][1] == last_key:
                break
        return events


@contextmanager
def repeating(action, interval_s):
    """Calls `action` again and again in the background, and raises its error at the end."""
    stop = threading.Event()

    def repeat():
        action()
        while not stop.wait(interval_s):
            action()

    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        result.result()


def kill_leader(cluster):
    """Kills the leader with SIGKILL, and starts it again once there is another."""
    cluster.leader(timeout_s=TIMEOUT_S).kill()
    cluster.leader(timeout_s=TIMEOUT_S)
    cluster.heal()
