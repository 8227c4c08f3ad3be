"""What a remote caller's probes may reach. Both hosts are network namespaces, which are only linked to each other."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from libraries.support import eventually
from prove.cluster import child_env

pytestmark = pytest.mark.full

UNSHARE = ["unshare", "--map-root-user", "--net"]
AGENT, SECOND_ADDRESS, CALLER = "192.0.2.1", "192.0.2.3", "192.0.2.2"
AGENT_V6, CALLER_V6 = "2001:db8::1", "2001:db8::2"
CLOSED = ("--anonymous", "read")
PASSING = ("passing", "")
NOT_LOCAL = ("critical", "a remote caller's check may not reach a local address")
NO_WRITE = ("critical", "a remote caller's check may not write to the agent")


class Host:
    """A network namespace in which a target for probes runs."""

    def __init__(self, harness, unshare):
        self.target = harness.new_process("target")
        self.target.spawn([*unshare, sys.executable, Path(__file__).with_name("probe_target.py")])
        eventually(lambda: "listening" in self.target.output())
        self.enter = ["nsenter", f"--target={self.target.pid}", "--user", "--net", "--preserve-credentials"]

    def run(self, *command):
        result = subprocess.run([*self.enter, *command], env=child_env(), capture_output=True, text=True, timeout=60)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout.strip()

    def set_addresses(self, ipv6, *ipv4):
        self.run("ip", "address", "add", f"{ipv6}/64", "dev", "eth0", "nodad")
        for address in ipv4:
            self.run("ip", "address", "add", f"{address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            self.run("ip", "link", "set", device, "up")


class Network:
    def __init__(self, harness):
        self.binary = harness.binary
        self.local = Host(harness, UNSHARE)
        self.remote = Host(harness, [*self.local.enter, "unshare", "--net"])
        self.local.run(*f"ip link add eth0 type veth peer name eth0 netns {self.remote.target.pid}".split())
        self.local.set_addresses(AGENT_V6, AGENT, SECOND_ADDRESS)
        self.remote.set_addresses(CALLER_V6, CALLER)
        node = [self.binary, "server", "--name", "n1", "--data-dir", harness.new_dir("node")]
        harness.new_process("node").spawn([*self.local.enter, *node], child_env())
        self.local.run("sh", "-c", 'until "$0" health --ready; do sleep 0.1; done', self.binary)
        self.token = self.local.run(self.binary, "auth", "token", "create", "app", "--write", "*")
        self.agent = harness.new_process("agent")
        self.data_dir = harness.new_dir("agent")

    def start_agent(self, *flags):
        offset = len(self.agent.output())
        command = [self.binary, "agent", "--name=host1", "--consul=0.0.0.0:8500", "--insecure", *flags]
        command += ["--endpoints=127.0.0.1:7400", "--data-dir", self.data_dir]
        self.agent.spawn([*self.local.enter, *command], child_env())
        eventually(lambda: ": ready" in self.agent.output()[offset:])

    def call(self, host, path, body=None):
        command = ["curl", "-sS", "--fail-with-body", "--noproxy", "*", "-H", f"X-Consul-Token: {self.token}"]
        command += ["-X", "PUT", "-d", json.dumps(body)] if body else []
        return json.loads(host.run(*command, f"http://{AGENT}:8500/v1/agent/{path}") or "null")

    def register(self, host, *checks, name="web"):
        checks = [{"Interval": "1s", **check} for check in checks]
        self.call(host, "service/register", {"Name": name, "Checks": checks})

    def expect(self, host, state, name="web"):
        def states():
            checks = self.call(host, "checks").values()
            return {(it["Status"], it["Output"]) for it in checks if it["ServiceName"] == name}

        eventually(states, {state})


@pytest.fixture
def network(harness):
    if subprocess.run([*UNSHARE, "ip", "link", "add", "type", "veth"], capture_output=True).returncode:
        pytest.skip("needs ip, and permission to create linked network namespaces with unshare")
    return Network(harness)


@pytest.mark.parametrize("flags", [(), ("--shared-node",)])
def test_closed_agent_keeps_remote_probes_off_its_host(network, flags):
    network.start_agent(*CLOSED, *flags)
    hosts = ["127.0.0.1", "localhost", "0.0.0.0", "[::1]", f"[::ffff:{AGENT}]", AGENT, SECOND_ADDRESS, f"[{AGENT_V6}]"]
    checks = [{"HTTP": f"http://{host}:8080/"} for host in hosts]
    checks += [{"GRPC": "127.0.0.1:8080"}, {"HTTP": f"http://{CALLER}:8080/302?http://127.0.0.1:8080/"}]
    network.register(network.remote, *checks)
    added = {"Name": "added", "ServiceID": "web", "TCP": "127.0.0.1:8080", "Interval": "1s"}
    network.call(network.remote, "check/register", added)
    network.expect(network.remote, NOT_LOCAL)

    network.agent.kill()
    network.start_agent(*CLOSED, *flags)
    network.expect(network.remote, NOT_LOCAL)
    assert "connection" not in network.local.target.output()

    network.register(network.local, *checks[: len(hosts)], name="own")
    network.expect(network.local, PASSING, name="own")


@pytest.mark.parametrize("nonlocal_bind", [0, 1])
def test_closed_agent_probes_other_hosts(network, nonlocal_bind):
    network.local.run("sh", "-c", f"echo {nonlocal_bind} | tee /proc/sys/net/ipv[46]/ip_nonlocal_bind")
    network.start_agent(*CLOSED)
    network.register(network.remote, {"TCP": ":8080"}, {"HTTP": f"http://[{CALLER_V6}]:8080/", "Method": "PUT"})
    network.expect(network.remote, PASSING)


def test_closing_an_agent_limits_checks_of_earlier_releases(network):
    network.start_agent()
    network.register(network.remote, {"TCP": "127.0.0.1:8080"})
    network.expect(network.remote, PASSING)
    network.agent.kill()
    saved = network.data_dir / "services.json"
    before, after = saved.read_text().split(',"is_remote":true')
    saved.write_text(before + after)
    network.start_agent(*CLOSED)
    network.expect(network.remote, NOT_LOCAL)


def test_open_agent_only_refuses_remote_probes_that_write_to_it(network):
    network.start_agent()
    urls = [f"http://{host}:8500/v1/agent/service/register" for host in ("localhost", "0.0.0.0", AGENT)]
    urls.append(f"http://{CALLER}:8080/307?{urls[0]}")
    network.register(network.remote, *({"HTTP": url, "Method": "PUT", "Body": '{"Name": "local"}'} for url in urls))
    network.expect(network.remote, NO_WRITE)
    network.agent.kill()
    network.start_agent()
    network.expect(network.remote, NO_WRITE)
    assert network.call(network.local, "services") == {}

    others = [{"HTTP": "http://127.0.0.1:8080/", "Method": "PUT"}, {"HTTP": "http://127.0.0.1:8500/readyz"}]
    network.register(network.remote, *others, {"TCP": "127.0.0.1:8500"}, name="others")
    network.expect(network.remote, PASSING, name="others")
