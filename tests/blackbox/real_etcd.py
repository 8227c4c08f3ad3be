"""A cluster of real etcd members. It is the control that must pass: a violation here is a mistake of the check."""

import signal
from contextlib import closing

from etcd3 import etcdrpc

from prove.checks import require
from prove.peer_proxy import PeerProxy
from prove.ports import free_port

from .connections import CALL_ERRORS, HOST, TIMEOUT_S, Credentials, Etcd
from .deployment import NODES


class RealEtcd:
    description = "three members of a real etcd"
    is_roster = False
    nodes = NODES
    credentials = Credentials()

    def __init__(self, harness, binary):
        self.processes = {node: harness.new_process(node) for node in NODES}
        self.ports = {node: free_port() for node in NODES}
        self.proxy = PeerProxy(lambda: {node: it.pid for node, it in self.processes.items() if it.alive})
        proxy_ports = {node: free_port() for node in NODES}
        members = ",".join(f"{node}=http://{HOST}:{port}" for node, port in proxy_ports.items())
        self.commands = {}
        for node in NODES:
            peer_port = free_port()
            self.proxy.add(node, proxy_ports[node], peer_port)
            self.commands[node] = [
                binary,
                f"--name={node}",
                f"--data-dir={harness.root / node}",
                f"--listen-client-urls=http://{HOST}:{self.ports[node]}",
                f"--advertise-client-urls=http://{HOST}:{self.ports[node]}",
                f"--listen-peer-urls=http://{HOST}:{peer_port}",
                f"--initial-advertise-peer-urls=http://{HOST}:{proxy_ports[node]}",
                f"--initial-cluster={members}",
            ]

    def start(self):
        for node in NODES:
            self.restart(node)

    def port(self, node, protocol):
        return self.ports[node]

    def is_leader(self, node):
        with closing(Etcd(self.ports[node], self.credentials)) as connection:
            try:
                status = connection.client.maintenancestub.Status(etcdrpc.StatusRequest(), TIMEOUT_S)
            except CALL_ERRORS:
                return False
        return status.leader == status.header.member_id

    def require_running(self):
        for node, process in self.processes.items():
            require(process.alive, f"{node} has exited by itself")

    def kill(self, node):
        self.processes[node].kill()

    def restart(self, node):
        self.processes[node].spawn(self.commands[node])

    def pause(self, node):
        self.processes[node].signal(signal.SIGSTOP)

    def resume(self, node):
        self.processes[node].signal(signal.SIGCONT)

    def isolate(self, node):
        self.proxy.isolate(node, [other for other in NODES if other != node])

    def reconnect(self, node):
        self.proxy.heal()

    def close(self):
        for node in NODES:
            self.kill(node)
        self.proxy.close()
