"""Writes have the effect that their callers expect."""

import shutil
from contextlib import closing

import pytest

from programs.consul_kv.client import start_agent
from programs.etcd.client import Client as Etcd
from prove.client import batch_register, expect_error, grant_lease, new_instance, register
from prove.cluster import run_cli


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("single", size=1).start()


def test_lease_fields_of_an_instance_count(cluster):
    node = cluster["n1"].node
    lease = grant_lease(node, 600).lease.lease_id
    timed, attached = new_instance("web", "a", ttl={"seconds": 300}), new_instance("web", "b", lease_id=lease)
    record = register(node, timed).instance
    assert record.ttl.seconds == 300
    assert register(node, attached).instance.lease_id == lease

    # A record that was read keeps its TTL, unless the request has another.
    assert register(node, record).instance.ttl.seconds == 300
    assert register(node, record, ttl=20).instance.ttl.seconds == 20

    for call, path in [
        (lambda: register(node, timed, ttl=20), "instance.ttl"),
        (lambda: register(node, timed, permanent=True), "instance.ttl"),
        (lambda: register(node, attached, ttl=20), "instance.lease_id"),
        (lambda: batch_register(node, [attached, timed], lease=lease), "instances[1].ttl"),
    ]:
        expect_error(call, "INVALID_ARGUMENT", "INVALID_FIELD", path=path)


def test_put_keeps_a_consul_lock(harness, cluster):
    _, consul = start_agent(harness, cluster)
    holder, rival = consul.session(LockDelay="1ms"), consul.session()
    assert consul.put(f"leader?acquire={holder}", "first")
    cluster.cli("kv", "put", "leader", "edited")
    leased = run_cli(cluster.binary, cluster.endpoints, "kv", "put", "leader", "leased", "--ttl", "60s")
    assert "Consul lock" in leased.stderr
    assert consul.entry("leader")["Session"] == holder
    assert not consul.put(f"leader?acquire={rival}")

    consul.destroy(holder)
    assert "Session" not in consul.entry("leader")
    assert cluster.cli("kv", "get", "leader") == "edited"


@pytest.mark.full
def test_watch_from_a_replaced_cluster_is_canceled(cluster):
    node = cluster["n1"]
    with closing(Etcd(node.client_address)) as etcd:
        seen = max(etcd.call("Put", key=b"color", value=b"blue").header.revision for _ in range(10))
    node.kill()
    shutil.rmtree(node.data_dir)
    cluster.start()
    with closing(Etcd(node.client_address)) as etcd:
        response = next(etcd.watch(key=b"color", start_revision=seen + 1))
    assert response.canceled and response.compact_revision
