"""Moves from a real Consul to three nodes, and back."""

import base64
import json
import os
import subprocess
import urllib.request

import pytest

from clients.agent import Agent
from clients.mounted import OUTAGE_LOGS
from programs.importing import LARGE_TIMEOUT_S, EtcdClient, Import, differences, kill_leader, repeating, until
from programs.outside import program, start_consul, try_get
from prove.client import list_all
from prove.cluster import free_port
from prove.stubs import pb

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

KEYS = int(os.environ.get("IMPORT_KEYS", "100000"))
OPERATIONS_PER_TXN = 64


def call(address, method, path, body=None):
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{address}/v1/{path}", data, method=method)
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.loads(response.read() or "null")


def consul_keys(address, prefix):
    pairs = call(address, "GET", f"kv/{prefix}?recurse")
    return {pair["Key"]: (base64.b64decode(pair["Value"] or ""), pair["Flags"]) for pair in pairs}


def roster_keys(roster, prefix):
    return {kv.key.decode(): (kv.value, kv.attributes.flags) for kv in roster.scan(prefix)}


@pytest.fixture
def consul(harness):
    return start_consul(harness)[0]


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("target").start()


@pytest.fixture
def roster(cluster):
    return EtcdClient(cluster.follower().client_address)


@pytest.fixture
def job(harness, cluster, consul):
    return Import(harness, cluster, "consul", consul)


def test_large_import_under_writes_ends_equal(harness, consul, cluster, roster, job):
    def write():
        call(consul, "PUT", f"kv/k/{harness.rng.randrange(KEYS * 2)}?flags=7", harness.rng.randbytes(20))
        call(consul, "DELETE", f"kv/k/{harness.rng.randrange(KEYS)}")

    writes = [{"KV": {"Verb": "set", "Key": f"k/{n}", "Value": "dg==", "Flags": n}} for n in range(KEYS)]
    for start in range(0, KEYS, OPERATIONS_PER_TXN):
        call(consul, "PUT", "txn", writes[start : start + OPERATIONS_PER_TXN])
    with repeating(write, 0.05):
        job.start()
        until("the copy has begun", lambda: roster.count("k/") > KEYS // 20, LARGE_TIMEOUT_S)
        job.process.kill()
        job.start()
        until("the copy continues", lambda: roster.count("k/") > KEYS // 4, LARGE_TIMEOUT_S)
        kill_leader(cluster)
        job.wait_for("following", LARGE_TIMEOUT_S)
        call(consul, "PUT", "kv/k/marker")
        until("the import has caught up", lambda: roster.get("k/marker"), LARGE_TIMEOUT_S)
    report = job.finish(LARGE_TIMEOUT_S)
    expected = consul_keys(consul, "k/")
    assert report["keys"] == {"equal": len(expected)}
    assert roster_keys(roster, "k/") == expected
    assert roster.revision() > int(report["sourceRevision"])


def test_keys_move_without_their_locks(consul, roster, job):
    assert job.run()["keys"] == {}
    call(consul, "PUT", f"kv/a%20%3F/?flags={2**64 - 1}")
    call(consul, "PUT", "kv/another")
    for behavior in ("release", "delete"):
        session = call(consul, "PUT", "session/create", {"Behavior": behavior})["ID"]
        call(consul, "PUT", f"kv/a%20%3F/{behavior}?acquire={session}", b"\xff")
    report = job.run("--prefix", "/a ?/", "--no-services")
    assert "locks don't move" in report["warnings"][0]
    assert roster_keys(roster, "a") == {"a ?/": (b"", 2**64 - 1), "a ?/release": (b"\xff", 0)}
    assert not roster.get("a ?/release").attributes.HasField("holder")


def test_services_live_until_taken_over_or_expired(harness, consul, cluster, roster, job):
    def register(address, name, **fields):
        service = {"Name": name, "ID": f"{name}/1", "Address": "127.0.0.1", "Port": 80, "Tags": ["z", "a"], **fields}
        call(address, "PUT", "agent/service/register", service)

    def statuses():
        _, instances = list_all(cluster.leader().node)
        services = [it for it in instances.values() if it.key.service != "consul.nodes"]
        return sorted((it.key.service, pb.Instance.Status.Name(it.status)) for it in services)

    register(consul, "web")
    register(consul, "gone")
    register(consul, "db", Check={"CheckID": "db", "TTL": "1h", "Status": "passing"})
    job.command += ["--service-ttl", "5s"]
    job.follow()
    until("the services are copied", lambda: statuses() == [("db", "UP"), ("gone", "UP"), ("web", "UP")])
    kill_leader(cluster)
    agent = Agent(harness, cluster.endpoints).start().address("consul")
    (copy,) = call(agent, "GET", "health/service/web")
    assert (copy["Node"]["Node"], copy["Service"]["ID"], copy["Service"]["Tags"]) == ("host1", "web/1", ["z", "a"])

    register(agent, "web")
    call(consul, "PUT", "agent/service/deregister/gone/1")
    call(consul, "PUT", "agent/check/fail/db")
    until("the changes are copied", lambda: statuses() == [("db", "DOWN"), ("web", "UP")])
    before = list_all(cluster.leader().node)[1]
    roster.outwait(6)
    assert list_all(cluster.leader().node)[1] == before
    assert job.finish()["instances"] == {"equal": 1, "left to the owner": 1}

    call(consul, "PUT", "agent/service/deregister/web/1")
    until("the unchecked copy expires", lambda: statuses() == [("web", "UP")])
    assert job.run("--overwrite")["instances"] == {"equal": 1, "only in Roster": 1}


def test_catalog_registration_takes_a_copy_over(harness, consul, cluster, job):
    external = {"Node": "db1", "Address": "127.0.0.1", "Service": {"Service": "db", "Port": 5432}}
    call(consul, "PUT", "catalog/register", external)
    assert job.run()["instances"] == {"equal": 1}
    call(Agent(harness, cluster.endpoints).start().address("consul"), "PUT", "catalog/register", external)
    report = job.run()
    assert (report["writes"], report["instances"]["left to the owner"]) == (0, 1)


def test_prune_keeps_the_sessions_of_agents(harness, cluster, roster, job):
    agent = Agent(harness, cluster.endpoints, "--keys").start().address("consul")
    session = call(agent, "PUT", "session/create", {})["ID"]
    roster.put("extra")
    job.run("--prune")
    assert not roster.get("extra")
    assert call(agent, "GET", f"session/info/{session}")


def test_source_with_certificates_and_token(harness, cluster, roster, tmp_path):
    cluster.cli("cert", tmp_path, "consul=127.0.0.1")
    ca, certificate, key = (str(tmp_path / name) for name in ("ca.crt", "consul/tls.crt", "consul/tls.key"))
    ports = {name: free_port() for name in ("http", "https", "server", "serf_lan")}
    config = {
        "ports": {**ports, "dns": -1, "serf_wan": -1, "grpc": -1},
        "disable_update_check": True,
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": "secret", "agent": "secret"}},
        "verify_incoming_https": True,
        "ca_file": ca,
        "cert_file": certificate,
        "key_file": key,
    }
    (tmp_path / "consul.json").write_text(json.dumps(config))
    flags = ["-dev", "-node=host1", "-bind=127.0.0.1", f"-config-file={tmp_path}/consul.json"]
    harness.new_process("consul").spawn([program("consul"), "agent", *flags])
    address = f"127.0.0.1:{ports['http']}"
    until("Consul is ready", lambda: try_get(f"http://{address}/v1/health/node/host1?token=secret"))
    call(address, "PUT", "kv/a?token=secret", b"1")
    (tmp_path / "token").write_text("secret\n")

    tls = ["--source-ca", ca, "--source-cert", certificate, "--source-key", key]
    job = Import(harness, cluster, "consul", f"127.0.0.1:{ports['https']}", *tls, "--drop-acls")
    assert job.run("--source-token-file", tmp_path / "token")["keys"] == {"equal": 1}
    # Without the token, Consul looks empty.
    assert "--source-token-file" in job.error()
    job.env["CONSUL_HTTP_TOKEN"] = "wrong"
    assert "ACL not found" in job.error()
    assert roster.get("a")


def test_way_back_with_kv_export(harness, consul, cluster, job):
    def kv(address, verb, *arguments, stdin=b""):
        command = [program("consul"), "kv", verb, f"-http-addr={address}", *arguments]
        return subprocess.run(command, input=stdin, stdout=subprocess.PIPE, check=True, timeout=60).stdout

    kv(consul, "put", "-flags=5", "config/a", "1")
    kv(consul, "put", "config/b", "2")
    job.run()
    agent = Agent(harness, cluster.endpoints, "--keys").start().address("consul")
    kv(agent, "delete", "config/b")
    kv(agent, "put", "config/c", "3")
    assert differences(job.run("--dry-run", code=1)) == {"config/b": "changed in Roster", "config/c": "only in Roster"}

    exported = kv(agent, "export", "config/")
    kv(consul, "delete", "-recurse", "config/")
    kv(consul, "import", "-", stdin=exported)
    assert consul_keys(consul, "config/") == {"config/a": (b"1", 5), "config/c": (b"3", 0)}


def test_consul_without_its_data_deletes_nothing(harness, consul, cluster, roster, job, tmp_path):
    for number in range(50):
        call(consul, "PUT", f"kv/k/{number}")
    job.run("--journal", tmp_path / "journal")
    empty = Import(harness, cluster, "consul", start_consul(harness)[0])
    assert "has gone back" in empty.error("--journal", tmp_path / "journal")
    assert roster.count("k/") == 50


def test_keys_with_a_slash_are_neither_copied_nor_pruned(consul, roster, job):
    roster.put("/registry/secret")
    roster.put("extra")
    call(consul, "PUT", "txn", [{"KV": {"Verb": "set", "Key": "/hidden"}}])
    call(consul, "PUT", "kv/%ff")
    assert job.run("--prune", code=1)["keys"] == {"rejected": 2}
    assert roster.get("/registry/secret") and not roster.get("extra")


def test_program_continues_from_its_copy(harness, consul, cluster, job):
    services = [{"Name": name, "Address": "127.0.0.1", "Check": {"TTL": "1h"}} for name in ("up", "resting", "gone")]
    for service in services:
        call(consul, "PUT", "agent/service/register", service)
        call(consul, "PUT", f"agent/check/pass/service:{service['Name']}")
    call(consul, "PUT", "agent/service/maintenance/resting?enable=true")
    job.run()
    agent = Agent(harness, cluster.endpoints).start().address("consul")
    for service in services[:2]:
        call(agent, "PUT", "agent/service/register", service)
    call(agent, "PUT", "agent/service/deregister/gone")
    assert [len(call(agent, "GET", f"health/service/{it['Name']}?passing")) for it in services] == [1, 0, 0]
    call(agent, "PUT", "agent/service/maintenance/resting?enable=false")
    assert call(agent, "GET", "health/service/resting?passing")
