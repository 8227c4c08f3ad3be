"""All clients of a run."""

from contextlib import suppress
from functools import partial

from prove.checks import CheckFailed, poll, require

from .clients import Client, KeySeries, LeaseClient, LockClient, RegisterClient
from .connections import CALL_ERRORS, SERVICE, Consul, Etcd, Grpc, ZooKeeper
from .deployment import PATIENCE_S
from .guarantees import check_view
from .history import History
from .watchers import KEY_PREFIX, ConsulWatcher, EtcdWatcher, GrpcWatcher, ZooKeeperWatcher, list_for

WRITES = ("write", "write", "write", "swap", "swap", "swap", "delete")
VIEW_TIMEOUT_S = 30


class Workload:
    def __init__(self, deployment, seed):
        self.deployment, self.seed = deployment, seed
        self.history = History()
        self.reads_are_stale = False
        self.crashes = []
        nodes = deployment.nodes
        keys = KeySeries(f"{KEY_PREFIX}key-")
        self.clients = [RegisterClient(self, Etcd, node, "keys", keys, WRITES) for node in nodes]
        self.clients += [LockClient(self, node) for node in nodes]
        self.watchers = [EtcdWatcher(self, node) for node in nodes]
        if deployment.is_roster:
            self._add_roster_clients(nodes, keys)

    def _add_roster_clients(self, nodes, keys):
        instances, znodes = KeySeries("instance-"), KeySeries(f"{ZooKeeper.KEY_PREFIX}/{SERVICE}/node-")
        for node in nodes:
            self.clients += [RegisterClient(self, Grpc, node, "instances", instances, WRITES), LeaseClient(self, node)]
        # The agent's clients share their keys with clients of the nodes. An agent that answered from its own copy would
        # otherwise pass.
        for role in ("a", "b"):
            self.clients.append(RegisterClient(self, Consul, "agent", role, keys, WRITES))
            self.clients.append(RegisterClient(self, ZooKeeper, "agent", role, znodes, ("swap", "replace")))
        self.clients.append(RegisterClient(self, Etcd, self.deployment.nodes[-1], "znodes", znodes, ("replace",)))
        self.watchers += [*(GrpcWatcher(self, node) for node in nodes), ConsulWatcher(self), ZooKeeperWatcher(self)]

    @property
    def required_calls(self):
        return {(client.protocol, op) for client in self.clients for op in client.required_ops}

    def start(self):
        for client in self.clients + self.watchers:
            client.start()

    def wait_for_progress(self, steps, without=(), kind=Client):
        """Waits until each client of a kind has taken some more steps, except for those of the servers in `without`."""
        clients = [client for client in self.clients if isinstance(client, kind) and client.server not in without]
        targets = {client: client.steps + steps for client in clients}

        def has_progressed():
            for client, target in targets.items():
                require(client.steps >= target or not client.is_alive(), f"{client.name}: {client.last_error}")
            return True

        poll("the clients' calls succeed", has_progressed, PATIENCE_S)

    def stop(self):
        for client in self.clients:
            client.stopping.set()
        for client in self.clients:
            client.join(PATIENCE_S)

    def read_all_keys(self):
        """Reads each key once more, which shows a write that was lost long after it had been made."""
        readers = {client.series: client for client in self.clients[::-1] if isinstance(client, RegisterClient)}
        for series, reader in readers.items():
            for key in series.keys:
                poll(f"{reader.name} reads {key}", partial(reader.attempt, partial(reader.read, key)), PATIENCE_S)
            reader.disconnect()

    def check_views(self):
        """Returns a violation for each watcher whose view doesn't become equal to a linearizable list."""
        differences = {}

        def views_match():
            for watcher in self.watchers:
                if differences.get(watcher) != []:
                    with suppress(*CALL_ERRORS):
                        listed = list_for(watcher)
                        differences[watcher] = check_view(watcher.name, watcher.view.copy(), listed)
            return all(differences.get(watcher) == [] for watcher in self.watchers)

        with suppress(CheckFailed):
            poll("the views match", views_match, VIEW_TIMEOUT_S, 0.5)
        for watcher in self.watchers:
            watcher.stopping.set()
            require(watcher in differences, f"no list to compare with the view of {watcher.name}")
        return [violation for violations in differences.values() for violation in violations]
