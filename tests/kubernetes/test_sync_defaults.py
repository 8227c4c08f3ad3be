"""The sync lists the Pods that Kubernetes would call, with the credentials that kubectl would use."""

import fcntl
import json
import shutil
import socket
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from libraries.support import Service, eventually

from .control_plane import ControlPlane
from .sync import API_OUTAGE_LOGS, Sync, create_service, endpoint, put_slice

pytestmark = pytest.mark.full

CONFLICT_LOGS = {"cannot sync all of a Service": "the test has two Services with one name"}
# Hands out the token in a file, without an expiry.
PLUGIN = """
import json, sys
status = {"token": open(sys.argv[1]).read()}
print(json.dumps({"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential", "status": status}))
"""


@pytest.fixture(scope="module")
def api(module_harness):
    api = ControlPlane(module_harness, controllers=None)
    for name in ("prod", "staging", "canary", "login", "ports", "proxy"):
        api.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    return api


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("single", size=1).start()


@pytest.fixture
def proxy(api):
    """An HTTP proxy that connects every tunnel to the API server, and notes the hosts that were asked for."""

    def forward(source, target):
        with suppress(OSError), source.makefile("rb", 0) as reader, target.makefile("wb", 0) as writer:
            shutil.copyfileobj(reader, writer)

    class Tunnel(BaseHTTPRequestHandler):
        def do_CONNECT(self):
            server.hosts.add(self.path.split(":")[0])
            with socket.create_connection(("127.0.0.1", api.port)) as upstream:
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                threading.Thread(target=forward, args=(upstream, self.connection), daemon=True).start()
                forward(self.connection, upstream)

    with ThreadingHTTPServer(("127.0.0.1", 0), Tunnel) as server:
        server.hosts, server.block_on_close = set(), False
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def add_pod(api, namespace, service, pod="a", **fields):
    create_service(api, service, namespace, **fields)
    put_slice(api, service, [endpoint(pod, "10.0.0.1")], namespace=namespace)


@pytest.mark.expected_logs(CONFLICT_LOGS)
def test_namespaces_only_merge_on_request(harness, api, cluster):
    web = Service(cluster, "web")
    add_pod(api, "prod", "web")
    sync = Sync(harness, api, cluster).start()
    eventually(web.statuses, {"a.prod.east": "UP"})
    add_pod(api, "staging", "web")
    eventually(lambda: "Service staging/web: it isn't registered" in sync.process.output())
    add_pod(api, "staging", "web-next", "b", annotations={"roster/service": "web"})
    eventually(web.statuses, {"a.prod.east": "UP", "b.staging.east": "UP"})

    mapped = Sync(harness, api, cluster, "--from-namespace=prod,staging=test", name="west").dry_run().stdout
    assert "add default/web/a.prod.west" in mapped and "add test/web/a.staging.west" in mapped
    assert "would merge" in Sync(harness, api, cluster, "--from-namespace=prod,staging").dry_run().stderr


def test_service_sets_version_tags_and_weight_until_it_stops(harness, api, cluster):
    shop = Service(cluster, "shop")

    def fields():
        return [(it.version, list(it.tags), it.weight) for it in shop.records().values()]

    add_pod(api, "canary", "shop", annotations={"roster/weight": "100"})
    annotations = {"roster/service": "shop", "roster/weight": "5", "roster/tags": "new, canary"}
    add_pod(api, "canary", "shop-v2", annotations=annotations, selector={"version": "v2"})
    Sync(harness, api, cluster, "--from-namespace=canary").start()
    eventually(fields, [("v2", ["canary", "new"], 5)])
    cluster.cli("update", "shop/a.canary.east", "--weight", "9")
    api.call("DELETE", "/api/v1/namespaces/canary/services/shop-v2")
    eventually(fields, [("", [], 9)])
    assert shop.records()["a.canary.east"].owner_weight == 100


@pytest.mark.expected_logs(API_OUTAGE_LOGS)
@pytest.mark.parametrize("kind", ["plugin", "file"])
def test_refused_credentials_are_read_again(harness, api, cluster, tmp_path, kind):
    token, config = tmp_path / "token", json.loads(api.kubeconfig.read_text())
    plugin = {"apiVersion": "client.authentication.k8s.io/v1", "command": sys.executable}
    plugin |= {"args": ["-c", PLUGIN, str(token)], "interactiveMode": "Never"}
    config["users"][0]["user"] = {"exec": plugin} if kind == "plugin" else {"tokenFile": str(token)}
    ending = "" if kind == "plugin" else "\r\n"
    path = api.directory / kind
    path.write_text(json.dumps(config))
    token.write_text("expired" + ending)
    add_pod(api, "login", kind)
    sync = Sync(harness, api, cluster, "--from-namespace=login")
    sync.arguments[sync.arguments.index(api.kubeconfig)] = path
    sync.start()
    eventually(lambda: "Unauthorized" in sync.process.output())
    token.write_text(api.token + ending)
    eventually(Service(cluster, kind).statuses, {"a.login.east": "UP"})


@pytest.mark.parametrize(
    ("name", "host", "variables", "is_proxied"),
    [
        ("variable", "api.test", {"HTTPS_PROXY": "http://{}", "NO_PROXY": "other.test"}, True),
        ("no-scheme", "api.test", {"https_proxy": "{}"}, True),
        ("setting", "127.0.0.1", {}, True),
        ("loopback", "127.0.0.1", {"HTTPS_PROXY": "http://{}"}, False),
    ],
)
def test_proxy_is_used_as_by_kubectl(harness, api, cluster, proxy, name, host, variables, is_proxied):
    address, config = f"127.0.0.1:{proxy.server_port}", json.loads(api.kubeconfig.read_text())
    settings = {"server": f"https://{host}:{api.port}", "tls-server-name": "127.0.0.1"}
    config["clusters"][0]["cluster"] |= settings | ({} if variables else {"proxy-url": f"http://{address}"})
    path = api.directory / name
    path.write_text(json.dumps(config))
    add_pod(api, "proxy", name)
    sync = Sync(harness, api, cluster, "--from-namespace=proxy")
    sync.arguments[sync.arguments.index(api.kubeconfig)] = path
    unset = dict.fromkeys(("HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy"), "")
    sync.start(**unset | {key: value.format(address) for key, value in variables.items()})
    eventually(Service(cluster, name).statuses, {"a.proxy.east": "UP"})
    assert proxy.hosts == ({host} if is_proxied else set())


@pytest.mark.expected_logs(API_OUTAGE_LOGS)
def test_hung_plugin_counts_as_an_outage(harness, api, cluster, tmp_path):
    gate, config = tmp_path / "gate", json.loads(api.kubeconfig.read_text())
    status = {"token": api.token, "expirationTimestamp": "2000-01-01T00:00:00Z"}
    answer = json.dumps({"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential", "status": status})
    plugin = {"apiVersion": "client.authentication.k8s.io/v1", "command": "flock", "interactiveMode": "Never"}
    config["users"][0]["user"] = {"exec": plugin | {"args": [str(gate), "echo", answer]}}
    (api.directory / "hung").write_text(json.dumps(config))
    sync = Sync(harness, api, cluster, "--from-namespace=login")
    sync.arguments[sync.arguments.index(api.kubeconfig)] = api.directory / "hung"
    eventually(sync.start().is_ready)
    with gate.open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        eventually(sync.is_ready, False, 120)
    eventually(sync.is_ready)


def test_pod_that_moves_between_slices_keeps_its_record(harness, api, cluster):
    db, [a, b, c] = Service(cluster, "db"), [endpoint(pod, "10.0.0.1") for pod in "abc"]
    create_service(api, "db", "ports")
    put_slice(api, "db", [a, b], "db-1", "ports")
    put_slice(api, "db", [], "db-2", "ports")
    Sync(harness, api, cluster, "--from-namespace=ports").start()
    eventually(lambda: len(db.records()), 2)
    before = db.records()["a.ports.east"]
    put_slice(api, "db", [c], "db-1", "ports")
    eventually(lambda: "c.ports.east" in db.records())
    put_slice(api, "db", [a], "db-2", "ports")
    eventually(lambda: sorted(db.records()), ["a.ports.east", "c.ports.east"])
    assert db.records()["a.ports.east"] == before
