"""Three nodes and two agents that serve ZooKeeper's protocol, with their kazoo clients."""

from contextlib import ExitStack

from clients.agent import Agent
from clients.mounted import call, wait_for
from clients.zookeeper.support import connect

SESSION_TIMEOUT_S = 20


class Deployment(ExitStack):
    """A context manager that closes its clients. Without a preset, the agents have the default mounts."""

    def __init__(self, harness, preset=None, cluster=None):
        super().__init__()
        self.harness = harness
        self.config = preset and f'[[mounts]]\npreset = "{preset}"\n'
        self.cluster = cluster or harness.new_cluster("zookeeper").start()
        self.agents = [self.start_agent(name, self.cluster.endpoints) for name in ("host1", "host2")]
        self.clients = []

    def start_agent(self, name, endpoints):
        return Agent(self.harness, endpoints, "--keys", name=name, config=self.config).start()

    @property
    def addresses(self):
        return [agent.address("zookeeper") for agent in self.agents]

    def connect(self, agent):
        """Returns a client of the agent with this index. It moves to the other agent if that one fails."""
        client = self.enter_context(connect(self.agents[agent], self.agents[1 - agent], timeout_s=SESSION_TIMEOUT_S))
        self.clients.append((agent, client))
        return client

    def kill_leader(self):
        """Kills the leader, and waits until the other nodes serve requests."""
        leader = self.cluster.leader()
        leader.kill()
        self.cluster.wait_ready([server.name for server in self.cluster.others(leader.name)])

    def kill_leader_and_first_agent(self):
        """Kills both, and waits until the agent's clients have resumed their sessions on the other one."""
        running = [(agent, client) for agent, client in self.clients if client.connected]
        self.agents[0].close()
        self.kill_leader()
        for agent, client in running:
            if agent == 0:
                wait_for("the client moves", lambda client=client: client.states[-1:], ["CONNECTED"])
            client.retry(client.sync, "/")
            assert "LOST" not in client.states

    def wait_for_instances(self, service, *addresses, serving=True):
        """Waits until Roster's own API lists instances with exactly these addresses."""

        def listed():
            records = call(self.cluster, "GET", f"/v1/services/{service}{'?serving' if serving else ''}")["instances"]
            return sorted(f"{record['address']}:{record['ports'][0]['number']}" for record in records)

        wait_for(f"instances of {service}", listed, sorted(addresses))
