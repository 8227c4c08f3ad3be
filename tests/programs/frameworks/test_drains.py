"""A drain stops the calls of frameworks whose processes have several records, or a new id after each start."""

import json
from urllib.parse import quote_plus

import pytest

from access.teams import Teams
from clients.agent import Agent, start_cluster
from clients.mounted import add_instance, records
from clients.zookeeper.support import connect
from history.cli_support import Cli
from prove.logs import REJECTED_CALL_LOGS

from ..consul_support import eventually
from ..importing import EtcdClient
from ..zookeeper import discovery

pytestmark = pytest.mark.full

MOUNTS = "".join(f'[[mounts]]\npreset = "{name}"\n' for name in ("dubbo", "go-zero"))
MOUNTS += '[[mounts]]\npreset = "go-kit"\nadapter = "zookeeper"\n'


@pytest.fixture(scope="module")
def cluster(module_harness):
    config = module_harness.new_dir("mounts") / "mounts.toml"
    config.write_text(MOUNTS)
    return start_cluster(module_harness, "drains", config, size=1)


@pytest.fixture(scope="module")
def agent(module_harness, cluster):
    return Agent(module_harness, cluster.endpoints, "--keys", config=MOUNTS).start()


def start_provider(client, application, host, timestamp):
    """Registers as Dubbo does with two protocols."""
    interface, ports = f"{application}.Greeter", {"dubbo": 20880, "tri": 50051}
    for scheme, port in ports.items():
        url = f"{scheme}://{host}:{port}/{interface}?application={application}&side=provider&timestamp={timestamp}"
        client.create(f"/dubbo/{interface}/providers/{quote_plus(url)}", ephemeral=True, makepath=True)
    endpoints = json.dumps([{"port": port, "protocol": scheme} for scheme, port in ports.items()])
    address = f"{host}:20880"
    data = discovery.encode(application, address, address, {"metadata": {"dubbo.endpoints": endpoints}})
    discovery.register(client, application, address, data)


def called_hosts(consumer, application):
    by_interface = consumer.get_children(f"/dubbo/{application}.Greeter/providers")
    by_application = consumer.get_children(f"/services/{application}")
    hosts = [name.split("%2F")[2].split("%3A")[0] for name in by_interface]
    return sorted(hosts + [name.split(":")[0] for name in by_application])


@pytest.mark.parametrize("service", ["shop", "bank.Greeter"])
def test_one_drain_covers_a_dubbo_provider_across_restarts(cluster, agent, service):
    cli, application = Cli(cluster), service.partition(".")[0]
    with connect(agent) as consumer, connect(agent) as bystander:
        start_provider(bystander, application, "10.0.0.2", 1)
        with connect(agent) as provider:
            start_provider(provider, application, "10.0.0.1", 1)
            name = f"{service}/{max(id for id in records(cluster, service) if id.startswith('10.0.0.1'))}"
            assert "waiting 5 s for Dubbo's consumers" in cli.notes("drain", name, "--wait")
            assert called_hosts(consumer, application) == ["10.0.0.2"] * 3
        with connect(agent) as provider:
            start_provider(provider, application, "10.0.0.1", 2)
            assert called_hosts(consumer, application) == ["10.0.0.2"] * 3
        cli.run("undrain", name)
        with connect(agent) as provider:
            start_provider(provider, application, "10.0.0.1", 3)
            eventually(lambda: called_hosts(consumer, application), ["10.0.0.1"] * 3 + ["10.0.0.2"] * 3)


def test_rule_that_covers_part_of_a_dubbo_provider_fails(cluster, agent):
    cli = Cli(cluster)
    with connect(agent) as provider, connect(agent) as consumer:
        start_provider(provider, "mail", "10.0.0.3", 1)
        for target in ["--address", "10.0.0.3:20880"], ["mail", "--address", "10.0.0.3"]:
            assert "the same process as default/mail.Greeter/10.0.0.3" in cli.error("drain", *target, "--force")
            cli.run("undrain", *target)
        cli.run("drain", "--address", "10.0.0.3", "--force")
        eventually(lambda: called_hosts(consumer, "mail"), [])


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_record_cannot_lend_its_token_the_drain_of_another_team(harness):
    with Teams(harness) as teams:
        client = teams.agent(config=MOUNTS).kazoo(teams.agent_token.read_text())
        start_provider(client, "blue-shop", "10.0.0.1", 1)
        url = quote_plus("dubbo://10.0.0.1:20880/red-api?application=blue-shop")
        client.create(f"/dubbo/red-api/providers/{url}", ephemeral=True, makepath=True)
        [record] = json.loads(teams.cluster.cli("list", "red-api", "-o", "json"))["instances"]
        error = Cli(teams.cluster, teams.red).error("drain", "red-api", record["key"]["id"])
        assert "may not write default/blue-shop" in error
        assert "DRAINING" not in teams.cluster.cli("list", "-A")


def test_go_zero_stays_drained_under_its_next_lease(cluster):
    etcd, cli = EtcdClient(cluster.leader().client_address), Cli(cluster)
    first, second = etcd.grant(600), etcd.grant(600)
    etcd.put(f"user.rpc/{first}", "10.0.0.1:80", first)
    cli.run("drain", f"user.rpc/{first}")
    etcd.revoke(first)
    etcd.put(f"user.rpc/{second}", "10.0.0.1:80", second)
    add_instance(cluster, "user.rpc", "other", "10.0.0.1:81")
    assert etcd.values("user.rpc/") == {"user.rpc/other": "10.0.0.1:81"}
    cli.run("undrain", f"user.rpc/{first}")
    assert len(etcd.values("user.rpc/")) == 2


def test_drain_of_a_sequential_node_fails(cluster, agent):
    cli = Cli(cluster)
    with connect(agent) as client:
        client.create("/kit/job/_c_a-", b"10.0.0.9:80", ephemeral=True, sequence=True, makepath=True)
        eventually(lambda: len(records(cluster, "job")), 1)
        [id] = records(cluster, "job")
        for target in [f"job/{id}"], ["--address", "10.0.0.9", "--force"]:
            assert f"ZooKeeper's clients still see default/job/{id}" in cli.error("drain", *target)
