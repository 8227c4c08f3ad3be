"""Imports from a Consul that has run for a while, and is of a version that knows named ports."""

import json
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote
from urllib.request import urlopen

import pytest

from clients.agent import Agent
from programs.importing import EtcdClient, Import, repeating, until
from programs.outside import start_consul
from programs.test_import_consul import call
from prove.client import list_all

pytestmark = pytest.mark.full


@pytest.fixture
def consul(harness):
    return start_consul(harness)[0]


@pytest.fixture
def relayed():
    """The path and query of each request that the relay has received."""
    return []


@pytest.fixture
def relay(consul, relayed):
    """Adds two rules to a real Consul. A prefix's index leaves out deletions, which Consul forgets after 15 minutes.
    A service has either Port or Ports, as since 1.22."""

    class Relay(BaseHTTPRequestHandler):
        def respond(self):
            relayed.append(self.path)
            body = self.rfile.read(int(self.headers["Content-Length"] or 0))
            path = unquote(self.path.split("?")[0])
            service = json.loads(body).get("Service", {}) if path == "/v1/catalog/register" else {}
            if service.get("Port") and service.get("Ports"):
                self.send_response(500)
                self.end_headers()
                return self.wfile.write(b"a service has either Port or Ports")
            if ports := service.pop("Ports", None):
                body = json.dumps(json.loads(body) | {"Service": service | {"Port": ports[0]["Port"]}})
            connection = HTTPConnection(consul)
            connection.request(self.command, self.path, body)
            response = connection.getresponse()
            body, index = response.read(), response.getheader("X-Consul-Index", "1")
            connection.close()
            if path == "/v1/kv/config/" and response.status == 200:
                index = max(it["ModifyIndex"] for it in call(consul, "GET", "kv/config/?recurse"))
            self.send_response(response.status)
            self.send_header("X-Consul-Index", index)
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_PUT = respond

    with ThreadingHTTPServer(("127.0.0.1", 0), Relay) as server:
        server.block_on_close = False
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("target", size=1).start()


def test_forgotten_deletion_is_copied(harness, cluster, consul, relay):
    job = Import(harness, cluster, "consul", relay, "--prefix", "config/", "--no-services")
    for key in ("old", "new"):
        call(consul, "PUT", f"kv/config/{key}", b"x")
    job.run()
    call(consul, "DELETE", "kv/config/new")
    job.run()
    assert EtcdClient(cluster["n1"].client_address).values("config/") == {"config/old": "x"}


def test_following_only_reads_the_changed_part(harness, cluster, consul, relay, relayed):
    def register(name):
        service = {"Service": name, "Port": 80}
        call(consul, "PUT", "catalog/register", {"Node": "db1", "Address": "10.0.0.1", "Service": service})

    def has_service(name):
        return any(it.key.service == name for it in list_all(cluster.leader().node)[1].values())

    def count(text):
        return sum(text in path for path in relayed)

    roster = EtcdClient(cluster["n1"].client_address)
    call(consul, "PUT", "kv/first")
    register("db")
    job = Import(harness, cluster, "consul", relay).follow().wait_for("caught up")

    relayed.clear()
    call(consul, "PUT", "kv/second")
    until("the key is copied", lambda: roster.get("second"))
    assert (count("&recurse"), count("/health/service/")) == (1, 0)

    relayed.clear()
    register("cache")
    until("the service is copied", lambda: has_service("cache"))
    assert (count("&recurse"), count("/health/service/db")) == (0, 1)
    assert roster.get("first") and has_service("db")

    with repeating(lambda: call(consul, "PUT", "kv/busy", harness.rng.randbytes(8)), 0.05):
        register("queue")
        until("busy keys don't hold up a service", lambda: has_service("queue"))
    report = job.finish()
    assert (report["keys"], report["instances"]) == ({"equal": 3}, {"equal": 3})


@pytest.mark.parametrize("knows_ports", [False, True])
def test_service_with_named_ports_is_copied_back(harness, cluster, consul, relay, knows_ports):
    agent = Agent(harness, cluster.endpoints).start().address("consul")
    ports = [{"Name": "http", "Port": 80, "Default": True}, {"Name": "admin", "Port": 81}]
    call(agent, "PUT", "agent/service/register", {"Name": "web", "Address": "10.0.0.7", "Ports": ports})
    Import(harness, cluster, "consul", relay if knows_ports else consul, "--copy-back").follow()
    [copy] = until("Consul has the copy", lambda: call(consul, "GET", "catalog/service/web"))
    assert copy["ServicePort"] == 80


def test_restored_source_is_refused_after_other_writes(harness, cluster, consul):
    job = Import(harness, cluster, "consul", consul, "--prefix", "config/", "--no-services")
    call(consul, "PUT", "kv/config/old", b"x")
    with urlopen(f"http://{consul}/v1/snapshot") as response:
        saved = response.read()
    for key in ("old", "new"):
        call(consul, "PUT", f"kv/config/{key}", b"y")
    job.run()
    call(consul, "PUT", "snapshot", saved)
    call(consul, "PUT", "kv/other", b"z")
    assert "has gone back" in job.error()
