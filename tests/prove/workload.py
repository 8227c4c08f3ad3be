"""A light mix of well-behaved clients that measures what an operation costs them.

Each node has a writer, a linearizable reader, a lease holder and a watcher. Writes carry request ids, a call fails over
to other nodes until its deadline, and watchers resume after their last position.
"""

from __future__ import annotations

import itertools
import threading
import time
import uuid
from dataclasses import dataclass, field

import grpc

from .checks import CheckFailed, poll, require
from .client import (
    CALL_TIMEOUT_S,
    instance_key,
    key_tuple,
    list_all,
    new_instance,
    parse_error,
    register,
    select_services,
)
from .load import ATTEMPT_TIMEOUT_S, running_clients
from .stubs import pb
from .view import Watcher, differing_keys

CLIENTS_PER_KIND = 3
CALL_PAUSE_S = 0.05
RENEWAL_PAUSE_S = 0.5
RETRY_PAUSE_S = 0.02
SETTLE_TIMEOUT_S = 30.0
RETRIED_CODES = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "RESOURCE_EXHAUSTED")
GRANTS = ("--read", "*", "--write", "kept", "--write", "temporary", "--write", "leased")


@dataclass
class Impact:
    """The effects on the clients during one step. The lists hold a description of each case."""

    calls: int = 0
    failed_calls: list = field(default_factory=list)
    retried_attempts: list = field(default_factory=list)  # includes interrupted watches
    longest_gap_s: float = 0.0  # the longest time that a client has waited for a successful call
    false_expiries: list = field(default_factory=list)
    lost_events: list = field(default_factory=list)  # includes acknowledged writes that no longer exist

    def assert_harmless(self) -> "Impact":
        """Fails if a call failed, a renewed lease ended, or an event was lost."""
        require(self.calls, "no calls were made")
        require(not self.failed_calls, f"{len(self.failed_calls)} failed calls: {self.failed_calls[:3]}")
        require(not self.false_expiries, f"{len(self.false_expiries)} false expiries: {self.false_expiries[:3]}")
        require(not self.lost_events, f"{len(self.lost_events)} lost events: {self.lost_events[:3]}")
        return self

    def __str__(self):
        return (
            f"{len(self.failed_calls)} of {self.calls} calls failed, {len(self.retried_attempts)} retried attempts, "
            f"gap {self.longest_gap_s * 1000:.0f} ms, {len(self.false_expiries)} false expiries, "
            f"{len(self.lost_events)} lost events"
        )


class Client(threading.Thread):
    """Makes one call after another. Stays with its node until an attempt fails."""

    pause_s = CALL_PAUSE_S

    def __init__(self, workload: "Workload", number: int):
        super().__init__(daemon=True, name=f"{type(self).__name__.lower()}-{number}")
        self.workload = workload
        self.number = self.node_index = number
        self.last_call_started_at = 0.0  # of the last call that has ended
        self.last_call_failed = False
        self._waiting_since: float | None = None
        self._stopped = threading.Event()

    def next_call(self):
        """Returns a function that makes one attempt, given a node and a timeout. It raises `CheckFailed` to retry."""
        raise NotImplementedError

    def run(self):
        while not self._stopped.is_set():
            started_at = time.monotonic()
            self._waiting_since = self._waiting_since or started_at
            error = self._call(self.next_call(), started_at + CALL_TIMEOUT_S)
            with self.workload.lock:
                impact = self.workload.impact
                impact.calls += 1
                impact.longest_gap_s = max(impact.longest_gap_s, time.monotonic() - self._waiting_since)
                if error:
                    impact.failed_calls.append(f"{self.name}: {error}")
                else:
                    self._waiting_since = None
            self.last_call_failed, self.last_call_started_at = bool(error), started_at
            self._stopped.wait(self.pause_s)

    def _call(self, attempt, deadline: float) -> str:
        """Returns the last error if the call fails."""
        while True:
            node = self.workload.node(self.node_index)
            timeout = deadline - time.monotonic()
            try:
                attempt(node, min(timeout, ATTEMPT_TIMEOUT_S) if self.workload.retries else timeout)
                return ""
            except CheckFailed as failed:
                error, can_retry = f"{node.name}: {failed}", True
            except grpc.RpcError as rpc_error:
                error, can_retry = f"{node.name}: {parse_error(rpc_error)}", rpc_error.code().name in RETRIED_CODES
            if not (can_retry and self.workload.retries) or self._stopped.wait(RETRY_PAUSE_S):
                return error
            if time.monotonic() >= deadline:
                return error
            self.workload.impact.retried_attempts.append(f"{self.name}: {error}")
            self.node_index += 1

    def stop(self) -> None:
        """Stops the thread after the current attempt."""
        self._stopped.set()
        self.join(CALL_TIMEOUT_S + 5)


class Writer(Client):
    """Registers permanent instances. Two of five calls register and deregister a temporary instance instead."""

    def __init__(self, workload: "Workload", number: int):
        super().__init__(workload, number)
        self._counter = itertools.count()

    def next_call(self):
        count, request_id = next(self._counter), uuid.uuid4().hex
        if count % 5 == 4:
            key = instance_key("temporary", f"{self.number}-{count - 1}")
            removal = pb.DeregisterRequest(key=key, request_id=request_id)
            return lambda node, timeout: node.registry.Deregister(removal, timeout=timeout)
        instance = new_instance("temporary" if count % 5 == 3 else "kept", f"{self.number}-{count}")
        # A write that is applied twice fails, because the instance already exists.
        request = pb.RegisterRequest(instance=instance, permanent=True, expected_mod_revision=0, request_id=request_id)

        def attempt(node, timeout):
            revision = node.registry.Register(request, timeout=timeout).instance.mod_revision
            with self.workload.lock:
                self.workload.highest_revision = max(self.workload.highest_revision, revision)
                if instance.key.service == "kept":
                    self.workload.acknowledged[key_tuple(instance)] = revision

        return attempt


class Reader(Client):
    """Makes linearizable reads. A response that misses an earlier write counts as a failed call."""

    def next_call(self):
        expected = self.workload.highest_revision

        def attempt(node, timeout):
            revision = list_all(node, select_services("leased"), timeout=timeout)[0]
            if revision < expected:
                self.workload.impact.failed_calls.append(f"{node.name} read revision {revision} after {expected}")

        return attempt


class LeaseHolder(Client):
    """Keeps the dedicated lease of one instance alive."""

    pause_s = RENEWAL_PAUSE_S

    def __init__(self, workload: "Workload", number: int, ttl_s: float):
        super().__init__(workload, number)
        self.instance = register(workload.node(number), new_instance("leased", f"{number}"), ttl=ttl_s).instance

    def next_call(self):
        def attempt(node, timeout):
            (result,) = node.leases.Renew(pb.RenewRequest(lease_ids=[self.instance.lease_id]), timeout=timeout).results
            if result.outcome == pb.RenewResult.NOT_FOUND:
                self.report_expiry()
            else:
                require(result.outcome == pb.RenewResult.RENEWED, "the renewal is unconfirmed")

        return attempt

    def report_expiry(self) -> None:
        """Records that the lease has ended."""
        self.workload.report_once("false_expiries", f"lease {self.instance.lease_id} has ended")


class FailoverWatcher(Watcher):
    """A watcher that resumes on the next node whenever its stream ends."""

    def __init__(self, workload: "Workload", number: int):
        super().__init__(workload.node(number), name=f"watcher-{number}")
        self.workload, self.number = workload, number

    def _run_stream(self) -> None:
        if self.stream_count:
            reason = self.stream_errors[-1][1] if self.stream_errors else "the stream ended"
            impact = self.workload.impact
            cases = impact.retried_attempts if self.workload.retries else impact.failed_calls
            cases.append(f"{self.view.name}: {self.node.name}: {reason}")
        self.node = self.workload.node(self.number + self.stream_count)
        super()._run_stream()


class Workload:
    """Runs the clients. They always use the current members of `cluster`, which can be replaced after a restore.
    Without `retries`, each failed attempt and each interrupted watch counts as a failed call."""

    def __init__(self, cluster, ttl_s: float = 5.0, retries: bool = True):
        self.cluster, self.retries = cluster, retries
        self.token = cluster.token
        self.lock = threading.Lock()
        self.impact = Impact()
        self.acknowledged: dict = {}  # key -> mod_revision
        self.highest_revision = 0
        self._reported: set = set()
        numbers = range(CLIENTS_PER_KIND)
        self.holders = [LeaseHolder(self, number, ttl_s) for number in numbers]
        self.clients = [kind(self, number) for kind in (Writer, Reader) for number in numbers] + self.holders
        self.watchers = [FailoverWatcher(self, number) for number in numbers]

    def node(self, index: int):
        """Returns the client of a node. The index wraps around."""
        nodes = [server.node for server in list(self.cluster) if server.node is not None]
        return nodes[index % len(nodes)].with_token(self.token)

    def switch_to_new_token(self, name: str) -> None:
        """Gives the clients a token that allows only what they need. The watchers resume on new streams."""
        self.token = self.cluster.create_token(name, *GRANTS)
        for watcher in self.watchers:
            watcher.reconnect()
        self.wait_for_calls()

    def start(self) -> "Workload":
        """Starts the clients, and waits until all of them have made a call."""
        running_clients.add(self)
        for thread in self.clients + self.watchers:
            thread.start()
        self.wait_for_calls()
        return self

    def stop(self) -> None:
        """Stops the clients."""
        for thread in self.clients + self.watchers:
            thread.stop()
        running_clients.discard(self)

    def report_once(self, kind: str, case: str) -> None:
        """Adds a case to the list of `Impact` called `kind`, unless it has been reported before."""
        with self.lock:
            if case not in self._reported:
                self._reported.add(case)
                getattr(self.impact, kind).append(case)

    def wait_for_calls(self) -> None:
        """Waits until each client has started and finished another call."""
        now = time.monotonic()
        poll("each client makes a call", lambda: all(c.last_call_started_at > now for c in self.clients), 30)

    def wait_for_writes(self, count: int) -> None:
        """Waits until `count` more registrations have been acknowledged."""
        target = len(self.acknowledged) + count
        poll(f"{count} writes are acknowledged", lambda: len(self.acknowledged) >= target, SETTLE_TIMEOUT_S)

    def records_at(self, revision: int) -> dict | None:
        """Returns the records as of `revision`, or None if all watchers received it together with later revisions."""
        for watcher in self.watchers:
            watcher.wait_for_revision(revision)
            if (records := watcher.view.records_at(revision)) is not None:
                return records
        return None

    def measure(self) -> Impact:
        """Looks for lost leases, writes and events, and returns the impact since the last call. Needs a quorum."""
        self.wait_for_calls()
        pending = list(self.watchers)
        poll("the watchers reach the revision of a list", lambda: self._compare_with_list(pending), SETTLE_TIMEOUT_S)
        return self.take_impact()

    def take_impact(self) -> Impact:
        """Returns the impact since the last call, and spreads the clients over the nodes again."""
        with self.lock:
            impact, self.impact = self.impact, Impact()
        for index, client in enumerate(self.clients):
            client.node_index = index
        return impact

    def _compare_with_list(self, pending: list) -> bool:
        """Compares the acknowledged writes, the leased instances and the views of the `pending` watchers with a new
        list. A watcher stays in `pending` if it has no view at the list's revision. Returns True if none is left."""
        with self.lock:
            acknowledged = dict(self.acknowledged)
        try:
            revision, records = list_all(self.cluster.leader().node)
        except grpc.RpcError as error:
            raise CheckFailed(str(parse_error(error))) from None
        for key, mod_revision in acknowledged.items():
            if key not in records or records[key].mod_revision != mod_revision:
                self.report_once("lost_events", f"the write of {'/'.join(key)} at revision {mod_revision} is gone")
        for holder in self.holders:
            if key_tuple(holder.instance) not in records:
                holder.report_expiry()
        for watcher in list(pending):
            if watcher.failure:
                self.report_once("lost_events", str(watcher.failure))
            else:
                watcher.wait_for_revision(revision)
                if (seen := watcher.view.records_at(revision)) is None:
                    continue
                for key in differing_keys(seen, records):
                    self.report_once("lost_events", f"{watcher.view.name} missed a change of {'/'.join(key)}")
            pending.remove(watcher)
        return not pending
