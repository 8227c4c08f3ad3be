"""Requests and acknowledgements that are delayed on individual connections, and arrive when they are no longer valid.

Packet loss can stall one TCP connection in this way while others between the same nodes keep working.
"""

from __future__ import annotations

import re
import time
from itertools import islice

import grpc

from .checks import Failed, check, equal, poll, require
from .client import key, record, refusal_of, register, select
from .stubs import pb

# A gRPC message with a ForwardRequest whose fields are seq, term and an empty confirm_leader.
CONFIRM_LEADER = re.compile(rb"\0\0\0\0.\x08[\x80-\xff]*.\x10[\x80-\xff]*.\x32\0", re.DOTALL)
# For each cluster size, the race must be hit by this many reads, within this many attempts.
REQUIRED_READS = 4
MAX_ATTEMPTS = 12


def get(node, id: str):
    """Reads an instance of the service `late`, linearizably."""
    return node.registry.Get(pb.GetRequest(key=key("late", id)), timeout=5)


def put(node, id: str) -> None:
    """Registers a permanent instance, and retries while the leader changes."""

    def try_register():
        try:
            return register(node, record("late", id), permanent=True, timeout=2)
        except grpc.RpcError as error:
            raise Failed(str(refusal_of(error))) from None

    poll(f"{node.name} registers {id}", try_register, 15)


def proxied_cluster(world, size: int):
    """Returns a cluster whose nodes are connected through proxies."""
    cluster = world.shared(f"late-{size}", lambda: world.cluster(f"late-{size}", size=size, proxied=True).start())
    cluster.heal()
    return cluster


def late_attempt(cluster, id: str, request_id: str, timeout: float):
    """Registers an instance with weight 100 through a follower whose link to the leader is delayed. Then retries
    through the other follower, sets the weight to 0, and lets the first attempt arrive. Returns the results of both
    attempts."""
    leader = cluster.leader()
    first, second = cluster.others(leader.name)
    # Open the stream for forwarded requests.
    register(first.node, record("late", id, weight=1), permanent=True)
    cluster.links.hold(first.name, leader.name)
    request = pb.RegisterRequest(instance=record("late", id, weight=100), permanent=True, request_id=request_id)
    attempt = first.node.registry.Register.future(request, timeout=timeout)
    delayed = cluster.links.waiting
    poll("the attempt is delayed", lambda: id.encode() in b"".join(delayed(first.name, leader.name).values()), 5)
    if timeout < 2:
        require(attempt.exception() is not None, "the delayed attempt succeeded instead of timing out")
    retry = second.node.registry.Register(request, timeout=5)
    update = pb.UpdateRequest(key=key("late", id), weight=0)
    second.node.registry.Update(update, timeout=5)
    cluster.links.heal()
    # This read uses the same stream as the late attempt, so it arrives after it.
    poll("the follower reads again", lambda: get(first.node, id), 15)
    equal(get(second.node, id).instance.weight, 0, "the weight after the late attempt")
    return attempt, retry


@check("late-attempt-is-not-applied")
def late_attempt_is_not_applied(world):
    """A write without a request id that is delayed between nodes isn't applied after its deadline."""
    cluster = proxied_cluster(world, 3)
    for round in range(3):
        late_attempt(cluster, f"deadline-{round}", "", timeout=1)
    return "3 late attempts, none applied"


@check("late-attempt-receives-first-outcome")
def late_attempt_receives_first_outcome(world):
    """A late attempt with a request id receives the outcome of the retry, and changes nothing."""
    cluster = proxied_cluster(world, 3)
    for round in range(3):
        attempt, retry = late_attempt(cluster, f"id-{round}", f"call-{round}", timeout=10)
        try:
            equal(attempt.result().instance, retry.instance, "the outcome of the late attempt")
        except grpc.RpcError as error:
            # The nodes may have closed the connection in the meantime.
            equal(refusal_of(error).outcome, "unknown", "the outcome of a late attempt that failed")
    return "3 late attempts, none applied twice"


def confirmations(cluster, leader) -> dict:
    """Returns the number of delayed ConfirmLeader requests from `leader` on each connection."""
    counts = {}
    for other in cluster.others(leader.name):
        for connection, delayed in cluster.links.waiting(leader.name, other.name).items():
            counts[connection] = len(CONFIRM_LEADER.findall(delayed))
    return counts


def deposed_leader_reads(cluster, id: str) -> str | None:
    """Reads from a deposed leader after its successor has acknowledged a write, then delivers old acknowledgements to
    it, one connection at a time. The read must either see the write or fail. Returns the read's outcome, or None if the
    race was missed because no acknowledgement arrived while the read was pending."""
    old_leader = cluster.leader()
    others = cluster.others(old_leader.name)
    for server in cluster:
        put(server.node, f"{id}-{server.name}")
    for other in others:
        cluster.links.hold(other.name, old_leader.name)
    # The followers append this entry, but their acknowledgements are delayed.
    marker = f"marker-{id}"
    old_write = old_leader.node.registry.Register.future(
        pb.RegisterRequest(instance=record("late", f"{id}-old", metadata={"m": marker}), permanent=True), timeout=10
    )

    def acknowledged(other):
        connection = cluster.links.find_connection(marker.encode(), old_leader.name, other.name)
        return connection if connection and connection.waiting(other.name, old_leader.name) else None

    try:
        streams = {o.name: poll("an acknowledgement is delayed", lambda o=o: acknowledged(o), 2, 0.002) for o in others}
    except Failed:
        # The leader may be blocked on another delayed response (to open a stream, say) and never send the entry.
        old_write.cancel()
        return None
    for other in others:
        cluster.links.hold(old_leader.name, other.name)
    put(others[0].node, f"{id}-new")
    before = confirmations(cluster, old_leader)
    read = old_leader.node.registry.List.future(pb.ListRequest(selector=select("late")), timeout=4)

    def confirmation_requested():
        return any(count > before.get(conn, 0) for conn, count in confirmations(cluster, old_leader).items())

    poll("the read waits for a confirmation, or ends", lambda: confirmation_requested() or read.done(), 10, 0.01)
    # Nodes close a connection after a few seconds of silence, and its acknowledgements are then lost.
    hit_race = not read.done() and all(connection.is_open for connection in streams.values())
    for name, connection in streams.items():
        cluster.links.release(connection, name, old_leader.name)
        time.sleep(0.005)
    try:
        ids = {instance.key.id for instance in read.result().instances}
        require(f"{id}-new" in ids, "a linearizable read missed an acknowledged write")
        outcome = "complete"
    except grpc.RpcError as error:
        refusal = refusal_of(error)
        outcome = refusal.reason or refusal.code
    old_write.cancel()
    cluster.heal()
    return outcome if hit_race else None


@check("old-acknowledgements-confirm-no-read", limit_s=150)
def old_acknowledgements_confirm_no_read(world):
    """Acknowledgements sent before a read arrived must not confirm leadership for that read."""
    outcomes = []
    for size in (3, 5):
        attempts = (
            deposed_leader_reads(proxied_cluster(world, size), f"read-{size}-{attempt}")
            for attempt in range(MAX_ATTEMPTS)
        )
        raced = list(islice(filter(None, attempts), REQUIRED_READS))
        require(
            len(raced) == REQUIRED_READS,
            f"only {len(raced)} of {MAX_ATTEMPTS} reads were waiting for the acknowledgements",
        )
        outcomes += raced
    return f"{len(outcomes)} reads at deposed leaders: {sorted(outcomes)}"
