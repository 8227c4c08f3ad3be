"""One table of hosts and endpoints, for everything that detects an address."""

import itertools
import json
import socket
import subprocess
import urllib.error
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from clients.mesh import kill_group
from libraries.drivers import KINDS
from libraries.support import eventually
from prove.logs import AGENT_OUTAGE_LOGS

from .lan import Lan, http

# The host, its endpoints, the address that the program passes, and the expected one.
CASES = {
    "another-host": ("caller", "h1:7400", None, "10.9.0.3"),
    "default-endpoint-on-a-nodes-host": ("node", "127.0.0.1:7400", None, "10.9.0.1"),
    "own-name-comes-first": ("node", "h1:7400,h2:7400", None, "10.9.0.1"),
    "only-the-peer-port-is-public": ("peer", "127.0.0.1:7400", None, "10.9.0.2"),
    "single-node-under-its-own-name": ("single", "h4:7400", None, "10.9.0.4"),
    "cluster-on-loopback": ("caller", "127.0.0.1:7400", None, "127.0.0.1"),
    "wildcard": ("caller", "h1:7400", "0.0.0.0", "10.9.0.3"),
    "wildcard-of-ipv6": ("caller", "h1:7400", "::", "10.9.0.3"),
    "stable-before-temporary": ("caller", "[fd00:9::1]:7400", None, "fd00:9::3"),
}
_numbers = itertools.count(1)


def has_temporary_address(host):
    command = [*host.prefix, "ip", "-6", "route", "get", "fd00:9::1"]
    return "src fd00:9::3 " not in subprocess.check_output(command, text=True)


@pytest.fixture(scope="module")
def site(module_harness):
    """Three clusters. All hosts have IPv4 and IPv6, and the system prefers IPv6."""
    with ExitStack() as cleanup:
        lan = Lan(module_harness, cleanup)
        node, peer, caller, single = (lan.add_host((4, 6)) for _ in range(4))
        members = ["--initial-cluster", "h1=h1:7500,h2=h2:7500", "--peer-addr", "[::]:7500", "--peer-advertise-addr"]
        node.start_node(*members, "h1:7500", "--client-addr", "[::]:7400", "--client-advertise-addr", "h1:7400")
        peer.start_node(*members, "h2:7500")
        caller.start_node()
        single.start_node("--client-addr", "0.0.0.0:7400", "--client-advertise-addr", "h4:7400")
        for host in (caller, single):
            host.ip("route add default via 10.9.0.254")
        settings = "cd /proc/sys/net/ipv6/conf/eth0 && echo 2 >use_tempaddr && echo 0 >accept_dad"
        subprocess.run([*caller.prefix, "sh", "-c", settings], check=True)
        caller.ip("address change fd00:9::3/64 dev eth0 nodad mngtmpaddr")
        eventually(lambda: has_temporary_address(caller))
        for host in lan.hosts:
            host.wait_for_node()
        yield SimpleNamespace(node=node, peer=peer, caller=caller, single=single)


def register(kind, host, service, address, **variables):
    flags = ["--address", address] if address else []
    if kind == "register":
        host.cli("register", service, "--port", "80", "--ttl", "10m", *flags, **variables)
    elif kind == "run":
        host.start("run", service, "--id", "a", *flags, "--", "sleep", "600", **variables)
    elif kind == "agent":
        config = host.write(f"{service}.toml", f"[[services]]\nname = '{service}'")
        host.start("agent", "--config", config, "--name", service, *flags, **variables)
    else:
        fields = {"address": address} if address else {}
        host.start_driver(kind, **variables).register("r", service=service, port=80, **fields)


def addresses(host, service, **variables):
    return [it["address"] for it in json.loads(host.cli("list", service, "-o", "json", **variables))["instances"]]


@pytest.mark.expected_logs({"cannot connect to h2:7400": "only the peer port of h2 is public"})
@pytest.mark.parametrize("kind", ["register", "run", "agent", *KINDS])
def test_address_follows_the_rule(site, kind):
    found = {}
    for case, (role, endpoints, address, _) in CASES.items():
        host, service = getattr(site, role), f"web-{next(_numbers)}"
        register(kind, host, service, address, ROSTER_ENDPOINTS=endpoints)
        eventually(lambda: len(addresses(host, service, ROSTER_ENDPOINTS=endpoints)), 1)  # noqa: B023 - called at once
        [found[case]] = addresses(host, service, ROSTER_ENDPOINTS=endpoints)
    assert found == {case: expected for case, (*_, expected) in CASES.items()}


@pytest.mark.parametrize("address", ["0.0.0.0", "::", "[::]", "::ffff:0.0.0.0"])
def test_node_refuses_a_wildcard(site, address):
    with pytest.raises(urllib.error.HTTPError) as refusal:
        http(site.caller, "127.0.0.1:7400/v1/services/web/a", {"address": address})
    with refusal.value as response:
        assert "other hosts can connect to" in response.read().decode()


@pytest.mark.expected_logs(AGENT_OUTAGE_LOGS)
def test_programs_that_start_before_their_node_never_register_loopback(lan):
    host = lan.add_host()
    config = """services = [
        { name = 'web', port = 7400, check = 'tcp' },
        { name = 'local', check = 'http://127.0.0.1:8500/metrics' },
    ]"""
    agent = host.start("agent", "--config", host.write("agent.toml", config), "--consul", "127.0.0.1:8500")
    program = host.start("run", "job", "--id", "a", "--timeout", "200ms", "--", "sleep", "600")
    eventually(lambda: "not registered yet" in program.output() and "listening" in agent.output())
    host.start_node("--client-addr", "10.9.0.1:7400,127.0.0.1:7400")
    host.wait_for_node()
    for service in ("web", "local", "job"):
        eventually(lambda: host.serving(service), host.addresses)  # noqa: B023 - called at once
    assert "127.0.0.1" not in host.cli("explain", f"web/web:{socket.gethostname()}", "-o", "json")


def test_program_waits_for_the_network_of_its_nodes_host(lan):
    host = lan.add_host()
    host.ip("-4 address flush dev eth0")
    host.start_node("--client-addr", "0.0.0.0:7400", "--client-advertise-addr", "10.9.0.1:7400")
    host.wait_for_node()
    program = host.start("run", "job", "--id", "a", "--timeout", "200ms", "--", "sleep", "600")
    eventually(lambda: "not registered yet" in program.output())
    host.ip("address add 10.9.0.1/24 dev eth0")
    eventually(lambda: host.serving("job"), host.addresses)


@pytest.mark.full
@pytest.mark.expected_logs(AGENT_OUTAGE_LOGS)
def test_agent_that_restarts_before_its_node_keeps_an_operators_edit(lan):
    host = lan.add_host()
    listeners = ["--client-addr", "10.9.0.1:7400,127.0.0.1:7400"]
    config = host.write("agent.toml", "services = [{ name = 'web' }]")
    flags = ["--config", config, "--name", "a", "--consul", "127.0.0.1:8500"]
    processes = [host.start_node(*listeners), host.start_agent(*flags)]
    eventually(lambda: host.serving("web"), host.addresses)
    host.cli("update", "web/web:a", "--weight", "0")
    for process in processes:
        kill_group(process)
    agent = host.start("agent", *flags)
    eventually(lambda: "listening" in agent.output())
    host.start_node(*listeners)
    eventually(lambda: " ready " in agent.output())
    # This call returns once the agent has brought the record up to date.
    http(host, "127.0.0.1:8500/v1/agent/service/maintenance/web?enable=false", {})
    assert host.serving("web") == []
