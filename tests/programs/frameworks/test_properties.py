"""TLS, the zone, the version and the weight mean the same in every protocol."""

import json
import queue
from urllib.parse import quote_plus, unquote

import pytest

from clients.agent import Agent, start_cluster
from clients.mounted import add_instance, records
from clients.zookeeper.support import connect
from history.cli_support import Cli

from ..consul_support import Api, eventually
from ..eureka import client as eureka
from ..importing import EtcdClient
from ..zookeeper import discovery

pytestmark = pytest.mark.full

PRESETS = ("spring-cloud-zookeeper", "dubbo", "kitex", "kratos", "etcd-resolver", "go-kit")
MOUNTS = "".join(f'[[mounts]]\npreset = "{name}"\n' for name in PRESETS)
LABELS = {"zone": "eu-1", "version": "v2"}


class Protocols:
    """Registers and reads as each of Spring's clients does. A reader returns whether it uses TLS, and the zone."""

    def __init__(self, cluster, agent, zookeeper):
        self.cluster, self.zookeeper = cluster, zookeeper
        self.consul, self.eureka = Api.of(agent), eureka.Client(agent.address("eureka"))
        self.etcd = EtcdClient(cluster.leader().client_address)

    def write_roster(self, name, secure):
        ports = [{"name": "https" if secure else "http", "number": 8080}]
        add_instance(self.cluster, name, "a", "10.0.0.1:8080", ports=ports, **LABELS)

    def write_consul(self, name, secure):
        self.consul.register(name, Address="10.0.0.1", Meta={"secure": str(secure).lower(), **LABELS})

    def write_eureka(self, name, secure):
        port, secure_port = ({"$": 8080, "@enabled": str(it).lower()} for it in (not secure, secure))
        self.eureka.register(eureka.instance(name, port=port, securePort=secure_port, metadata=LABELS))

    def write_zookeeper(self, name, secure):
        data = json.loads(discovery.encode(name, "a", "10.0.0.1:8080", {"metadata": LABELS}))
        discovery.register(self.zookeeper, name, "a", json.dumps(data | {"sslPort": 8080 if secure else None}).encode())

    def read_roster(self, name):
        found = records(self.cluster, name).values()
        return [(any("https" in port.values() for port in it["ports"]), it["zone"]) for it in found]

    def read_consul(self, name):
        found = [entry["Service"]["Meta"] for entry in self.consul.get(f"health/service/{name}?passing=false")]
        return [(meta.get("secure") == "true", meta.get("zone")) for meta in found]

    def read_eureka(self, name):
        found = (self.eureka.get(f"apps/{name}") or {}).get("instance", [])
        return [(it["securePort"]["@enabled"] == "true", it["metadata"].get("zone")) for it in found]

    def read_zookeeper(self, name):
        found = map(json.loads, discovery.query(self.zookeeper, name).values())
        return [(it["sslPort"] == 8080, it["payload"]["metadata"].get("zone")) for it in found]


@pytest.fixture(scope="module")
def protocols(module_harness):
    config = module_harness.new_dir("mounts") / "mounts.toml"
    config.write_text(MOUNTS)
    cluster = start_cluster(module_harness, "frameworks", config, size=1)
    agent = Agent(module_harness, cluster.endpoints, "--keys", config=MOUNTS, eureka=True).start()
    with connect(agent, timeout_s=40) as zookeeper:
        yield Protocols(cluster, agent, zookeeper)


NAMES = ("roster", "consul", "eureka", "zookeeper")


@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("writer", NAMES)
def test_every_pair_agrees_on_tls_and_zone(protocols, writer, secure):
    name = f"{writer}-{int(secure)}"
    getattr(protocols, f"write_{writer}")(name, secure)
    for reader in NAMES:
        eventually(lambda it=reader: (it, getattr(protocols, f"read_{it}")(name)), (reader, [(secure, "eu-1")]))
    assert [record["version"] for record in records(protocols.cluster, name).values()] == ["v2"]


def test_default_weights_are_equal(protocols):
    value = {"network": "tcp", "address": "10.0.0.1:80", "weight": 10, "tags": None}
    protocols.etcd.put("kitex/registry-etcd/echo/10.0.0.1:80", json.dumps(value), protocols.etcd.grant(600))
    add_instance(protocols.cluster, "echo", "native", "10.0.0.2:80")
    assert [json.loads(it)["weight"] for it in protocols.etcd.values("kitex/registry-etcd/echo/").values()] == [10, 10]
    assert [record["weight"] for record in records(protocols.cluster, "echo").values()] == [100, 100]


def test_dubbo_reads_and_writes_weights(protocols):
    parent, url = "/dubbo/shop.Orders/providers", "dubbo://10.0.0.1:20880/shop.Orders?side=provider&weight=30"
    protocols.zookeeper.create(f"{parent}/{quote_plus(url)}", ephemeral=True, makepath=True)
    ports = [{"name": "dubbo", "number": 20880}]
    add_instance(protocols.cluster, "shop.Orders", "native", "10.0.0.2:20880", ports=ports, weight=70)
    assert sorted(record["weight"] for record in records(protocols.cluster, "shop.Orders").values()) == [30, 70]
    protocols.zookeeper.sync(parent)
    weights = [unquote(name).rpartition("&")[2] for name in protocols.zookeeper.get_children(parent)]
    assert sorted(weights) == ["weight=30", "weight=70"]


def test_port_without_a_name_reaches_each_go_framework(protocols):
    add_instance(protocols.cluster, "plain", "a", "10.0.0.1:80", ports=[{"number": 80}])
    kratos = json.loads(protocols.etcd.get("/microservices/plain/a").value)
    assert kratos["endpoints"] == ["grpc://10.0.0.1:80", "http://10.0.0.1:80"]
    assert json.loads(protocols.etcd.get("grpc/plain/a").value) == {"Op": 0, "Addr": "10.0.0.1:80"}
    assert protocols.etcd.values("/kit/plain/") == {"/kit/plain/10.0.0.1:80": "10.0.0.1:80"}


def test_name_from_eureka_keeps_its_capitals(protocols):
    changes = queue.SimpleQueue()
    protocols.zookeeper.get_children("/services/viaEureka", watch=changes.put)
    protocols.eureka.register(eureka.instance("VIAEUREKA", vipAddress="viaEureka"))
    assert changes.get(timeout=30).path == "/services/viaEureka"
    for name in "viaEureka", "viaeureka":
        assert len(protocols.read_zookeeper(name)) == len(protocols.read_consul(name)) == 1
        assert len(Cli(protocols.cluster).lines("resolve", name)) == 1
