"""Observes and changes a service directly, without a library."""

import time

import grpc

from prove.checks import CheckFailed, assert_equal, poll
from prove.client import instance_key, list_all, new_instance, register, select_services
from prove.stubs import pb

TIMEOUT_S = 60


def eventually(probe, expected=True, timeout_s=TIMEOUT_S) -> float:
    """Waits until `probe` returns the expected value, and returns the elapsed seconds."""

    def matches():
        try:
            assert_equal(probe(), expected, "value")
        except grpc.RpcError as error:
            raise CheckFailed(str(error)) from None
        return True

    started_at = time.monotonic()
    poll("the expected value", matches, timeout_s, 0.02)
    return time.monotonic() - started_at


class Service:
    """A service, as seen through the node `server`."""

    def __init__(self, cluster, name: str):
        self.cluster = cluster
        self.name = name
        self.server = next(iter(cluster))

    def avoid(self, server) -> None:
        self.server = self.cluster.others(server.name)[0]

    def add(self, id: str, port: int, **fields) -> None:
        """Registers a permanent instance on the loopback address."""
        fields = {"address": "127.0.0.1", "ports": [pb.Port(name="http", number=port)], **fields}
        register(self.server.node, new_instance(self.name, id, **fields), permanent=True)

    def remove(self, id: str) -> None:
        self.server.node.registry.Deregister(pb.DeregisterRequest(key=instance_key(self.name, id)))

    def revoke_lease(self, id: str) -> None:
        self.server.node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=self.records()[id].lease_id))

    def update(self, id: str, **fields) -> None:
        self.server.node.registry.Update(pb.UpdateRequest(key=instance_key(self.name, id), **fields))

    def records(self) -> dict:
        return {key[2]: record for key, record in list_all(self.server.node, select_services(self.name))[1].items()}

    def statuses(self) -> dict:
        return {id: pb.Instance.Status.Name(record.status) for id, record in self.records().items()}

    def watchers(self) -> dict:
        """Returns the number of watches on each node that has any."""
        request = pb.CountWatchersRequest(key=instance_key(self.name, "any"))
        counts = self.server.node.registry.CountWatchers(request).nodes
        return {count.node: count.watchers for count in counts if count.watchers}

    def watched_server(self):
        """Returns the node that serves the only watch. A library uses that node for all its calls."""
        [name] = poll("one node has a watch", lambda: len(nodes := self.watchers()) == 1 and nodes, TIMEOUT_S)
        return self.cluster[name]

    def wait_for_renewals(self, id: str, count: int) -> None:
        """Waits until the remaining time of the instance's lease has risen `count` times."""
        request = pb.GetLeaseRequest(lease_id=self.records()[id].lease_id)
        samples = []

        def renewals():
            samples.append(self.server.node.leases.GetLease(request).lease.remaining.ToMilliseconds())
            return sum(later > earlier + 100 for earlier, later in zip(samples, samples[1:], strict=False)) >= count

        eventually(renewals)
