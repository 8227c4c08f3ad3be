"""Two programs or agents that claim one id."""

import json
import time

import pytest

from clients.mesh import kill_group
from libraries.drivers import KINDS
from libraries.moving_host import Namespace
from libraries.support import eventually
from prove.logs import SAME_NAME_LOGS

from .lan import http

AN_HOUR_NS = 3600 * 10**9
REGISTER = "8500/v1/agent/service/register"


@pytest.fixture
def registry(lan):
    """The host of a node, which all later hosts use."""
    host = lan.add_host()
    host.start_node("--client-addr", "10.9.0.1:7400")
    host.variables["ROSTER_ENDPOINTS"] = "10.9.0.1:7400"
    host.wait_for_node()
    return host


def add_host(lan, registry):
    host = lan.add_host()
    host.variables["ROSTER_ENDPOINTS"] = registry.variables["ROSTER_ENDPOINTS"]
    return host


def test_containers_with_one_address_on_two_hosts_are_both_listed(lan, registry):
    for host in (add_host(lan, registry), add_host(lan, registry)):
        container = Namespace(lan.cleanup)
        host.ip(f"link add docker0 type veth peer name eth0 netns {container.pid}")
        for namespace, link, address in ((host, "docker0", "172.17.0.1"), (container, "eth0", "172.17.0.2")):
            namespace.ip(f"address add {address}/16 dev {link}")
            namespace.ip(f"link set {link} up")
        host.start_agent("--name", host.name, "--consul", "0.0.0.0:8500", "--insecure")
        http(container, f"172.17.0.1:{REGISTER}", {"Name": "web", "Address": host.addresses[0], "Port": 80})
    assert registry.serving("web") == ["10.9.0.2", "10.9.0.3"]


@pytest.mark.full
@pytest.mark.expected_logs(SAME_NAME_LOGS)
@pytest.mark.parametrize("copies_data", [False, True])
def test_clone_waits_for_the_original_and_the_original_for_the_clone(lan, registry, copies_data):
    original, clone = add_host(lan, registry), add_host(lan, registry)
    flags = ["--name", "image", "--consul", "127.0.0.1:8500", "--data-dir", "agent"]
    first = original.start_agent(*flags)
    for name in ("web", "db"):
        http(original, f"127.0.0.1:{REGISTER}", {"Name": name, "Port": 80})
    if copies_data:
        clone.write("agent/services.json", (original.directory / "agent/services.json").read_text())
    second = clone.start_agent(*flags)
    for name in ("web", "db"):
        http(clone, f"127.0.0.1:{REGISTER}", {"Name": name, "Port": 80})
    http(clone, "127.0.0.1:8500/v1/agent/service/deregister/db", {})
    eventually(lambda: "until its id is free" in second.output())
    assert registry.serving("web") == registry.serving("db") == original.addresses

    kill_group(first)
    eventually(lambda: registry.serving("web"), clone.addresses)
    first = original.start_agent(*flags)
    eventually(lambda: registry.serving("db"), original.addresses)
    assert registry.serving("web") == clone.addresses
    http(clone, "127.0.0.1:8500/v1/agent/service/deregister/web", {})
    eventually(lambda: registry.serving("web"), original.addresses)


@pytest.mark.full
@pytest.mark.expected_logs(SAME_NAME_LOGS)
def test_copied_services_neither_disturb_the_original_nor_leave_with_it(lan, registry):
    original, clone = add_host(lan, registry), add_host(lan, registry)
    flags = ["--name", "image", "--consul", "127.0.0.1:8500", "--data-dir", "agent"]
    first = original.start_agent(*flags, "--dns", "127.0.0.1:8600")
    check = {"TCP": "127.0.0.1:8600", "Interval": "1s"}
    http(original, f"127.0.0.1:{REGISTER}", {"Name": "db", "Address": "db.example", "Check": check})
    http(original, f"127.0.0.1:{REGISTER}", {"Name": "web", "Port": 80})
    eventually(lambda: registry.serving("db"), ["db.example"])
    registry.cli("update", "db/db:image", "--weight", "7")
    [edited] = json.loads(registry.cli("list", "db", "-o", "json"))["instances"]
    clone.write("agent/services.json", (original.directory / "agent/services.json").read_text())
    second = clone.start_agent(*flags)
    eventually(lambda: "until its id is free" in second.output())
    http(original, "127.0.0.1:8500/v1/agent/service/deregister/web", {})
    eventually(lambda: registry.serving("web"), clone.addresses)
    assert registry.serving("db") == ["db.example"]

    # Only the clone's check fails. Its record keeps the operator's edit, and has never expired.
    kill_group(first)
    eventually(lambda: "check: connection refused" in registry.cli("list", "db"))
    [record] = json.loads(registry.cli("list", "db", "-o", "json"))["instances"]
    assert (record["weight"], record["createRevision"]) == (7, edited["createRevision"])


def start_successor(kind, host):
    """Starts a program with the id `web/a:host`."""
    if kind == "run":
        host.start("run", "web/a:host", "--", "sleep", "600")
    elif kind == "agent":
        host.start("agent", "--name", "host", "--config", host.write("a.toml", "services = [{name='web', id='a'}]"))
    else:
        host.start_driver(kind).register("r", service="web", id="a:host", port=80)


@pytest.mark.parametrize("kind", ["run", "agent", *KINDS])
def test_successor_registers_after_the_clock_was_set_back(registry, kind):
    ahead = time.time_ns() + AN_HOUR_NS
    registry.cli("register", "web/a:host", "--address", "old.example", "--incarnation", str(ahead))
    registry.cli("deregister", "web/a:host")
    start_successor(kind, registry)
    eventually(lambda: registry.serving("web"), registry.addresses)
    for command in (["deregister"], ["register", "--address", "old.example"]):
        assert "FENCED" in registry.run(*command, "web/a:host", "--incarnation", str(ahead)).stderr


def test_workers_of_one_server_share_a_node_and_an_address(registry):
    for id in ("10.9.0.1:8080", "10.9.0.1:8080-2"):
        registry.cli("register", f"web/{id}", "--port", "8080", "--permanent")
    registry.start_agent("--consul", "127.0.0.1:8500")
    entries = json.loads(http(registry, "127.0.0.1:8500/v1/catalog/service/web"))
    assert [entry["Node"] for entry in entries] == ["10.9.0.1", "10.9.0.1"]
    assert registry.cli("resolve", "web") == "10.9.0.1:8080\n"


def test_saved_wildcard_becomes_the_hosts_address(registry):
    flags = ["--consul", "127.0.0.1:8500", "--data-dir", "agent"]
    agent = registry.start_agent(*flags)
    http(registry, f"127.0.0.1:{REGISTER}", {"Name": "web", "Address": "192.0.2.7"})
    kill_group(agent)
    saved = registry.directory / "agent/services.json"
    saved.write_text(saved.read_text().replace("192.0.2.7", "0.0.0.0"))
    registry.start_agent(*flags)
    eventually(lambda: registry.serving("web"), registry.addresses)
