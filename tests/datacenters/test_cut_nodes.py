"""Clients of `any` leave a node that has lost its link or its quorum, and keep their list meanwhile."""

import json
import re

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.drivers import COMMANDS, Driver
from libraries.names import holds_for
from libraries.support import eventually
from prove.client import WatchStream, expect_error
from prove.cluster import child_env, run_cli
from prove.logs import STALE_REMOTE_LOGS
from prove.peer_proxy import PeerProxy
from prove.ports import free_port
from prove.stubs import pb

from .agents import RunningAgent
from .readers import Assignments, http_json, ports_after_json
from .sites import select

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)]

MAX_AGE_S = 6


@pytest.fixture
def start_readers(harness, request, tmp_path):
    """A function that starts clients of `any` which only know n1 at first. It returns a function that gives the ports
    that each one has."""

    def start(site):
        endpoint = site.server.client_address
        command = harness.new_process("watch")
        command.spawn(
            [harness.binary, "watch", "web", "--dc", "any", "-o", "json"], child_env(ROSTER_ENDPOINTS=endpoint)
        )
        agent = RunningAgent(harness, endpoint)
        readers = {
            "command": lambda: ports_in_output(command.output()),
            "agent": lambda: ports_in_consul(agent.call("GET", "health/service/web?dc=any")),
        }
        for kind in COMMANDS:
            driver = Driver(kind, tmp_path / f"{kind}.log", ROSTER_ENDPOINTS=endpoint)
            request.addfinalizer(driver.kill)
            driver.discover("d", service="web", datacenter="any", empty_grace_ms=0)
            readers[kind] = lambda driver=driver: sorted(int(id[1:]) for id in driver.ids("d"))
        return lambda: {name: read() for name, read in readers.items()}

    return start


def ports_in_output(text):
    return ports_after_json([json.loads(it) for it in re.findall(r'^{"watchId".*\n', text, re.M)])


def ports_in_consul(response):
    return sorted(entry["Service"]["Port"] for entry in response.json()) if response.status == 200 else response.status


def everywhere(*ports):
    return {name: list(ports) for name in ("command", "agent", *COMMANDS)}


def wait_until_members_are_known(read, ports):
    eventually(read, ports)
    holds_for(4, read, ports)


@pytest.fixture
def sites(new_sites):
    sites = new_sites(east=2, max_age=f"{MAX_AGE_S}s").start()
    sites.west.add("web/w1", 1)
    sites.sync()
    return sites


def test_watchers_leave_a_node_without_a_link(sites, start_readers):
    read = start_readers(sites.east)
    wait_until_members_are_known(read, everywhere(1))
    sites.link.cut("east/n1", "west")
    holds_for(MAX_AGE_S + 3, read, everywhere(1))
    sites.west.add("web/w2", 2)
    eventually(read, everywhere(1, 2), 5)


def test_lists_are_only_empty_if_no_node_can_answer(harness, sites):
    east = sites.east
    sites.link.cut("east/n1", "west")
    eventually(lambda: east.state("west"), "EXPIRED")
    assert east.read("web", "any") == "TOO_STALE"
    assert "another node" in http_json(east, "/v1/services/web?dc=any", 503)["message"]
    for _ in range(8):
        result = run_cli(harness.binary, east.cluster.endpoints, "resolve", "web", "--dc", "any")
        assert result.stdout == "127.0.0.1:1\n", result
    east.add("db/e1")
    assert east.read("db", "any") == ("east", ["e1"])
    east.cluster["n2"].kill()
    eventually(lambda: east.read("web", "any"), ("east", []))


def test_old_mirror_does_not_hide_a_new_instance(new_sites):
    sites = new_sites(east=2).start()
    sites.link.cut("east/n1", "west")
    sites.west.add("web/w1")
    eventually(lambda: sites.east.state("west"), "STALE")
    assert sites.east.read("web", "any") == "TOO_STALE"


def test_xds_client_keeps_its_endpoints_and_is_sent_away(sites):
    assignments = Assignments(sites.east, "web@any")
    eventually(assignments.latest, {0: [1]})
    sites.link.cut("east/n1", "west")
    eventually(lambda: any("another node" in error for error in assignments.errors), timeout_s=MAX_AGE_S + 5)
    assert assignments.updates == [{0: [1]}]


def test_watchers_fail_back_if_their_node_has_no_quorum(new_sites, start_readers, request):
    sites = new_sites(east=3)
    east = sites.east
    proxy = PeerProxy(lambda: {server.name: server.pid for server in east.cluster if server.alive})
    request.addfinalizer(proxy.close)
    for server in east.cluster:
        server.advertised_port = free_port()
        server.flags["peer_advertise_addr"] = server.peer_address
        proxy.add(server.name, server.advertised_port, server.peer_port)
    east.cluster.initial_cluster = ",".join(f"{server.name}={server.peer_address}" for server in east.cluster)
    sites.start().west.add("web/w1", 1)
    sites.sync()
    read = start_readers(east)
    wait_until_members_are_known(read, everywhere(1))
    for other in ("n2", "n3"):
        proxy.delay("n1", other)
        proxy.delay(other, "n1")
    east.cluster.forget(east.server)
    east.cluster.wait_ready()
    east.cluster.cli("register", "web/e2", "--address", "127.0.0.1", "--port", "2", "--permanent")

    def has_failed_back():
        ports = read()
        assert [] not in ports.values()
        return ports

    eventually(has_failed_back, everywhere(2), 10)


def test_watch_works_while_no_node_has_a_quorum(sites):
    east = sites.east
    east.cluster["n2"].kill()
    with WatchStream(east.node, select("web", "any")) as stream:
        position = stream.next().position
        expect_error(lambda: stream.until(lambda it: it.kind != pb.WatchResponse.PROGRESS), "UNAVAILABLE", "NO_QUORUM")
    with WatchStream(east.node, select("web", "any"), after=position) as stream:
        assert stream.next().datacenter == "west"
        sites.west.add("web/w2", 2)
        assert stream.until(lambda it: it.changes).changes[0].instance.key.id == "w2"
