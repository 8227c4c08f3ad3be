"""One host of a real Consul gets a Roster agent, as in docs/operate/switch.md."""

import json
import shutil
import signal
import subprocess

import pytest

from clients.agent import Agent
from clients.mounted import records
from programs.consul_support import PASSING, Api, Backend, eventually, start_agent
from programs.importing import TIMEOUT_S, Import, repeating, until
from programs.outside import program, start_consul, try_get
from prove.cluster import child_env, free_port

pytestmark = pytest.mark.full


class Host:
    """The node `host1`, whose Consul agent and Roster agent have the same ports."""

    def __init__(self, harness, server, cluster, *, has_data_dir=True):
        directory = harness.new_dir("host")
        flags = ["--consul-data-dir", directory / "data"] * has_data_dir
        self.agent = Agent(harness, cluster.endpoints, *flags)
        self.api = Api.of(self.agent)
        config = {
            "node_name": "host1",
            "data_dir": str(directory / "data"),
            "bind_addr": "127.0.0.1",
            "disable_update_check": True,
            "retry_join": [f"127.0.0.1:{server.get('agent/self')['Member']['Port']}"],
            "ports": {"http": self.agent.ports["consul"], "dns": self.agent.ports["dns"], "serf_lan": free_port()},
        }
        (directory / "consul.json").write_text(json.dumps(config))
        self.command = [program("consul"), "agent", "-config-file", directory / "consul.json"]
        self.consul = harness.new_process("consul")
        self.start_consul()

    def start_consul(self):
        self.consul.spawn(self.command, child_env())
        until("Consul's agent has joined", lambda: try_get(f"http://{self.api.client_address}/v1/catalog/node/host1"))


@pytest.fixture
def server(harness):
    # With -dev, Consul would otherwise notice a dead agent within a second, and not as in production.
    gossip = 'gossip_lan { probe_interval = "1s" probe_timeout = "500ms" suspicion_mult = 8 }'
    return Api(*start_consul(harness, "server", ["-hcl", gossip]))


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("target", size=1).start()


@pytest.fixture
def reader(harness, cluster):
    return start_agent(harness, cluster, "--keys", name="reader")


@pytest.fixture
def job(harness, cluster, server):
    return Import(harness, cluster, "consul", server.client_address)


def test_host_is_swapped_with_its_checks_and_back(harness, server, cluster, reader, job):
    def visible():
        return [bool(api.ids(f"{name}?passing")) for api in (server, reader) for name in ("web", "worker", "paused")]

    def assert_visible():
        assert visible() == [True, True, False] * 2

    host = Host(harness, server, cluster)
    job.command.append("--copy-back")
    with Backend() as backend:
        host.api.register("web", Address="127.0.0.1", Check=backend.check("/health", Header={"X-Key": ["k"]}))
        host.api.register("worker", Check={"TTL": "1h"})
        host.api.put("agent/check/pass/service:worker")
        host.api.put("agent/check/register", {"Name": "disk", **PASSING})
        host.api.put("agent/check/pass/disk")
        host.api.register("paused")
        host.api.put("agent/service/maintenance/paused?enable=true")
        job.follow()
        eventually(visible, [True, True, False] * 2)
        with repeating(assert_visible, 0.02):
            host.consul.kill()
            host.agent.start()
            eventually(lambda: server.statuses("node/host1")["serfHealth"], "critical", TIMEOUT_S)
            server.put("agent/force-leave/host1")
            eventually(lambda: server.get("catalog/node/host1"), None, TIMEOUT_S)
        backend.statuses["/health"] = 503
        eventually(visible, [False, True, False] * 2)
        assert backend.requests["/health"].headers["X-Key"] == "k"
        backend.statuses.clear()

        host.api.put("agent/service/deregister/paused")
        host.agent.close()
        host.agent.start()
        assert sorted(host.api.get("agent/services")) == ["web", "worker"]
        eventually(visible, [True, True, False] * 2)
        with repeating(assert_visible, 0.02):
            host.agent.close()
            host.start_consul()
            eventually(lambda: [node["Node"] for node in server.get("catalog/nodes")], ["host1", "server"], TIMEOUT_S)


def test_services_stay_if_the_new_agent_does_not_know_them(harness, server, cluster, reader, job):
    host = Host(harness, server, cluster, has_data_dir=False)
    host.api.register("web")
    job.follow()
    eventually(lambda: reader.ids("web?passing"), ["web"])
    host.consul.signal(signal.SIGTERM)
    host.consul.wait(TIMEOUT_S)
    host.agent.start()
    job.wait_for("nothing checks")
    assert reader.ids("web?passing") == ["web"]
    # A returning Consul agent can register its services before its node has `serfHealth`.
    for name in "web", "marker":
        server.put("catalog/register", {"Node": "host1", "Address": "127.0.0.1", "Service": {"Service": name}})
    eventually(lambda: reader.ids("marker"), ["marker"])
    assert records(cluster, "web")["web:host1"].get("ttl")
    server.put("catalog/deregister", {"Node": "host1"})
    eventually(lambda: reader.ids("marker"), [])
    host.api.put("agent/service/deregister/web")
    job.finish()
    assert reader.ids("web") == []


@pytest.mark.parametrize("behavior", ["release", "delete"])
def test_copy_stays_locked_while_the_original_is(server, reader, job, behavior):
    def acquire(api, key):
        session = api.call("PUT", "session/create", {"Behavior": behavior}).ok()["ID"]
        return api.call("PUT", f"kv/{key}?acquire={session}", "holder").ok() and session

    first, _ = acquire(server, "first"), acquire(server, "second")
    job.follow().process.kill()
    job.follow()
    assert not acquire(reader, "first")
    server.put(f"session/destroy/{first}")
    until("the lock is free", lambda: acquire(reader, "first"))
    assert not acquire(reader, "second")
    job.finish()
    assert acquire(reader, "second")


def test_external_service_is_permanent(server, cluster, job):
    server.put("catalog/register", {"Node": "managed", "Address": "127.0.0.9", "Service": {"Service": "db"}})
    job.run()
    assert not records(cluster, "db")["db:managed"].get("ttl")
    server.put("catalog/deregister", {"Node": "managed"})
    job.run()
    assert not records(cluster, "db")


def test_dry_run_names_what_will_break(harness, cluster):
    consul = Api(*start_consul(harness, more_flags=["-datacenter=north", "-node-meta=rack:7"]))
    consul.call("POST", "query", {"Name": "nearest-web", "Service": {"Service": "web"}}).ok()
    until("the node has its metadata", lambda: consul.get("catalog/nodes?node-meta=rack:7"))
    datacenter, query, meta = Import(harness, cluster, "consul", consul.client_address).run("--dry-run")["warnings"]
    assert ("--datacenter north" in datacenter, "nearest-web" in query, "rack" in meta) == (True, True, True)


@pytest.mark.expected_logs({"cannot take over": "the test damages and removes the directory"})
def test_damaged_or_removed_data_dir_does_not_stop_the_agent(harness, cluster, tmp_path):
    old = tmp_path / "consul"
    flags = ["--consul-data-dir", str(old), "--address", "127.0.0.1"]
    dry_run = [harness.binary, "agent", *flags, "--data-dir", tmp_path / "unused", "--dry-run"]
    dry_run += ["--endpoints", cluster.endpoints]
    assert "expected the data_dir" in subprocess.run(dry_run, capture_output=True, text=True, check=False).stderr
    for name in "serf", "services":
        (old / name).mkdir(parents=True)
    (old / "services" / "empty").touch()
    (old / "services" / "web").write_text(json.dumps({"Service": {"Service": "web"}}))
    assert "services/empty" in subprocess.run(dry_run, capture_output=True, text=True, check=True).stderr
    assert not (tmp_path / "unused").exists()
    agent = Agent(harness, cluster.endpoints, *flags).start()
    agent.close()
    shutil.rmtree(old)
    assert list(Api.of(agent.start()).get("agent/services")) == ["web"]


def test_token_that_cannot_write_fails_at_the_start(harness, cluster):
    acl = 'acl { enabled = true default_policy = "allow" tokens { master = "root" } }'
    consul = Api(*start_consul(harness, more_flags=["-hcl", acl]), {"X-Consul-Token": "root"})
    policy = {"Name": "reader", "Rules": 'node_prefix "" { policy = "read" }'}
    until("Consul takes policies", lambda: consul.call("PUT", "acl/policy", policy).status == 200)
    job = Import(harness, cluster, "consul", consul.client_address, "--copy-back", "--drop-acls")
    job.env["CONSUL_HTTP_TOKEN"] = consul.call("PUT", "acl/token", {"Policies": [{"Name": "reader"}]}).ok()["SecretID"]
    assert "cannot write to Consul" in job.error("--follow")
    job.env["CONSUL_HTTP_TOKEN"] = "root"
    job.follow().finish()
