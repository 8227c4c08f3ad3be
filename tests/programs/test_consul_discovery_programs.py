"""Traefik and Consul's own commands work against three nodes, and across the loss of the leader."""

import json
import subprocess

import pytest

from clients.consul.support import TIMEOUT_S, env_without_proxy
from clients.mounted import OUTAGE_LOGS
from prove.cluster import free_port

from .consul_support import Backend, eventually, start_agent
from .outside import program, try_get

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]
# Traefik reads the catalog every 15 s by default.
TRAEFIK_TIMEOUT_S = 90


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("programs").start()


def kill_leader(cluster):
    leader = cluster.leader()
    leader.kill()
    cluster.wait_ready([server.name for server in cluster.others(leader.name)])


def consul_env(api):
    return env_without_proxy(CONSUL_HTTP_ADDR=api.client_address, CHECKPOINT_DISABLE="1")


def consul(api, *arguments):
    """Runs a command of Consul, and returns its lines."""
    command = [program("consul"), *arguments]
    result = subprocess.run(
        command,
        env=consul_env(api),
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


def test_traefik_routes_by_long_rules(harness, cluster):
    api, reader = (
        start_agent(harness, cluster),
        start_agent(harness, cluster, name="edge"),
    )
    address = f"127.0.0.1:{free_port()}"
    paths = " || ".join(f"PathPrefix(`/shop/department-{number}/`)" for number in range(40))
    tags = [
        f"traefik.http.routers.shop.rule=Host(`127.0.0.1`) && ({paths})",
        "traefik.enable=true",
    ]

    def responding_ports(department):
        return {try_get(f"http://{address}/shop/department-{department}/") for _ in range(4)}

    with Backend() as first, Backend() as second:
        api.register(
            "shop",
            ID="_nomad-1",
            Port=first.server_port,
            Tags=tags,
            Check=first.check("/health"),
        )
        flags = [
            f"--entrypoints.web.address={address}",
            f"--providers.consulcatalog.endpoint.address={reader.client_address}",
            "--global.checknewversion=false",
        ]
        harness.new_process("traefik").spawn([program("traefik"), *flags], env_without_proxy())
        eventually(lambda: responding_ports(39), {first.server_port}, TRAEFIK_TIMEOUT_S)
        assert responding_ports(40) == {None}

        kill_leader(cluster)
        assert responding_ports(39) == {first.server_port}
        api.register(
            "shop",
            ID="_nomad-2",
            Port=second.server_port,
            Tags=tags,
            Check=second.check("/health"),
        )
        first.statuses["/health"] = 503
        eventually(lambda: responding_ports(39), {second.server_port}, TRAEFIK_TIMEOUT_S)


def test_services_and_catalog_commands(harness, cluster, tmp_path):
    api = start_agent(harness, cluster, "--node-meta", "rack=7")
    consul(
        api,
        "services",
        "register",
        "-name=db",
        "-id=pg/1",
        "-tag=primary",
        "-tagged-address=wan=10.0.0.1:5432",
    )
    assert api.get("agent/service/pg/1")["TaggedAddresses"] == {"wan": {"Address": "10.0.0.1", "Port": 5432}}
    kill_leader(cluster)

    with Backend() as backend:
        http = {
            "http": f"http://{backend.address}/",
            "method": "POST",
            "header": {"a": ["b"]},
            "interval": "1s",
        }
        file = tmp_path / "web.json"
        file.write_text(
            json.dumps(
                {
                    "service": {
                        "name": "web",
                        "checks": [http, {"alias_service": "pg/1"}],
                    }
                }
            )
        )
        consul(api, "services", "register", file)
        eventually(lambda: api.ids("web?passing"), ["web"])
    api.put(
        "catalog/register",
        {"Node": "outside", "Address": "10.0.0.9", "Service": {"Service": "mail"}},
    )

    assert consul(api, "catalog", "datacenters") == ["dc1"]
    assert consul(api, "catalog", "services", "-node=host1") == ["consul", "db", "web"]
    assert ["db", "primary"] in [line.split() for line in consul(api, "catalog", "services", "-tags")]
    for flag, node in {
        "-service=mail": "outside",
        "-node-meta=rack=7": "host1",
        "-filter=Node!=host1": "outside",
    }.items():
        assert [line.split()[0] for line in consul(api, "catalog", "nodes", flag)[1:]] == [node]
    consul(api, "services", "deregister", "-id=pg/1")
    consul(api, "services", "deregister", file)
    assert consul(api, "catalog", "services") == ["consul", "mail"]


def test_watches_see_changes_after_a_failover(harness, cluster):
    api, reader = (
        start_agent(harness, cluster),
        start_agent(harness, cluster, name="reader"),
    )
    expected = {
        "-type=services": '"web":["blue"]',
        "-type=nodes": '"Node":"host1"',
        "-type=service -service=web -tag=blue": '"ID":"web/1"',
        "-type=checks -state=warning": '"CheckID":"service:web/1"',
    }
    watches = {flags: harness.new_process("watch") for flags in expected}
    for flags, process in watches.items():
        process.spawn([program("consul"), "watch", *flags.split(), "cat"], consul_env(reader))
    eventually(lambda: all("[" in process.output() for process in watches.values()), True)

    kill_leader(cluster)
    api.register("web", ID="web/1", Tags=["blue"], Check={"TTL": "1h", "Status": "passing"})
    api.put("agent/check/warn/service:web/1")
    eventually(
        lambda: [flags for flags, text in expected.items() if text not in watches[flags].output()],
        [],
    )
