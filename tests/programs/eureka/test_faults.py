"""py-eureka-client, Prometheus and Spring's requests while nodes and agents fail."""

import json
import re
import signal
import sys
from pathlib import Path

import pytest

from clients.mounted import OUTAGE_LOGS
from programs import outside
from programs.importing import EtcdClient, repeating, until
from prove.client import list_all
from prove.cluster import child_env, free_port

from .client import instance, start_agent

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

DURATION_S = 12


def start_prometheus(harness, client):
    """Returns a function that lists the discovered labels by instance id."""
    directory, address = harness.new_dir("prometheus"), f"127.0.0.1:{free_port()}"
    job = {"job_name": "eureka", "eureka_sd_configs": [{"server": client.url, "refresh_interval": "1s"}]}
    (directory / "config.yml").write_text(json.dumps({"scrape_configs": [job]}))
    flags = [f"--config.file={directory}/config.yml", f"--storage.tsdb.path={directory}/data"]
    command = [outside.program("prometheus"), *flags, f"--web.listen-address={address}"]
    harness.new_process("prometheus").spawn(command, child_env())

    def targets():
        response = outside.try_get(f"http://{address}/api/v1/targets")
        labels = [target["discoveredLabels"] for target in response["data"]["activeTargets"]] if response else []
        return {it["__meta_eureka_app_instance_id"]: it for it in labels}

    return targets


def test_programs_survive_a_killed_leader_and_agent(harness):
    cluster = harness.new_cluster("faults").start()
    (killed, first), (survivor, second) = (start_agent(harness, cluster, name=name) for name in ("host1", "host2"))
    # Prometheus scrapes the instances, so they name a port that has metrics.
    port = survivor.ports["eureka"]
    targets = start_prometheus(harness, first)

    def start_service(instance_id):
        process = harness.new_process("service")
        arguments = [f"{first.url},{second.url}", instance_id, str(port), str(DURATION_S)]
        process.spawn([sys.executable, Path(__file__).with_name("service.py"), *arguments], child_env())
        return process

    def wait_until_seen(*ids):
        until(f"the library sees {ids}", lambda: re.findall(r"sees (.*)\n", reader.output())[-1:] == [json.dumps(ids)])

    def create_revisions():
        return {key: it.create_revision for key, it in list_all(cluster.leader().node)[1].items()}

    reader, crashing = start_service("a"), start_service("b")
    spring = first.register(instance("orders", "spring", DURATION_S, port={"$": port, "@enabled": "true"}))
    heartbeats = []
    with repeating(lambda: heartbeats.append(second.heartbeat(spring)), 0.5):
        wait_until_seen("a", "b", "spring")
        until("Prometheus finds the instances", lambda: set(targets()) == {"a", "b", "spring"})
        assert targets()["a"]["__address__"] == f"127.0.0.1:{port}"
        assert targets()["a"]["__meta_eureka_app_instance_metadata_team"] == "shop"
        before = create_revisions()
        cluster.leader().kill()
        killed.close()
        EtcdClient(cluster.leader(timeout_s=60).client_address).outwait(DURATION_S + 2)
        assert create_revisions() == before

        crashing.kill()
        replacement = start_service("c")
        wait_until_seen("a", "c", "spring")
        killed.start()
        until("Prometheus follows", lambda: set(targets()) == {"a", "c", "spring"})
    assert 404 not in heartbeats

    replacement.signal(signal.SIGTERM)
    assert replacement.wait(60) == 0
    first.write("DELETE", spring)
    wait_until_seen("a")
    first.write("DELETE", "apps/ORDERS/a")
    until("the library registers again", lambda: first.status("apps/ORDERS/a") == "UP")


def test_restarted_agent_hides_no_change_in_deltas(harness):
    cluster = harness.new_cluster("restart").start()
    (agent, first), (_, second) = (start_agent(harness, cluster, name=name) for name in ("host1", "host2"))
    replaced, changed = (first.register(instance("web", name)) for name in "ab")
    copy, version = first.instances(), first.get("apps/delta")["versions__delta"]
    assert second.heartbeat(changed) == 200 and second.instances() == copy
    agent.close()
    second.write("DELETE", replaced)
    second.register(instance("web", "c"))
    second.write("PUT", f"{changed}/metadata?a=b")
    agent.start()
    assert first.get("apps/delta")["versions__delta"] != version
    assert not first.apply_delta(copy)
    assert copy["WEB", "b"]["metadata"]["a"] == "b"
    assert second.apply_delta(copy) and first.apply_delta(copy) and copy == first.instances()


def test_without_quorum_only_reads_succeed(harness):
    cluster = harness.new_cluster("quorum").start()
    _, client = start_agent(harness, cluster)
    path = client.register(instance("web"))
    for server in cluster.others(cluster.leader().name):
        server.kill()
    assert client.try_register(instance("web", "b"))[0] == 503
    assert client.heartbeat(path) == 503
    assert list(client.instances()) == [("WEB", "a")]
