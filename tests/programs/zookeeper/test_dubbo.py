"""Replays Dubbo 3's ZookeeperRegistry, ZookeeperServiceDiscovery and ZookeeperMetadataReport."""

import json
from contextlib import suppress
from urllib.parse import quote_plus

import pytest
from kazoo.exceptions import BadVersionError, NodeExistsError

from clients.mounted import OUTAGE_LOGS, A, B, add_instance, wait_for

from . import discovery
from .deployment import Deployment

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

INTERFACE = "org.demo.Greeter"
ROOT = f"/dubbo/{INTERFACE}"
PAYLOAD_CLASS = "org.apache.dubbo.registry.zookeeper.ZookeeperInstance"
REVISION = "7c1d52e09b3a4f68a0d4c2e6b8f91357"
# Dubbo passes no data, so Curator writes the machine's address. That needn't be the address in the URL.
DEFAULT_DATA = b"172.17.0.2"


@pytest.fixture
def deployment(harness):
    with Deployment(harness, "dubbo") as deployment:
        yield deployment


def node_name(scheme, address, **parameters):
    defaults = {"application": "greeter", "dubbo": "2.0.2", "interface": INTERFACE, "methods": "hello,bye"}
    defaults |= {"release": "3.3.1", "side": "provider", "timestamp": 1_790_000_000_123}
    query = "&".join(f"{name}={value}" for name, value in sorted((defaults | parameters).items()))
    return quote_plus(f"{scheme}://{address}/{INTERFACE}?{query}")


def create_persistent(client, path, data=DEFAULT_DATA):
    if path and not client.exists(path):
        create_persistent(client, path.rpartition("/")[0])
        with suppress(NodeExistsError):
            client.create(path, data, include_data=True)


def register(client, category, name):
    """Creates an ephemeral node, replacing that of an earlier session, and returns its path."""
    create_persistent(client, f"{ROOT}/{category}")
    path = f"{ROOT}/{category}/{name}"
    try:
        client.create(path, DEFAULT_DATA, ephemeral=True, include_data=True)
    except NodeExistsError:
        client.delete(path)
        client.create(path, DEFAULT_DATA, ephemeral=True, include_data=True)
    return path


def subscribe(client, category):
    """Returns a function that returns the children as of the last notification."""
    notifications = []
    create_persistent(client, f"{ROOT}/{category}")
    client.ChildrenWatch(f"{ROOT}/{category}", notifications.append)
    return lambda: set(notifications[-1])


def test_consumer_discovers_providers_by_interface(deployment):
    provider, consumer = deployment.connect(0), deployment.connect(1)
    consumer_name = node_name("consumer", "10.0.0.9", category="consumers", side="consumer")
    register(consumer, "consumers", consumer_name)
    providers, configurators, routers = (subscribe(consumer, it) for it in ("providers", "configurators", "routers"))
    assert providers() == configurators() == routers() == set()
    short = node_name("dubbo", A)
    long = node_name("tri", B, methods=",".join(f"greetCustomer{number}" for number in range(600)))
    assert len(long) > 10 * 1024
    paths = [register(provider, "providers", name) for name in (short, long)]
    wait_for("providers", providers, {short, long})
    deployment.wait_for_instances(INTERFACE, A, B)

    deployment.kill_leader_and_first_agent()
    assert [consumer.get(path)[0] for path in paths] == [DEFAULT_DATA] * 2
    assert sorted(provider.get_children(ROOT)) == ["configurators", "consumers", "providers", "routers"]
    assert provider.get_children(f"{ROOT}/consumers") == [consumer_name]
    override = node_name("override", "0.0.0.0", category="configurators", dynamic="false", timeout=500)
    create_persistent(provider, f"{ROOT}/configurators/{override}")
    wait_for("configurators", configurators, {override})

    register(deployment.connect(1), "providers", long)
    provider.stop()
    wait_for("providers", providers, {long})
    deployment.wait_for_instances(INTERFACE, B)


def test_urls_with_one_address_are_separate_nodes(deployment):
    """A provider that restarts after a crash has a new timestamp, and one port can serve several versions."""
    crashed, restarted = deployment.connect(0), deployment.connect(1)
    providers = subscribe(restarted, "providers")
    old = node_name("dubbo", A, version="1.0")
    register(crashed, "providers", old)
    new = [node_name("dubbo", A, version=version, timestamp=1_790_000_009_000) for version in ("1.0", "2.0")]
    paths = [register(restarted, "providers", name) for name in new]
    wait_for("providers", providers, {old, *new})
    crashed.stop()
    restarted.delete(paths[0])
    wait_for("providers", providers, {new[1]})
    deployment.wait_for_instances(INTERFACE, A)


def test_consumer_discovers_providers_by_application(deployment):
    provider, consumer = deployment.connect(0), deployment.connect(1)
    mapping, report = f"/dubbo/mapping/{INTERFACE}", f"/dubbo/metadata/greeter/{REVISION}"
    applications = []
    consumer.DataWatch(mapping, lambda data, _: applications.append(data))
    services = discovery.to_json({"app": "greeter", "services": {f"{INTERFACE}:tri": {"name": INTERFACE}}}).encode()
    create_persistent(provider, report, services)
    create_persistent(provider, mapping, b"greeter")
    metadata = {
        "dubbo.endpoints": discovery.to_json([{"port": 80, "protocol": "tri"}]),
        "dubbo.metadata-service.url-params": discovery.to_json({"version": "1.0.0", "port": "80", "protocol": "tri"}),
        "dubbo.metadata.revision": REVISION,
        "dubbo.metadata.storage-type": "remote",
    }
    data = discovery.encode(
        "greeter", A, A, {"@class": PAYLOAD_CLASS, "id": A, "name": "greeter", "metadata": metadata}
    )
    discovery.register(provider, "greeter", A, data)
    wait_for("applications", lambda: applications[-1], b"greeter")

    deployment.kill_leader_and_first_agent()
    assert discovery.query(consumer, "greeter") == {A: data}
    assert consumer.get(report)[0] == services
    deployment.wait_for_instances("greeter", A)
    version = provider.get(mapping)[1].version
    provider.set(mapping, b"greeter,second", version)
    with pytest.raises(BadVersionError):
        consumer.set(mapping, b"greeter,third", version)
    wait_for("applications", lambda: applications[-1], b"greeter,second")
    provider.stop()
    deployment.wait_for_instances("greeter", serving=False)


def test_native_instance_has_what_dubbo_reads(deployment):
    metadata = {"dubbo.metadata.revision": REVISION}
    add_instance(deployment.cluster, "greeter", "native", B, metadata=metadata)
    (fields,) = map(json.loads, discovery.query(deployment.connect(0), "greeter").values())
    assert (fields["name"], fields["address"], fields["port"]) == ("greeter", "10.0.0.2", 80)
    assert (fields["payload"]["@class"], fields["payload"]["metadata"]) == (PAYLOAD_CLASS, metadata)
