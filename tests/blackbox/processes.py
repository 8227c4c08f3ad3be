"""Roster as plain processes. Proxies between the nodes, and between the agent and the nodes, make the partitions."""

import shutil
import signal

from clients.agent import Agent
from prove.checks import require
from prove.operations import Authority, replace_file
from prove.peer_proxy import PeerProxy
from prove.ports import free_port

from .connections import HOST, Credentials
from .deployment import RosterDeployment


class Processes(RosterDeployment):
    description = "three nodes and a closed agent as processes, with TLS and tokens"

    def __init__(self, harness, injected_bug=None):
        super().__init__(harness.binary)
        self.cluster = harness.new_cluster("cluster", proxied=True)
        for server in self.cluster:
            server.flags["join"] = ",".join(other.peer_address for other in self.cluster)
            if injected_bug:
                server.env["FAILPOINTS"] = f"{injected_bug}=return"
        self.authority = Authority(harness.new_dir("certs"))
        self.token_file = harness.root / "agent.token"
        self.agent_proxy = PeerProxy(lambda: {"agent": self.agent.process.pid})
        ports = {server.name: free_port() for server in self.cluster}
        for server in self.cluster:
            self.agent_proxy.add(server.name, ports[server.name], server.client_port)
        flags = ["--ca", self.authority.certificate, "--token-file", self.token_file, "--keys"]
        flags += ["--client-tls", self.authority.directory / "agents" / "agent"]
        endpoints = ",".join(f"{HOST}:{port}" for port in ports.values())
        self.agent = Agent(harness, endpoints, *flags, protocols=("consul", "zookeeper"))

    def start(self):
        self.renew_certificates()
        for server in self.cluster:
            server.flags["tls"] = self.authority.directory / server.name
        self.cluster.client_ca = self.authority.certificate
        self.cluster.start()
        self.admin = Credentials(self.authority.certificate, self.cluster.token)
        self.issue_tokens()
        self.agent.start(wait=False)
        self.wait_until_rejected(Credentials(self.admin.ca))

    def port(self, server, protocol):
        return self.agent.ports[protocol] if server == "agent" else self.cluster[server].client_port

    def install_agent_token(self, token):
        replace_file(self.token_file, token.encode())

    def renew_certificates(self):
        self.cluster.cli("cert", self.authority.directory, *self.nodes)
        self.cluster.cli("cert", self.authority.directory, "--agent", "agent")

    def _process(self, server):
        return self.agent.process if server == "agent" else self.cluster[server]

    def require_running(self):
        for server in (*self.nodes, "agent"):
            require(self._process(server).alive, f"{server} has exited by itself")

    def kill(self, server):
        self._process(server).kill()

    def restart(self, server):
        if server == "agent":
            self.agent.start(wait=False)
        else:
            self.cluster[server].start()

    def pause(self, server):
        self._process(server).signal(signal.SIGSTOP)

    def resume(self, server):
        self._process(server).signal(signal.SIGCONT)

    def isolate(self, server):
        proxy = self.agent_proxy if server == "agent" else self.cluster.proxy
        proxy.isolate(server, [node for node in self.nodes if node != server])
        # As with an unplugged cable, the agent doesn't reach the node either.
        if server != "agent":
            self.agent_proxy.cut("agent", server)

    def reconnect(self, server):
        self.cluster.proxy.heal()
        self.agent_proxy.heal()

    def wipe(self, node):
        self.kill(node)
        shutil.rmtree(self.cluster[node].data_dir)
        self.restart(node)

    def close(self):
        self.agent.close()
        self.agent_proxy.close()
        self.cluster.close()
