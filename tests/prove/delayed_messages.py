"""Delays requests and acknowledgements on individual peer connections, and delivers them once they are outdated.

Packet loss can stall one TCP connection in this way while others between the same nodes keep working.
"""

from __future__ import annotations

import re
import time
from itertools import islice

import grpc

from .checks import CheckFailed, assert_equal, check, poll, require
from .client import instance_key, new_instance, parse_error, register, select_services
from .logs import NO_QUORUM_LOGS
from .stubs import pb

# Matches a gRPC frame containing a ForwardRequest with the fields seq, term and confirm_leader (an empty message).
CONFIRM_LEADER_FRAME = re.compile(rb"\0\0\0\0.\x08[\x80-\xff]*.\x10[\x80-\xff]*.\x32\0", re.DOTALL)
# The number of reads per cluster size that must race with the delayed acknowledgements.
REQUIRED_RACED_READS = 4
# An attempt misses the race if the election is slow, so the check runs alone.
MAX_ATTEMPTS = 40


def get_instance(node, id: str):
    """Performs a linearizable read of an instance of the service `late`."""
    return node.registry.Get(pb.GetRequest(key=instance_key("late", id)), timeout=5)


def register_with_retry(node, id: str) -> None:
    """Registers a permanent instance, retrying on errors such as a leader change."""

    def try_register():
        try:
            return register(node, new_instance("late", id), permanent=True, timeout=2)
        except grpc.RpcError as error:
            raise CheckFailed(str(parse_error(error))) from None

    poll(f"{node.name} registers {id}", try_register, 15)


def proxied_cluster(harness, size: int):
    """Returns a cluster whose nodes are connected through proxies."""
    cluster = harness.fixture(
        f"late-{size}", lambda: harness.new_cluster(f"late-{size}", size=size, proxied=True).start()
    )
    cluster.heal()
    return cluster


def deliver_write_after_retry(cluster, id: str, request_id: str, timeout: float):
    """Registers an instance with weight 100 through a follower whose link to the leader is delayed. Then retries
    through the other follower, sets the weight to 0, and lets the first attempt arrive. Returns the results of both
    attempts."""
    leader = cluster.leader()
    first, second = cluster.others(leader.name)
    # This first write makes the follower open its forwarding stream to the leader.
    register(first.node, new_instance("late", id, weight=1), permanent=True)
    cluster.proxy.delay(first.name, leader.name)
    request = pb.RegisterRequest(instance=new_instance("late", id, weight=100), permanent=True, request_id=request_id)
    attempt = first.node.registry.Register.future(request, timeout=timeout)
    delayed = cluster.proxy.delayed_bytes
    poll("the attempt is delayed", lambda: id.encode() in b"".join(delayed(first.name, leader.name).values()), 5)
    if timeout < 2:
        require(attempt.exception() is not None, "the delayed attempt succeeded instead of timing out")
    retry = second.node.registry.Register(request, timeout=5)
    # Without an incarnation, the weight would outlast a late attempt that is applied.
    update = pb.UpdateRequest(key=instance_key("late", id), weight=0, incarnation=1)
    second.node.registry.Update(update, timeout=5)
    cluster.proxy.heal()
    # The read shares a stream with the delayed write, so the leader has received the write once the read returns.
    poll("the follower serves reads again", lambda: get_instance(first.node, id), 15)
    assert_equal(get_instance(second.node, id).instance.weight, 0, "the weight after the late attempt")
    return attempt, retry


@check("late-attempt-is-not-applied")
def late_attempt_is_not_applied(harness):
    """If a forwarded write without a request id reaches the leader after its deadline, it isn't applied."""
    cluster = proxied_cluster(harness, 3)
    for round in range(3):
        deliver_write_after_retry(cluster, f"deadline-{round}", "", timeout=1)
    return "3 late attempts, none applied"


@check("late-attempt-receives-first-outcome")
def late_attempt_receives_first_outcome(harness):
    """If a write reaches the leader after a retry with the same request id, it returns the retry's outcome and changes
    nothing."""
    cluster = proxied_cluster(harness, 3)
    for round in range(3):
        attempt, retry = deliver_write_after_retry(cluster, f"id-{round}", f"call-{round}", timeout=10)
        try:
            assert_equal(attempt.result().instance, retry.instance, "the outcome of the late attempt")
        except grpc.RpcError as error:
            # The nodes may have closed the connection in the meantime.
            assert_equal(parse_error(error).outcome, "unknown", "the outcome of a late attempt that failed")
    return "3 late attempts, none applied twice"


def count_delayed_confirmations(cluster, leader) -> dict:
    """Returns the number of delayed ConfirmLeader requests from `leader` on each connection."""
    counts = {}
    for other in cluster.others(leader.name):
        for connection, delayed in cluster.proxy.delayed_bytes(leader.name, other.name).items():
            counts[connection] = len(CONFIRM_LEADER_FRAME.findall(delayed))
    return counts


def read_from_deposed_leader(cluster, id: str) -> str | None:
    """Starts a read on a deposed leader after the new leader has acknowledged a write. While the read is pending,
    delivers delayed acknowledgements from the old term to the deposed leader, one connection at a time. The read must
    either see the write or fail. Returns the read's outcome, or None if this attempt missed the race."""
    old_leader = cluster.leader()
    others = cluster.others(old_leader.name)
    for server in cluster:
        register_with_retry(server.node, f"{id}-{server.name}")
    for other in others:
        cluster.proxy.delay(other.name, old_leader.name)
    # The followers append this entry, but their acknowledgements are delayed.
    marker = f"marker-{id}"
    old_write = old_leader.node.registry.Register.future(
        pb.RegisterRequest(instance=new_instance("late", f"{id}-old", metadata={"m": marker}), permanent=True),
        timeout=10,
    )

    def connection_with_delayed_ack(other):
        connection = cluster.proxy.find_connection(marker.encode(), old_leader.name, other.name)
        return connection if connection and connection.delayed_bytes(other.name, old_leader.name) else None

    try:
        streams = {
            o.name: poll("an acknowledgement is delayed", lambda o=o: connection_with_delayed_ack(o), 2, 0.002)
            for o in others
        }
    except CheckFailed:
        # The leader may never send the entry if it is waiting for another delayed response, e.g. a stream handshake.
        old_write.cancel()
        return None
    for other in others:
        cluster.proxy.delay(old_leader.name, other.name)
    # A write before the election would go to the old leader, and time out when the silent connections are closing.
    new_leader = cluster.leader(among=[other.name for other in others])
    register_with_retry(new_leader.node, f"{id}-new")
    before = count_delayed_confirmations(cluster, old_leader)
    read = old_leader.node.registry.List.future(pb.ListRequest(selector=select_services("late")), timeout=4)

    def confirmation_requested():
        return any(
            count > before.get(conn, 0) for conn, count in count_delayed_confirmations(cluster, old_leader).items()
        )

    poll("the read waits for a confirmation, or ends", lambda: confirmation_requested() or read.done(), 10, 0.01)
    # Nodes close a connection after a few seconds of silence, which discards the delayed acknowledgements.
    hit_race = not read.done() and all(connection.is_open for connection in streams.values())
    for name, connection in streams.items():
        cluster.proxy.release(connection, name, old_leader.name)
        time.sleep(0.005)
    try:
        ids = {instance.key.id for instance in read.result().instances}
        require(f"{id}-new" in ids, "a linearizable read missed an acknowledged write")
        outcome = "complete"
    except grpc.RpcError as error:
        api_error = parse_error(error)
        outcome = api_error.reason or api_error.code
    old_write.cancel()
    cluster.heal()
    return outcome if hit_race else None


@check("old-acknowledgements-confirm-no-read", timeout_s=600, expected_logs=NO_QUORUM_LOGS)
def old_acknowledgements_confirm_no_read(harness):
    """Acknowledgements sent before a read arrived must not confirm leadership for that read."""
    outcomes = []
    for size in (3, 5):
        attempts = (
            read_from_deposed_leader(proxied_cluster(harness, size), f"read-{size}-{attempt}")
            for attempt in range(MAX_ATTEMPTS)
        )
        raced = list(islice(filter(None, attempts), REQUIRED_RACED_READS))
        require(
            len(raced) == REQUIRED_RACED_READS,
            f"only {len(raced)} of {MAX_ATTEMPTS} reads hit the race",
        )
        outcomes += raced
    return f"{len(outcomes)} reads on deposed leaders: {sorted(outcomes)}"
