"""Lost services in the log, in the metrics and in Prometheus."""

import json
import re

import pytest

from access.token_support import closed_cluster
from programs import outside
from prove.checks import http_get, poll
from prove.client import instance_key, new_instance, register
from prove.cluster import free_port
from prove.stubs import pb

from . import api_support as api

pytestmark = pytest.mark.full


def wait_for_line(server, pattern):
    poll(f"{server.name} logs {pattern}", lambda: re.search(pattern, server.output()), api.TIMEOUT_S)


def logged_events(server):
    return re.findall(r"INFO .*service (lost|returned|dismissed)\b.* service=(\S+)", server.output())


def test_each_node_logs_each_event_once(harness):
    cluster = closed_cluster(harness, size=3)
    node = cluster["n1"].node
    api.lose(node, "db", "web")
    register(node, new_instance("web", "b"), permanent=True)
    node.registry.Deregister(pb.DeregisterRequest(key=instance_key("web", "b")))
    api.dismiss(node, "db")
    for server in cluster:
        wait_for_line(server, r'dismissed namespace=default service=db .*token="?admin')
    for server in cluster:
        server.kill()
    cluster.heal()
    api.lose(node, "later")
    expected = [("lost", "db"), ("lost", "web"), ("returned", "web"), ("dismissed", "db"), ("lost", "later")]
    for server in cluster:
        wait_for_line(server, "service=later")
        assert logged_events(server) == expected


def test_mass_expiry_has_few_lines_and_no_labels(harness):
    cluster = harness.new_cluster("mass", size=1).start()
    server = cluster["n1"]
    api.lose(server.node, *(f"private-{number}" for number in range(300)))
    wait_for_line(server, "omitted=280 lost_services=300")
    assert len(logged_events(server)) == 20

    api.dismiss(server.node, "private-0")
    cluster.cli("kv", "put", "config/private", "x" * 10_000)
    assert server.metric("roster_lost_services") == 299
    assert server.metric("roster_service_events") == 301
    assert 10_000 < server.metric("roster_key_version_bytes") < 11_000
    with http_get(f"http://{server.client_address}/metrics") as page:
        assert b"private" not in page.read()


def start_prometheus(harness, server):
    """Loads the shipped rules. Returns a function that reads the rule for lost services."""
    directory, address = harness.new_dir("prometheus"), f"127.0.0.1:{free_port()}"
    config = {
        "global": {"scrape_interval": "3s", "evaluation_interval": "3s"},
        "rule_files": [str(harness.repo_root / "cluster/observability/alerts.yml")],
        "scrape_configs": [{"job_name": "roster", "static_configs": [{"targets": [server.client_address]}]}],
    }
    (directory / "config.yml").write_text(json.dumps(config))
    flags = [f"--config.file={directory}/config.yml", f"--storage.tsdb.path={directory}/data"]
    harness.new_process("prometheus").spawn([outside.program("prometheus"), *flags, f"--web.listen-address={address}"])

    def rule():
        response = outside.try_get(f"http://{address}/api/v1/rules")
        groups = response["data"]["groups"] if response else []
        return next((it for group in groups for it in group["rules"] if it["name"] == "RosterServiceLost"), {})

    return rule


def test_alert_fires_until_the_service_returns(harness):
    server = closed_cluster(harness)["n1"]
    rule = start_prometheus(harness, server)
    api.lose(server.node, "web")
    poll("the alert fires", lambda: rule().get("state") == "firing", 3 * api.TIMEOUT_S, 1)
    (alert,) = rule()["alerts"]
    assert alert["annotations"]["summary"] == "1 of the services in roster lost all instances"
    register(server.node, new_instance("web", "b"), permanent=True)
    poll("the alert ends", lambda: rule().get("state") == "inactive", api.TIMEOUT_S, 1)
