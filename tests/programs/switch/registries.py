"""One interface for the clients of each system. They cache nothing, so any gap in a registry shows."""

import json

from clients.agent import Agent, start_cluster
from programs.consul_support import Api
from programs.eureka import client as eureka
from programs.importing import EtcdClient, Import
from programs.outside import start_consul, start_zookeeper
from programs.test_import_etcd import Etcd
from programs.test_import_zookeeper import connect

SYSTEMS = ["etcd", "consul", "zookeeper", "eureka"]


def path_of(service, port):
    return f"/services/{service}/127.0.0.1:{port}"


def value_of(port, **members):
    return json.dumps({"host": "127.0.0.1", "port": port, **members})


class EtcdRegistry:
    def __init__(self, client):
        self.client, self.leases = client, {}

    def register(self, service, port):
        self.leases[port] = self.client.grant(600)
        self.client.put(path_of(service, port), value_of(port), self.leases[port])

    def deregister(self, _service, port):
        self.client.revoke(self.leases.pop(port))

    def ports(self, service):
        return sorted(json.loads(value)["port"] for value in self.client.values(f"/services/{service}/").values())


class ZookeeperRegistry:
    def __init__(self, client):
        self.client = client

    def register(self, service, port):
        self.client.create(path_of(service, port), value_of(port).encode(), ephemeral=True, makepath=True)

    def deregister(self, service, port):
        self.client.delete(path_of(service, port))

    def ports(self, service):
        path = f"/services/{service}"
        return (
            sorted(int(name.split(":")[1]) for name in self.client.get_children(path))
            if self.client.exists(path)
            else []
        )


class ConsulRegistry:
    def __init__(self, client):
        self.client = client

    def register(self, service, port):
        self.client.register(service, ID=f"{service}-{port}", Port=port)

    def deregister(self, service, port):
        self.client.put(f"agent/service/deregister/{service}-{port}")

    def ports(self, service):
        return sorted(entry["Service"]["Port"] for entry in self.client.get(f"health/service/{service}?passing"))


class EurekaRegistry:
    def __init__(self, client):
        self.client = client

    def register(self, service, port):
        self.client.register(eureka.instance(service, f"at-{port}", port={"$": port, "@enabled": "true"}))

    def deregister(self, service, port):
        self.client.write("DELETE", f"apps/{service.upper()}/at-{port}")

    def ports(self, service):
        return sorted(it["port"]["$"] for it in self.client.instances().values() if it["app"] == service.upper())


class Switch:
    """A source, a Roster that speaks its protocol, and an import with --copy-back that hasn't been started."""

    def __init__(self, harness, system, stack):
        self.cluster = start_cluster(harness, "target")
        flags = ["--keys"]
        agent = Agent(harness, self.cluster.endpoints, *flags, eureka=True).start()
        earlier = len(harness._processes)
        if system == "etcd":
            self.source = EtcdRegistry(Etcd(harness))
            self.roster = EtcdRegistry(EtcdClient(self.cluster.follower().client_address))
            self.address = self.source.client.address
        elif system == "consul":
            self.source, self.roster = ConsulRegistry(Api(*start_consul(harness))), ConsulRegistry(Api.of(agent))
            self.address = self.source.client.client_address
        elif system == "zookeeper":
            self.address = start_zookeeper(harness)
            addresses = self.address, agent.address("zookeeper")
            self.source, self.roster = (ZookeeperRegistry(stack.enter_context(connect(it))) for it in addresses)
        else:
            _, client = eureka.start_agent(harness, harness.new_cluster("source", size=1).start())
            self.source, self.roster = EurekaRegistry(client), EurekaRegistry(eureka.Client(agent.address("eureka")))
            self.address = client.address
        self.source_processes = harness._processes[earlier:]
        self.job = Import(harness, self.cluster, system, self.address, "--copy-back")

    def both(self, service):
        return self.source.ports(service), self.roster.ports(service)
