"""Background clients that write or renew during a fault and track what was acknowledged."""

from __future__ import annotations

import queue
import threading
import time

import grpc

from .checks import CheckFailed, require
from .client import NodeClient, new_instance, parse_error, register
from .stubs import pb

# The per-attempt timeout. When it expires, the client tries another node.
ATTEMPT_TIMEOUT_S = 2.0
# All running client threads, tracked so that they can be stopped if a check fails midway.
running_clients: set = set()


def stop_background_clients() -> None:
    """Stops any client threads that a check has left running."""
    for thread in list(running_clients):
        try:
            thread.stop()
        except CheckFailed:
            pass  # the check has already failed
        running_clients.discard(thread)


class BackgroundWriter(threading.Thread):
    """Registers instances in a loop. Retries each registration, cycling through the nodes, until it is acknowledged."""

    def __init__(self, nodes, service: str, prefix: str, pause_s: float = 0.002, **lease_options):
        super().__init__(daemon=True, name=f"writer-{prefix}")
        self.nodes = list(nodes)
        self.service, self.prefix, self.pause_s = service, prefix, pause_s
        self.lease_options = lease_options or {"permanent": True}
        self.acknowledged: dict = {}  # id -> mod_revision
        self.acknowledged_at: list = []
        self.error_counts: dict = {}  # "CODE/REASON outcome" -> count
        self.unexpected_errors: list = []
        self.highest_revision = 0
        self._stopped = threading.Event()

    def run(self):
        running_clients.add(self)
        node_index, number = 0, 0
        while not self._stopped.is_set():
            number += 1
            instance_id = f"{self.prefix}-{number}"
            while not self._stopped.is_set():
                node = self.nodes[node_index % len(self.nodes)]
                try:
                    response = register(
                        node, new_instance(self.service, instance_id), timeout=ATTEMPT_TIMEOUT_S, **self.lease_options
                    )
                except grpc.RpcError as error:
                    self._record_error(parse_error(error))
                    node_index += 1
                    self._stopped.wait(0.01)
                    continue
                self.acknowledged[instance_id] = response.instance.mod_revision
                self.acknowledged_at.append(time.monotonic())
                self.highest_revision = max(self.highest_revision, response.header.revision)
                break
            if self.pause_s:
                self._stopped.wait(self.pause_s)

    def _record_error(self, api_error) -> None:
        label = f"{api_error.code}/{api_error.reason or '-'} {api_error.outcome}".strip()
        self.error_counts[label] = self.error_counts.get(label, 0) + 1
        if api_error.code not in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED"):
            self.unexpected_errors.append(str(api_error))

    def stop(self) -> "BackgroundWriter":
        """Stops the thread after the current call."""
        self._stopped.set()
        self.join(ATTEMPT_TIMEOUT_S + 5)
        require(not self.is_alive(), f"a call by {self.name} exceeded its deadline")
        running_clients.discard(self)
        return self

    def max_gap_ms(self) -> float:
        """Returns the longest time between two acknowledgements, in milliseconds."""
        timestamps = self.acknowledged_at
        return max(((b - a) * 1000 for a, b in zip(timestamps, timestamps[1:])), default=float("inf"))

    def assert_none_missing(self, records: dict) -> None:
        """Fails unless `records` contains every acknowledged registration, unchanged."""
        for instance_id, revision in self.acknowledged.items():
            stored = records.get(("default", self.service, instance_id))
            require(stored is not None, f"{instance_id}, acknowledged at revision {revision}, is missing")
            require(
                stored.mod_revision == revision,
                f"{instance_id} has revision {stored.mod_revision}, want {revision}",
            )
        require(not self.unexpected_errors, f"unexpected errors: {self.unexpected_errors[:3]}")


class RenewalStream:
    """A KeepAlive stream. A background thread reads responses, so that callers can wait with a timeout."""

    def __init__(self, node: NodeClient):
        self.node = node
        self._requests: queue.Queue = queue.Queue()
        self._responses: queue.Queue = queue.Queue()
        self._seq = 0
        self._call = node.leases.KeepAlive(iter(self._requests.get, None))
        threading.Thread(target=self._read, daemon=True, name=f"renewals-{node.name}").start()

    def _read(self) -> None:
        try:
            for response in self._call:
                self._responses.put(response)
        except grpc.RpcError as error:
            self._responses.put(error)
        self._responses.put(None)

    def renew(self, lease_ids, timeout_s: float):
        """Sends one renewal and returns the response. Fails if the stream ends, or if no response arrives in time."""
        self._seq += 1
        self._requests.put(pb.RenewRequest(seq=self._seq, lease_ids=lease_ids))
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                response = self._responses.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                raise CheckFailed(f"{self.node.name} didn't respond to a renewal within {timeout_s:g} s") from None
            if response is None:
                raise CheckFailed(f"{self.node.name} ended the keep-alive stream")
            if isinstance(response, grpc.RpcError):
                raise CheckFailed(f"{self.node.name} ended the keep-alive stream: {parse_error(response)}")
            if response.seq == self._seq:
                return response

    def close(self) -> None:
        """Closes the stream."""
        self._requests.put(None)
        self._call.cancel()


class LeaseRenewer(threading.Thread):
    """Keeps leases alive over a KeepAlive stream, failing over to the next node on an error or UNCONFIRMED. A lease is
    considered lost if a renewal returns NOT_FOUND."""

    def __init__(self, nodes, lease_ids, ttl_s: float, interval_s: float | None = None):
        super().__init__(daemon=True, name="lease-renewer")
        self.nodes = list(nodes)
        self.lease_ids = list(lease_ids)
        self.ttl_s = ttl_s
        self.interval_s = ttl_s / 4 if interval_s is None else interval_s
        self.lost_leases: set = set()
        self.last_renewal_sent_at: dict = {}  # lease id -> send time of its last acknowledged renewal
        self.acknowledged_at: list = []
        self.max_latency_ms = 0.0
        self.unconfirmed: list = []  # (send time, response time, node name)
        self.failovers: list = []
        self._stopped = threading.Event()
        self._node_index = 0

    def run(self):
        running_clients.add(self)
        stream = None
        while not self._stopped.is_set():
            node = self.nodes[self._node_index % len(self.nodes)]
            try:
                if stream is None:
                    stream = RenewalStream(node)
                all_confirmed = self._renew_all(stream)
            except (CheckFailed, grpc.RpcError) as failed:
                all_confirmed = False
                self.failovers.append(str(failed))
            if all_confirmed:
                self._stopped.wait(self.interval_s)
            else:
                if stream is not None:
                    stream.close()
                stream = None
                self._node_index += 1
                self._stopped.wait(0.02)
        if stream is not None:
            stream.close()

    def _renew_all(self, stream: RenewalStream) -> bool:
        sent = time.monotonic()
        response = stream.renew(
            [i for i in self.lease_ids if i not in self.lost_leases], min(ATTEMPT_TIMEOUT_S, self.ttl_s / 4) + 1.0
        )
        now = time.monotonic()
        all_confirmed = True
        for result in response.results:
            if result.outcome == pb.RenewResult.RENEWED:
                self.last_renewal_sent_at[result.lease_id] = sent
            elif result.outcome == pb.RenewResult.NOT_FOUND:
                self.lost_leases.add(result.lease_id)
            else:
                all_confirmed = False
        if all_confirmed:
            self.acknowledged_at.append(now)
            self.max_latency_ms = max(self.max_latency_ms, (now - sent) * 1000)
        else:
            self.unconfirmed.append((sent, now, stream.node.name))
        return all_confirmed

    def stop(self) -> "LeaseRenewer":
        """Stops the thread."""
        self._stopped.set()
        self.join(10)
        running_clients.discard(self)
        return self

    def max_gap_ms(self) -> float:
        """Returns the longest gap between successful renewal rounds, in milliseconds."""
        timestamps = self.acknowledged_at
        return max(((b - a) * 1000 for a, b in zip(timestamps, timestamps[1:])), default=float("inf"))

    def assert_none_lost(self) -> None:
        """Fails if a lease was lost or never renewed."""
        require(
            not self.lost_leases,
            f"{len(self.lost_leases)} of {len(self.lease_ids)} leases lost, e.g. {sorted(self.lost_leases)[:3]}",
        )
        never_renewed = [lease for lease in self.lease_ids if lease not in self.last_renewal_sent_at]
        require(not never_renewed, f"{len(never_renewed)} leases were never renewed")


def register_many(node: NodeClient, records, max_in_flight: int = 200, **lease_options) -> list:
    """Registers instances with up to `max_in_flight` concurrent calls. Returns the responses in order."""
    in_flight, responses = [], []

    def request(instance):
        message = pb.RegisterRequest(instance=instance)
        if "ttl" in lease_options:
            message.own_lease.ttl.FromMilliseconds(round(lease_options["ttl"] * 1000))
        elif "lease" in lease_options:
            message.lease_id = lease_options["lease"]
        else:
            message.permanent = True
        return message

    for instance in records:
        if len(in_flight) >= max_in_flight:
            responses.append(in_flight.pop(0).result())
        in_flight.append(node.registry.Register.future(request(instance), timeout=30))
    return responses + [call.result() for call in in_flight]
