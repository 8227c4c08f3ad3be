"""An operator's rules, as the command line, Consul's clients and DNS see them."""

import itertools

import pytest

from clients.agent import Agent
from clients.dns import answers, query
from clients.support import request
from history.cli_support import Cli
from libraries.support import Service, eventually
from programs.test_import_consul import call
from prove.client import batch_register, new_instance, register
from prove.cluster import run_cli
from prove.logs import INTERRUPTION_LOGS, REJECTED_CALL_LOGS

_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("single", size=1).start()


@pytest.fixture
def cli(cluster):
    return Cli(cluster)


@pytest.fixture
def shop(cluster):
    return Service(cluster, f"shop-{next(_numbers)}")


def serving(service):
    return sorted(id for id, status in service.statuses().items() if status == "UP")


def test_host_stays_drained_for_later_instances_of_all_namespaces(cli, cluster, shop):
    shop.add("a", 80, address="2001:DB8::7")
    shop.add("b", 80, address="10.0.0.8")
    assert "covers no instance" in cli.error("drain", "--address", "10.9.9.9")
    assert "watchers" in cli.lines("drain", "--address", "[2001:db8:0::7]", "--reason", "new kernel", "--wait")[1]
    shop.remove("a")
    shop.add("c", 81, address="2001:db8::7")
    assert serving(shop) == ["b"]
    cli.run("register", "db/a", "-n", "prod", "--address", "2001:db8::7", "--permanent")
    assert cli.json("get", "db/a", "-n", "prod")["instance"]["drain"]["rule"] == "ADDRESS"
    assert "new kernel" in cli.lines("drains", shop.name)[1]
    assert "new kernel" in cli.notes("explain", f"{shop.name}/c")
    assert "a rule still drains it" in cli.notes("undrain", f"{shop.name}/c")
    assert f"would be left of default/{shop.name}; " in cli.error("drain", "--address", "10.0.0.8")
    assert [it["key"]["id"] for it in cli.json("list", "--address", "2001:db8::7")["instances"]] == ["c"]
    cli.run("undrain", "--address", "2001:db8::7")
    assert serving(shop) == ["b", "c"]
    assert "set a rule: drain address 2001:db8::7 (new kernel)" in "".join(cli.lines("changes"))


def test_address_with_a_port_covers_one_process_under_any_id(cli, shop):
    for id, port in [("a", 20880), ("b", 20881)]:
        shop.add(id, port, address="fd00::9")
    cli.run("drain", "--address", "[FD00::9]:20880", "--wait")
    shop.remove("a")
    shop.add("restarted", 20880, address="fd00::9")
    assert serving(shop) == ["b"]
    assert "[fd00::9]:20880" in cli.notes("explain", f"{shop.name}/restarted")
    assert "still drains" in cli.error("undrain", "--address", "fd00::9")
    cli.run("undrain", "--address", "[fd00::9]:20880")
    assert serving(shop) == ["b", "restarted"]


def test_split_never_empties_a_service(cli, shop):
    shop.add("a", 80, version="v1")
    assert "no instance has the version v2" in cli.error("split", shop.name, "v2=100")
    assert "add up to 100" in cli.error("split", shop.name, "v1=5")
    assert "is ignored" in cli.error("split", shop.name, "v2=100", "--force", "--wait")
    assert serving(shop) == ["a"] and "ignored" in cli.notes("split", shop.name)
    shop.add("b", 81, version="v2")
    before = shop.records()
    shop.add("c", 82, version="v2")
    assert serving(shop) == ["b", "c"] and before.items() <= shop.records().items()
    assert cli.lines("resolve", shop.name, "--version", "v2") == ["127.0.0.1:81", "127.0.0.1:82"]
    assert "add --force" in cli.error("drain", shop.name, "--version", "v2")
    assert "is ignored" in cli.notes("drain", shop.name, "--version", "v2", "--force")
    assert serving(shop) == ["a"]
    cli.run("undrain", shop.name, "--version", "v2")
    assert [it["calls"] for it in cli.json("split", shop.name)["versions"]] == [0, 100]
    cli.run("split", shop.name, "--clear")
    assert serving(shop) == ["a", "b", "c"]


def test_operators_weight_outlasts_the_record(cli, shop):
    shop.add("a", 80)
    cli.run("update", f"{shop.name}/a", "--weight", "20")
    shop.remove("a")
    shop.add("a", 80, weight=50)
    assert (shop.records()["a"].weight, shop.records()["a"].owner_weight) == (20, 50)
    shop.add("a", 80, weight=20)
    assert shop.records()["a"].owner_weight == 50, "a record that is written back keeps the owner's weight"
    cli.run("update", f"{shop.name}/a", "--weight", "50")
    shop.add("a", 80)
    assert shop.records()["a"].weight == 100


def test_consul_and_dns_get_the_ratios(harness, cli, cluster, shop):
    def consul():
        entries = call(agent.address("consul"), "GET", f"health/service/{shop.name}?passing")
        return sorted((it["Service"]["Meta"]["version"], it["Service"]["Weights"]["Passing"]) for it in entries)

    for number, (version, weight) in enumerate([("v1", 100), ("v2", 5), ("v2", 5), ("v3", 100)], start=1):
        shop.add(str(number), 80, address=f"10.0.1.{number}", version=version, weight=weight)
    agent, name = Agent(harness, cluster.endpoints).start(), f"{shop.name}.service.consul"
    eventually(consul, [("v1", 20), ("v2", 1), ("v2", 1), ("v3", 20)])
    entries = call(agent.address("consul"), "GET", f"health/service/{shop.name}")
    assert all(it["Service"]["Weights"]["Warning"] == it["Service"]["Weights"]["Passing"] for it in entries)
    cli.run("split", shop.name, "v1=80", "v2=20")
    eventually(consul, [("v1", 256), ("v2", 32), ("v2", 32)])
    assert sorted(it[0].weight for it in query(agent, name, "SRV").answer) == [8192, 8192, 65535]
    assert answers(agent, name) == ["10.0.1.1", "10.0.1.2", "10.0.1.3"]
    assert len(request(cluster["n1"], "GET", f"/v1/services/{shop.name}?version=v2").ok()["instances"]) == 2


def test_drain_of_the_last_agents_host_needs_no_force(cli):
    cli.run("register", "consul.nodes/a", "-n", "agents", "--address", "10.0.7.7", "--permanent")
    cli.run("drain", "--address", "10.0.7.7")
    assert cli.json("get", "consul.nodes/a", "-n", "agents")["instance"]["status"] == "DRAINING"
    cli.run("undrain", "--address", "10.0.7.7")


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_rule_needs_a_grant_for_all_that_it_can_cover(cli):
    team = cli.with_token("team", "--write", "team/*")
    assert "all namespaces" in team.error("drain", "--zone", "a", "--force")
    team.run("drain", "--zone", "a", "-n", "team", "--force")
    [rule] = team.json("drains", "-n", "team")["rules"]
    assert rule["author"]["token"] == "team"


@pytest.mark.full
@pytest.mark.alone
@pytest.mark.expected_logs(INTERRUPTION_LOGS)
def test_rule_over_many_instances_expires_no_lease_and_is_in_backups(harness, tmp_path):
    cluster = harness.new_cluster("large").start()
    node, cli = cluster.leader().node, Cli(cluster)
    for first in range(0, 100_000, 1000):
        batch_register(node, [new_instance(f"s{first}", str(number), zone="a") for number in range(1000)])
    holder = harness.new_process("register")
    holder.spawn([cluster.binary, "register", "web/a", "--ttl", "2s", "--hold", "--endpoints", cluster.endpoints])
    web = Service(cluster, "web")
    eventually(web.statuses, {"a": "UP"})
    before, leader = web.records(), cluster.leader()
    # Three development builds on two cores may take longer than the command waits, which it reports with 4.
    drain = ("drain", "--zone", "a", "--force", "--timeout", "60s")
    assert run_cli(cluster.binary, cluster.endpoints, *drain, timeout_s=180).returncode in (0, 4)
    eventually(lambda: set(Service(cluster, "s99000").statuses().values()), {"DRAINING"})
    web.wait_for_renewals("a", 3)
    assert (web.records(), cluster.leader()) == (before, leader)

    cli.run("snapshot", "save", tmp_path / "backup")
    restored = harness.new_cluster("restored", size=1)
    restored["n1"].flags["restore"] = tmp_path / "backup"
    register(restored.start()["n1"].node, new_instance("later", "a", zone="a"), permanent=True)
    assert Service(restored, "later").statuses() == {"a": "DRAINING"}
