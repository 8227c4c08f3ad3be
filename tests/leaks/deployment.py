"""Three nodes and an agent with all protocols, and the counts of what they hold."""

import itertools
import time

from clients.agent import Agent
from programs.consul_kv.client import Client as ConsulClient
from programs.etcd.client import Client as EtcdClient
from programs.eureka.client import Client as EurekaClient
from prove.checks import http_get, poll, require

# An election opens connections between other nodes, so a busy machine must not cause one.
TIMINGS = {"heartbeat": "250ms", "election_min": "1500ms", "election_max": "2s"}
COUNTED_METRICS = (
    "process_open_fds",
    "roster_agent_budget_used",
    "roster_agent_connections",
    "roster_agent_tasks",
    "roster_budget_used",
    "roster_client_connections",
    "roster_event_streams",
    "roster_tasks",
    "roster_unread_bytes",
    "roster_watch_queued_bytes",
    "roster_watches",
)
SETTLE_TIMEOUT_S = 20
STALL_S = 1


def read_counts(address):
    with http_get(f"http://{address}/metrics") as page:
        samples = (line.rsplit(" ", 1) for line in page.read().decode().splitlines() if not line.startswith("#"))
    return {name: int(value) for name, value in samples if name.partition("{")[0] in COUNTED_METRICS}


class Deployment:
    """The agent and all clients use the follower `server`, so that writes are also forwarded."""

    def __init__(self, harness, **flags):
        self.cluster = harness.new_cluster("cluster")
        for server in self.cluster:
            server.flags.update(TIMINGS, config=harness.repo_root / "cluster/mounts.toml", datacenter="east", **flags)
        self.cluster.start()
        self.server = self.cluster.follower()
        self.node = self.server.node
        self.agent = Agent(harness, self.server.client_address, "--keys", "--only-endpoints", eureka=True).start()
        self.etcd = EtcdClient(self.server.client_address)
        self.consul = ConsulClient(self.agent.address("consul"))
        self.eureka = EurekaClient(self.agent.address("eureka"))
        self._numbers = itertools.count(1)

    def open_shared_connections(self):
        """Opens the connections that are only made on demand, and would later look like a leak."""
        # The leader only asks the second follower to confirm a read if the first is slow.
        leader = self.cluster.leader()
        for follower in self.cluster.others(leader.name):
            follower.pause()
            self.cluster.wait_ready([leader.name])
            follower.resume()
        # Followers call each other when the leader misses two heartbeats. It stalls for four, which is too few for an
        # election.
        leader.pause()
        time.sleep(STALL_S)
        leader.resume()
        # Renewals have their own connections, from the agent to the node and from there to the leader.
        renewals = 'roster_renewals_total{outcome="renewed"}'
        before, session = self.server.metric(renewals), self.consul.session()
        poll("the agent renews a session", lambda: self.server.metric(renewals) > before, SETTLE_TIMEOUT_S)
        self.consul.destroy(session)

    def start_mirror(self, harness, remote_name="east"):
        """Returns the only node of another datacenter, which follows `server`."""
        cluster = harness.new_cluster("mirror", size=1)
        config = cluster.root / "roster.toml"
        config.write_text(f'[[remote]]\nname = "{remote_name}"\nendpoints = ["{self.server.client_address}"]\n')
        cluster["n1"].flags.update(config=config, datacenter="west")
        return cluster.start()["n1"]

    def new_name(self):
        return f"name-{next(self._numbers):08}"

    def counts(self):
        """Returns the counts of all running processes, by process and metric. `server` is called "node"."""
        addresses = {"node" if it is self.server else it.name: it.client_address for it in self.cluster if it.alive}
        if self.agent.process.alive:
            addresses["agent"] = self.agent.address("consul")
        pages = {process: read_counts(address) for process, address in addresses.items()}
        return {(process, name): value for process, page in pages.items() for name, value in page.items()}

    def baseline(self, process=None):
        """Returns the counts of one process or of all, once three readings in a row are equal."""
        readings = []

        def is_steady():
            readings.append(self.counts())
            return readings[-3:] == 3 * readings[-1:]

        poll("the counts are steady", is_steady, SETTLE_TIMEOUT_S, 0.02)
        return {key: count for key, count in readings[-1].items() if process in (None, key[0])}

    def wait_for_return(self, baseline):
        """Waits until no count is above its baseline."""

        def has_returned():
            counts = self.counts()
            excess = {key: counts[key] - limit for key, limit in baseline.items() if counts[key] > limit}
            require(not excess, f"left behind: {excess}")
            return True

        poll("the counts return to their baseline", has_returned, SETTLE_TIMEOUT_S)

    def close(self):
        self.etcd.close()
