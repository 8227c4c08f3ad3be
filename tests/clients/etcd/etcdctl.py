"""Checks etcdctl, which uses etcd's client library for Go."""

from __future__ import annotations

import json
import subprocess

from prove.checks import assert_equal, check, require
from prove.cluster import free_port
from prove.logs import OPEN_CLUSTER_LOGS

from ..support import start_tls_cluster
from .support import HOST, TIMEOUT_S, instances, key, shared_cluster, value, wait_for_line


def etcdctl(endpoints: str, *arguments, input: str = "", succeeds: bool = True) -> str:
    """Runs etcdctl and returns its output."""
    command = ["etcdctl", "--endpoints", endpoints, *arguments]
    result = subprocess.run(command, input=input, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    output = (result.stdout + result.stderr).strip()
    require((result.returncode == 0) == succeeds, f"etcdctl {arguments} exited with {result.returncode}: {output}")
    return output


@check("etcdctl-keys")
def etcdctl_registers_and_lists(harness):
    cluster = shared_cluster(harness)
    endpoints, name = cluster.endpoints, key("ctl", 80).decode()
    lease = etcdctl(endpoints, "lease", "grant", "60").split()[1]
    assert_equal(etcdctl(endpoints, "put", name, value(80), "--lease", lease), "OK", "put")
    assert_equal(etcdctl(endpoints, "get", "--prefix", "--keys-only", "/services/ctl/"), name, "get")
    require(lease in etcdctl(endpoints, "lease", "list").split(), "lease list lacks the lease")
    require(name in etcdctl(endpoints, "lease", "timetolive", "--keys", lease), "lease timetolive lacks the key")
    renewal = etcdctl(endpoints, "lease", "keep-alive", "--once", lease)
    assert_equal(renewal, f"lease {lease} keepalived with TTL(60)", "keep-alive")
    assert_equal(list(instances(cluster["n1"], "ctl")), [f"{HOST}:80"], "instances")

    revision = json.loads(etcdctl(endpoints, "get", name, "-w", "json"))["kvs"][0]["mod_revision"]
    etcdctl(endpoints, "lease", "revoke", lease)
    watch = harness.new_process("etcdctl")
    watch.spawn(["etcdctl", "--endpoints", endpoints, "watch", "--prefix", "/services/ctl/", "--rev", revision])
    txn = f'create("{name}") = "0"\n\nput {name} {json.dumps(value(80).decode())}\n\nget {name}\n\n'
    assert_equal([etcdctl(endpoints, "txn", input=txn).split()[0] for _ in range(2)], ["SUCCESS", "FAILURE"], "txn")
    assert_equal(etcdctl(endpoints, "del", name), "1", "del")
    wait_for_line(watch, "DELETE", 2)
    watch.kill()
    assert_equal(watch.output().splitlines()[::3], ["PUT", "DELETE"] * 2, "events")
    require("mounts" in etcdctl(endpoints, "put", "/services/a", "b", succeeds=False), "the error is unclear")


@check("etcdctl-cluster")
def etcdctl_finds_all_members(harness):
    cluster = shared_cluster(harness)
    cluster.wait_for_addresses()
    address = cluster["n1"].client_address
    members = json.loads(etcdctl(address, "member", "list", "-w", "json"))["members"]
    urls = {server.name: [f"http://{server.client_address}"] for server in cluster}
    assert_equal({member["name"]: member["clientURLs"] for member in members}, urls, "members")
    ids = {member["name"]: member["ID"] for member in members}
    statuses = json.loads(etcdctl(cluster.endpoints, "endpoint", "status", "-w", "json"))
    actual = {row["Endpoint"]: (row["Status"]["header"]["member_id"], row["Status"]["leader"]) for row in statuses}
    expected = {cluster[name].client_address: (id, ids[cluster.leader().name]) for name, id in ids.items()}
    assert_equal(actual, expected, "member and leader by endpoint")
    assert_equal(etcdctl(address, "endpoint", "health", "--cluster").count("is healthy"), 3, "healthy endpoints")
    assert_equal(etcdctl(address, "endpoint", "status", "--cluster").count("3.6.5"), 3, "statuses by URL")


@check("etcdctl-second-port")
def node_serves_a_second_client_address(harness):
    cluster = harness.new_cluster("two-ports", size=1)
    server, second = cluster["n1"], f"127.0.0.1:{free_port()}"
    server.spawn([*server.command(), "--client-addr", second])
    server.connect()
    cluster.wait_ready()
    etcdctl(second, "put", "/roster/default/web/a", json.dumps({"address": HOST}))
    assert_equal(list(instances(server, "web")), ["a"], "instances on the first port")
    cluster.close()


@check("etcdctl-tls", expected_logs=OPEN_CLUSTER_LOGS)
def etcdctl_connects_with_tls(harness):
    cluster, flags = start_tls_cluster(harness)
    cluster.wait_for_addresses()
    endpoint, ca = f"https://{cluster['n1'].client_address}", ["--cacert", flags["tls"] / "ca.crt"]
    etcdctl(endpoint, *ca, "put", "/roster/default/web/a", json.dumps({"address": HOST}))
    assert_equal(list(instances(cluster["n2"], "web")), ["a"], "instances")
    require(endpoint in etcdctl(endpoint, *ca, "member", "list"), f"member list lacks {endpoint}")
    etcdctl(endpoint, *ca, "endpoint", "status")
    cluster.close()
