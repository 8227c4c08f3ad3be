"""Hosts on one network. Each has its own network namespace and `/etc/hosts`."""

import json
import subprocess
import urllib.request

from clients.mesh import kill_group
from libraries.drivers import Driver
from libraries.moving_host import Namespace
from libraries.support import TIMEOUT_S, eventually
from prove.cluster import child_env

OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Lan:
    def __init__(self, harness, cleanup):
        self.harness, self.cleanup, self.hosts = harness, cleanup, []
        self.switch = Namespace(cleanup)
        self.switch.ip("link add lan type bridge mcast_snooping 0")
        self.switch.ip("link set lan up")

    def add_host(self, families=(4,)):
        """Returns the next host: `h1` has the addresses 10.9.0.1 and fd00:9::1."""
        self.hosts.append(Host(self, len(self.hosts) + 1, families))
        for host in self.hosts:
            # As on Debian, a host's own name leads to loopback.
            lines = [f"{ip} {it.name}" for it in self.hosts for ip in (["127.0.1.1"] if it is host else it.addresses)]
            host.hosts_file.write_text("\n".join(["127.0.0.1 localhost", *lines, ""]))
        return self.hosts[-1]


class Host(Namespace):
    def __init__(self, lan, number, families):
        super().__init__(lan.cleanup)
        self.harness, self.cleanup, self.name = lan.harness, lan.cleanup, f"h{number}"
        self.directory = self.harness.new_dir(self.name)
        self.hosts_file = self.directory / "hosts"
        self.variables = {"XDG_STATE_HOME": str(self.directory)}
        self.addresses = [{4: "10.9.0.", 6: "fd00:9::"}[family] + str(number) for family in families]
        self.ip(f"link add eth0 type veth peer name {self.name} netns {lan.switch.pid}")
        lan.switch.ip(f"link set {self.name} master lan up")
        for address in self.addresses:
            self.ip(f"address add {address}/{'64 nodad' if ':' in address else 24} dev eth0")
        self.ip("link set eth0 up")
        mount = 'mount --bind "$0" /etc/hosts && exec "$@"'
        self.shell = [*self.prefix, "unshare", "--mount", "sh", "-c", mount, self.hosts_file]

    def spawn(self, *command, **variables):
        process = self.harness.new_process(self.name)
        process.spawn([*self.shell, *command], child_env(**{**self.variables, **variables}), self.directory)
        self.cleanup.callback(kill_group, process)
        return process

    def start(self, *arguments, **variables):
        return self.spawn(self.harness.binary, *arguments, **variables)

    def run(self, *arguments, **variables):
        command, env = [*self.shell, self.harness.binary, *arguments], child_env(**{**self.variables, **variables})
        return subprocess.run(command, env=env, cwd=self.directory, capture_output=True, text=True, timeout=TIMEOUT_S)

    def cli(self, *arguments, **variables):
        result = self.run(*arguments, **variables)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def start_node(self, *flags):
        node = self.start("server", "--name", self.name, "--data-dir", "node", "--insecure", *flags)
        self.cleanup.callback(node.kill)
        return node

    def wait_for_node(self):
        eventually(lambda: self.run("health", "--ready", "--data-dir", "node").returncode, 0)

    def start_driver(self, kind, **variables):
        log = self.harness.new_dir("driver") / "log"
        driver = Driver(kind, log, self.shell, **{**self.variables, **variables})
        self.cleanup.callback(lambda: print(log.read_text()))
        self.cleanup.callback(driver.kill)
        return driver

    def serving(self, service):
        """Returns the sorted addresses of a service."""
        records = json.loads(self.cli("list", service, "--serving", "-o", "json"))["instances"]
        return sorted(record["address"] for record in records)

    def start_agent(self, *flags, **variables):
        agent = self.start("agent", *flags, **variables)
        eventually(lambda: " ready " in agent.output())
        return agent

    def write(self, name, content):
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path


def http(namespace, url, body=None):
    """Returns the body of the response to a GET, or to a PUT of `body`."""
    data, method = (None, "GET") if body is None else (json.dumps(body).encode(), "PUT")
    with namespace.entered():
        request = urllib.request.Request(f"http://{url}", data, method=method)
        with OPENER.open(request, timeout=TIMEOUT_S) as response:
            return response.read().decode()
