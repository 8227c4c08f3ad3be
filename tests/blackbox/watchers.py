"""Clients that keep a view up to date with their protocol's watches. `list` returns what the view should be."""

import threading
from contextlib import closing

from etcd3 import etcdrpc

from prove.stubs import pb

from .clients import Client
from .connections import SERVICE, TIMEOUT_S, Consul, Etcd, Grpc, ZooKeeper

KEY_PREFIX = f"{SERVICE}/"


class Watcher(Client):
    def __init__(self, workload, connection_type, server):
        super().__init__(workload, connection_type, server, "watch")
        self.view = {}

    def move_on(self):
        """Makes the next connection go to another node, on which the watch must resume."""
        self.server = self.rng.choice([node for node in self.workload.deployment.nodes if node != self.server])


class GrpcWatcher(Watcher):
    def __init__(self, workload, server):
        super().__init__(workload, Grpc, server)
        self.selector = pb.Selector(services={"names": [SERVICE]})
        self.position = None

    def step(self):
        self.move_on()
        request = pb.WatchRequest(selector=self.selector, after=self.position, max_age={"seconds": 2})
        changes = []
        for response in self.connection.registry.Watch(request, metadata=self.connection.metadata):
            changes += response.changes
            if response.more or not response.HasField("position"):
                continue
            if response.kind == pb.WatchResponse.SNAPSHOT:
                self.view = {}
            for change in changes:
                if change.kind == pb.Change.PUT:
                    self.view[change.instance.key.id] = change.instance.version, change.instance.mod_revision
                else:
                    self.view.pop(change.removed.id, None)
            self.position, changes = response.position, []

    def list(self, connection):
        request, listed = pb.ListRequest(selector=self.selector), {}
        while True:
            page = connection.call(connection.registry.List, request)
            listed |= {instance.key.id: (instance.version, instance.mod_revision) for instance in page.instances}
            if not page.next_page_token:
                return listed
            request.page_token = page.next_page_token


class EtcdWatcher(Watcher):
    """Lists the keys only at the start, and when its revision has been compacted."""

    RANGE = {"key": KEY_PREFIX.encode(), "range_end": f"{SERVICE}0".encode()}

    def __init__(self, workload, server):
        super().__init__(workload, Etcd, server)
        self.revision = None

    def step(self):
        self.move_on()
        client = self.connection.client
        if self.revision is None:
            self.revision, self.view = self.load(client)
        # The client's own watcher hides the end of a stream.
        request = etcdrpc.WatchRequest(create_request={**self.RANGE, "start_revision": self.revision + 1})
        metadata = [*(client.metadata or ()), ("hasleader", "true")]
        for response in etcdrpc.WatchStub(client.channel).Watch(iter([request]), metadata=metadata):
            if response.canceled:
                if response.compact_revision:
                    self.revision = None
                self.disconnect()
                return
            for event in response.events:
                if event.type == event.PUT:
                    self.view[event.kv.key.decode()] = event.kv.value.decode(), event.kv.mod_revision
                else:
                    self.view.pop(event.kv.key.decode(), None)
                self.revision = event.kv.mod_revision

    def load(self, client):
        response = client.kvstub.Range(etcdrpc.RangeRequest(**self.RANGE), TIMEOUT_S, metadata=client.metadata)
        return response.header.revision, {it.key.decode(): (it.value.decode(), it.mod_revision) for it in response.kvs}

    def list(self, connection):
        return self.load(connection.client)[1]


class ConsulWatcher(Watcher):
    """Uses blocking queries. Their `wait` outlasts the final comparison, so only a change can bring it up to date."""

    PAUSE_S = 0.5

    def __init__(self, workload):
        super().__init__(workload, Consul, "agent")
        self.index = None

    def step(self):
        self.index, self.view = self.load(self.connection, index=self.index, wait="10m")
        self.stopping.wait(self.PAUSE_S)

    def load(self, connection, **options):
        index, entries = connection.client.kv.get(KEY_PREFIX, recurse=True, consistency="consistent", **options)
        return index, {entry["Key"]: (entry["Value"].decode(), entry["ModifyIndex"]) for entry in entries or ()}

    def list(self, connection):
        return self.load(connection)[1]


class ZooKeeperWatcher(Watcher):
    """Reads the children again whenever its watch fires. kazoo also fires it when the connection is lost."""

    def __init__(self, workload):
        super().__init__(workload, ZooKeeper, "agent")

    def step(self):
        fired = threading.Event()
        self.view = self.load(self.connection, lambda _: fired.set())
        fired.wait()

    def load(self, connection, watch=None):
        return dict.fromkeys(
            connection.client.get_children_async(f"/{SERVICE}", watch).get(timeout=TIMEOUT_S), "exists"
        )

    def list(self, connection):
        connection.client.sync_async(f"/{SERVICE}").get(timeout=TIMEOUT_S)
        return self.load(connection)


def list_for(watcher):
    """Returns a linearizable list of what a watcher watches, from a new connection."""
    deployment = watcher.workload.deployment
    port = deployment.port(watcher.server, watcher.protocol)
    with closing(watcher.connection_type(port, deployment.credentials)) as connection:
        return watcher.list(connection)
