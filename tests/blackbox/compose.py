"""Roster under cluster/docker-compose.tls.yml, set up and operated as docs/operate/containers.md describes."""

import os
import subprocess

from prove.checks import CheckFailed, poll, require
from prove.cluster import child_env
from prove.ports import free_port

from .connections import Credentials
from .deployment import NODES, PATIENCE_S, RosterDeployment

SERVERS = (*NODES, "agent")
PORT_NAMES = (*NODES, "etcd", "consul", "dns", "redis", "zookeeper")


def run(*command, stdin="", env=None):
    result = subprocess.run(command, input=stdin, env=env, capture_output=True, text=True, timeout=2 * PATIENCE_S)
    require(result.returncode == 0, f"`{' '.join(map(str, command))}` has failed: {result.stderr.strip()[-500:]}")
    return result.stdout.strip()


def compose_program():
    try:
        run("docker", "compose", "version")
    except CheckFailed:
        return ["docker-compose"]
    return ["docker", "compose"]


class Compose(RosterDeployment):
    """Each container also gets a network of its own. Its published ports then keep working while it is disconnected
    from the others, so the clients can see what a node without a quorum answers."""

    description = "cluster/docker-compose.tls.yml: three nodes and a closed agent, with TLS and tokens"

    def __init__(self, harness, image):
        super().__init__(harness.binary)
        self.root = harness.root
        self.project = f"roster-black-box-{os.getpid()}"
        self.ports = {name: free_port() for name in PORT_NAMES}
        variables = {f"ROSTER_{name.upper()}_PORT": str(port) for name, port in self.ports.items()}
        self.env = child_env(ROSTER_IMAGE=image, **variables)
        file = harness.repo_root / "cluster" / "docker-compose.tls.yml"
        self.command = [*compose_program(), "--project-name", self.project, "--file", file]
        self.containers = {}
        self.networks = {}

    def compose(self, *arguments):
        return run(*self.command, *arguments, env=self.env)

    def start(self):
        self.compose("up", "-d", "--no-build")
        for server in SERVERS:
            # Docker publishes the ports through the network whose name comes first, so this one precedes `default`.
            self.networks[server] = run("docker", "network", "create", f"{self.project}_clients-{server}")
            self._adopt(server)
        in_n1 = ("docker", "exec", self.containers["n1"])
        poll("n1 is ready", lambda: run(*in_n1, "roster", "health", "--ready"), PATIENCE_S, 0.5)
        ca = self.root / "ca.crt"
        ca.write_text(run(*in_n1, "cat", "/etc/roster-tls/ca.crt") + "\n")
        self.admin = Credentials(ca, run(*in_n1, "roster", "auth", "token", "create", "ops", "--admin"))
        self.issue_tokens()
        self.wait_until_rejected(Credentials(ca))

    def _adopt(self, server):
        self.containers[server] = self.compose("ps", "-q", server)
        run("docker", "network", "connect", self.networks[server], self.containers[server])

    def port(self, server, protocol):
        return self.ports[protocol if server == "agent" else server]

    def install_agent_token(self, token):
        write = ("sh", "-c", "cat >/etc/roster-token/token")
        run("docker", "exec", "--interactive", "--user", "root", self.containers["agent"], *write, stdin=token)

    def renew_certificates(self):
        self.compose("up", "--no-build", "certs")

    def require_running(self):
        for server, container in self.containers.items():
            state = run("docker", "inspect", "--format", "{{.State.Running}} {{.RestartCount}}", container)
            require(state == "true 0", f"{server} has exited by itself")

    def kill(self, server):
        run("docker", "kill", self.containers[server])

    def restart(self, server):
        run("docker", "start", self.containers[server])

    def pause(self, server):
        run("docker", "pause", self.containers[server])

    def resume(self, server):
        run("docker", "unpause", self.containers[server])

    def isolate(self, server):
        run("docker", "network", "disconnect", f"{self.project}_default", self.containers[server])

    def reconnect(self, server):
        run("docker", "network", "connect", "--alias", server, f"{self.project}_default", self.containers[server])

    def wipe(self, node):
        self.kill(node)
        self._save_log(node)
        run("docker", "rm", self.containers.pop(node))
        run("docker", "volume", "rm", f"{self.project}_{node}")
        self.compose("up", "-d", "--no-build", "--no-deps", node)
        self._adopt(node)

    def _save_log(self, server):
        with (self.root / f"{server}.log").open("a") as log:
            subprocess.run(["docker", "logs", self.containers[server]], stdout=log, stderr=log, check=False)

    def close(self):
        for server, container in self.containers.items():
            self._save_log(server)
            # Unlike Compose, this also removes a container that is paused.
            subprocess.run(["docker", "rm", "--force", container], capture_output=True, check=False)
        self.compose("down", "--volumes", "--timeout", "0")
        for network in self.networks.values():
            run("docker", "network", "rm", network)
