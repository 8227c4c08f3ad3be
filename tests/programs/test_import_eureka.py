"""Imports from Eureka's API. No Eureka server is packaged, so the source is an agent of another cluster."""

import pytest

from clients.mounted import OUTAGE_LOGS
from programs.eureka.client import instance, registered_fields, start_agent
from programs.importing import EtcdClient, Import, kill_leader, until

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]


def fields(client):
    return {name: registered_fields(info) for name, info in client.instances().items()}


def test_instances_live_until_taken_over_or_expired(harness):
    _, source = start_agent(harness, harness.new_cluster("source").start())
    cluster = harness.new_cluster("target").start()
    _, target = start_agent(harness, cluster, "--namespace", "shop")
    paths = {app: source.register(instance(app, f"{app}/1")) for app in ("renews", "registers", "stays", "gone")}
    job = Import(harness, cluster, "eureka", f"{source.url}/v2/", "--namespace", "shop", "--service-ttl", "8s")
    assert job.run("--dry-run")["instances"] == {"to create": 4}
    job.follow()
    kill_leader(cluster)
    source.write("DELETE", paths["gone"])
    source.write("PUT", f"{paths['registers']}/status?value=OUT_OF_SERVICE")
    until("the changes are copied", lambda: fields(target) == fields(source))

    assert target.heartbeat(paths["renews"]) == 200
    target.register(instance("registers", "registers/1"))
    assert job.finish()["instances"] == {"equal": 1, "left to the owner": 2}
    EtcdClient(cluster.leader().client_address).outwait(9)
    until("the copy expires", lambda: not target.get(paths["stays"]))
    assert [target.status(path) for path in paths.values()] == ["UP", "OUT_OF_SERVICE", None, None]

    assert "/wrong/apps returned 400" in Import(harness, cluster, "eureka", f"{source.address}/wrong").error()
    assert "secret" not in Import(harness, cluster, "eureka", f"http://a:secret/@{source.address}").error(code=2)
    assert "another protocol" in Import(harness, cluster, "zookeeper", source.address).error()
