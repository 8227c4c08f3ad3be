"""Three hosts that follow the setup page, with the packaged defaults."""

import json
import shutil
import sys
import urllib.error

import pytest

from clients.mesh import kill_group
from libraries.support import eventually
from prove.logs import INTERRUPTION_LOGS
from prove.runner import REPO_ROOT

from .lan import http

LIBRARIES = {"asyncio": 8001, "rust": 8002, "go": 8003}
PORTS = {**LIBRARIES, "run": 8004, "agent": 8005}
# Answers with the name of its host, but only at the host's own address.
SERVER = """
import http.server, socket, sys, threading
name, address, *ports = sys.argv[1:]
class Server(http.server.HTTPServer):
    address_family = socket.AF_INET6 if ":" in address else socket.AF_INET
    def server_bind(self): self.socket.bind(self.server_address)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self): self.wfile.write(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + name.encode())
for port in ports: threading.Thread(target=Server((address, int(port)), Handler).serve_forever).start()
"""


def start_programs(host, token):
    """Starts the packaged agent, `roster run` and each library. Returns the drivers."""
    server = [sys.executable, "-c", SERVER, host.name, *host.addresses]
    host.spawn(*server, *LIBRARIES.values(), PORTS["agent"])
    host.start("run", "run", "--port", PORTS["run"], "--", *server, PORTS["run"])
    config = REPO_ROOT / "cluster/roster-agent.toml"
    host.start_agent("--config", config, "--name", host.name, "--data-dir", "agent", "--dns-allow", "*")
    service = {"Name": "agent", "Port": PORTS["agent"], "Check": {"TCP": f":{PORTS['agent']}", "Interval": "1s"}}
    http(host, f"127.0.0.1:8500/v1/agent/service/register?token={token}", service)
    drivers = [host.start_driver(kind) for kind in LIBRARIES]
    for driver, (kind, port) in zip(drivers, LIBRARIES.items(), strict=True):
        driver.register("r", service=kind, port=port)
    return drivers


def from_agent(host, service, token):
    entries = json.loads(http(host, f"127.0.0.1:8500/v1/health/service/{service}?passing&token={token}"))
    pairs = [(it["Service"]["Address"], it["Service"]["Port"]) for it in entries]
    return [f"[{address}]:{port}" if ":" in address else f"{address}:{port}" for address, port in pairs]


def assert_calls_reach_all_hosts(host, drivers, service, token):
    finders = [lambda: host.cli("resolve", service).split(), lambda: from_agent(host, service, token)]
    for driver in drivers:
        driver.discover(service, service=service, policy="round_robin")
        eventually(lambda driver=driver: len(driver.ids(service)), 3)
        finders.append(lambda driver=driver: driver.pick(service, count=3)["addresses"])

    def callees(find):
        try:
            return sorted(http(host, address) for address in find())
        except urllib.error.URLError as error:
            return error

    for find in finders:
        eventually(lambda find=find: callees(find), ["h1", "h2", "h3"])


@pytest.mark.full
@pytest.mark.expected_logs(INTERRUPTION_LOGS)
@pytest.mark.parametrize("family", [4, 6])
def test_every_program_calls_every_other(lan, family):
    hosts = [lan.add_host([family]) for _ in range(3)]
    hosts[0].cli("init", *(f"{it.name}={it.name}" for it in hosts))
    operator = hosts[0].directory / "operator"
    nodes = []
    for host in hosts:
        shutil.copytree(hosts[0].directory / host.name, host.directory / "etc")
        nodes.append(host.start("server", "--config", "etc/roster.toml", "--data-dir", "node"))
    for host in hosts:
        host.wait_for_node()
    token = hosts[0].cli("auth", "token", "create", "apps", "--write", "*", "--data-dir", "node").strip()
    for host in hosts:
        host.variables |= {"ROSTER_CA": str(operator / "certs/ca.crt"), "ROSTER_TOKEN": token}
    # The first two hosts keep the packaged endpoint, which is their own node.
    hosts[2].variables["ROSTER_ENDPOINTS"] = "h3:7400,h1:7400,h2:7400"
    drivers = [start_programs(host, token) for host in hosts]

    kill_group(nodes[2])
    for host, own_drivers in zip(hosts, drivers, strict=True):
        eventually(lambda host=host: host.run("list").returncode, 0)
        for service in PORTS:
            assert_calls_reach_all_hosts(host, own_drivers, service, token)
