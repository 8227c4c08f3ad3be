"""Runs the commands of docs/operate/switch.md, while a ring of services calls each other and one node is down."""

import base64
import os
import re
import shutil
import signal
import subprocess
import urllib.request
from contextlib import ExitStack, contextmanager

import grpc
import pytest

from clients.mounted import OUTAGE_LOGS
from manual.examples import example
from programs.consul_support import PASSING, Backend, eventually
from programs.importing import TIMEOUT_S, repeating, until
from programs.outside import program
from prove.cluster import child_env
from prove.logs import REJECTED_CALL_LOGS

from .registries import EtcdRegistry
from .secured import (
    MANAGEMENT_TOKEN,
    RESTORE_LOGS,
    SecuredConsul,
    SecuredEtcd,
    back_up,
    etcd_client,
    restore,
    secured_roster,
)

SWAP_LOGS = {"ignoring": "the directory is that of a Consul agent", **RESTORE_LOGS}
pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS | OUTAGE_LOGS | SWAP_LOGS)]

RING = {"cart": "pay", "pay": "stock", "stock": "cart"}
# The test runs as one user. tests/install runs these commands as root, under systemd.
SUBSTITUTES = """
install() { local all="$*"; command install ${all/-o consul/}; }
runuser() { "${@:4}"; }
"""


class Operator:
    """A shell with the variables that the manual expects."""

    def __init__(self, harness, cluster):
        self.harness, self.directory = harness, harness.new_dir("operator")
        (self.directory / "admin.token").write_text(cluster.token)
        (self.directory / "roster").symlink_to(harness.binary)
        (self.directory / "consul").symlink_to(program("consul"))
        self.env = child_env(
            PATH=f"{self.directory}:{os.environ['PATH']}",
            XDG_STATE_HOME=str(self.directory / "state"),
            ROSTER_ENDPOINTS=cluster.endpoints,
            ROSTER_CA=str(cluster.client_ca),
            ROSTER_TOKEN_FILE=str(self.directory / "admin.token"),
        )
        self.replacements = {}

    def script(self, name, **replacements):
        replacements |= self.replacements
        text = example("docs/operate/switch.md", name)
        return re.sub("|".join(map(re.escape, replacements)) or "$^", lambda it: str(replacements[it[0]]), text)

    def run(self, script):
        command = ["bash", "-euo", "pipefail", "-c", SUBSTITUTES + script]
        result = subprocess.run(command, cwd=self.directory, env=self.env, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def start(self, name, script, wanted):
        """Runs a script whose last line doesn't end, until that prints `wanted`."""
        *earlier, last = script.strip().split("\n")
        process = self.harness.new_process(name)
        process.spawn(["bash", "-ec", "\n".join([*earlier, f"exec {last}"])], self.env, self.directory)
        until(f"{name} prints {wanted!r}", lambda: wanted in process.output() or not process.alive)
        assert process.alive, process.output()
        return process


class Ring:
    """Each program looks the next one up before each call. Like real clients, it keeps its list if that fails."""

    def __init__(self, stack):
        self.stack, self.calls, self.failures, self.tolerated = stack, dict.fromkeys(RING, 0), [], ()
        self.look_ups, self.lists = {}, {}

    def serve(self):
        return self.stack.enter_context(Backend())

    def start(self):
        for name in RING:
            self.stack.enter_context(repeating(lambda name=name: self.call(name), 0.05))
        self.check()

    def call(self, name):
        tolerated = self.tolerated
        try:
            self.lists[name] = self.look_ups[name](RING[name])
        except (AssertionError, OSError, grpc.RpcError) as error:
            if "lookups" not in tolerated + self.tolerated:
                self.failures.append(f"{name} can't look {RING[name]} up: {error}")
        try:
            port = self.lists[name][self.calls[name] % len(self.lists[name])]
            urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=TIMEOUT_S).close()
            self.calls[name] += 1
        except (OSError, ZeroDivisionError) as error:
            if "calls" not in tolerated + self.tolerated:
                self.failures.append(f"{name} can't call {RING[name]}: {error!r}")

    def check(self):
        goals = {name: count + 10 for name, count in self.calls.items()}
        until("all make calls", lambda: self.failures or all(self.calls[name] >= goals[name] for name in RING))
        assert self.failures == []

    @contextmanager
    def tolerating(self, *failures):
        self.tolerated = failures
        yield
        self.tolerated = ()


@pytest.fixture
def ring():
    with ExitStack() as stack:
        yield Ring(stack)


@pytest.fixture
def cluster(harness):
    cluster = secured_roster(harness)
    cluster["n3"].kill()
    cluster.wait_ready(["n1", "n2"])
    return cluster


def keys_in(cluster):
    client = etcd_client(cluster["n1"].client_address, cluster.client_ca, "admin", cluster.token)
    return client.values("config/")


def assert_etcd_api_is_closed(client):
    for call in lambda: client.get("config/cart/color"), lambda: client.put("/services/pay/127.0.0.1:1", "{}"):
        with pytest.raises(grpc.RpcError, match="user name is empty|requires a token"):
            call()


def change_keys(put, delete, step):
    put("config/cart/color", step)
    put(f"config/pay/{step}", "new")
    delete(f"config/stock/{step}")


def restore_with_a_node_down(cluster):
    restore(cluster)
    cluster["n3"].kill()
    cluster.wait_ready(["n1", "n2"])


def finish(job):
    job.signal(signal.SIGINT)
    assert job.wait(TIMEOUT_S) == 0, job.output()


def test_consul_moves(harness, cluster, ring):
    consul, operator = SecuredConsul(harness), Operator(harness, cluster)
    hosts = {name: consul.add_host(f"{name}-1") for name in RING}
    clients, ports = {}, {}

    def passing(client, service):
        return [entry["Service"]["Port"] for entry in client.ok("GET", f"health/service/{service}?passing")]

    def can_look_up():
        return all(set(passing(clients[name], RING[name])) == {ports[RING[name]]} for name in RING)

    def keys_agree():
        listed = consul.api.ok("GET", "kv/config/?recurse")
        return keys_in(cluster) == {it["Key"]: base64.b64decode(it["Value"]).decode() for it in listed}

    def write(step):
        change_keys(
            lambda *it: consul.api.ok("PUT", f"kv/{it[0]}", it[1]), lambda it: consul.api.ok("DELETE", f"kv/{it}"), step
        )
        until("the keys agree", keys_agree)

    def check():
        ring.check()
        assert_etcd_api_is_closed(etcd_client(cluster["n1"].client_address, cluster.client_ca))
        for node in consul.server, *hosts.values():
            for client in (node.http, node.https) if node.process.alive else ():
                stranger = client.with_token(None)
                assert stranger.call("GET", "kv/config/cart/color")[0] == 403
                assert stranger.call("PUT", "kv/config/cart/color", "stolen")[0] == 403
                assert stranger.call("PUT", "agent/service/register", {"Name": "pay", "Port": 1})[0] == 403
                assert stranger.call("GET", "health/service/pay") in [
                    (200, "[]"),
                    (403, "Permission denied: this agent requires a token"),
                ]
                assert (stranger.ok("GET", "catalog/services"), bool(stranger.ok("GET", "status/leader"))) == ({}, True)
        assert [it["Key"] for it in clients["cart"].ok("GET", "kv/config?recurse")] == ["config/cart/color"]

    def swap(name):
        host = hosts[name]
        paths = {path: f"{host.root}{path}" for path in ("/etc/", "/var/lib/", "/opt/")}
        addresses = {
            f"{ip}:{usual}": f"127.0.0.1:{host.ports[port]}"
            for ip, usual, port in [
                ("127.0.0.1", 8500, "http"),
                ("127.0.0.1", 8501, "https"),
                ("127.0.0.1", 8600, "dns"),
            ]
        }
        names = {"NODE": host.name, " IP ": " 127.0.0.1 ", "registry-1.internal:7400": cluster.endpoints}
        script = operator.script("swap-check", **paths, **addresses, **names)
        operator.run(operator.script("swap-files", **paths) + script)
        with ring.tolerating("lookups"):
            host.process.kill()
            host.process = operator.start(
                "agent", script.replace("runuser -u consul -- $agent --dry-run", "$agent"), ": ready"
            )
        until(
            "Consul finds the node dead",
            lambda: not consul.api.ok("GET", f"health/service/{name}?passing&filter=Node.Node%3D%3D%22{host.name}%22"),
        )
        operator.run(f"{connect}\nconsul force-leave {host.name}")
        check()

    for step in "before", "after", "last":
        consul.api.ok("PUT", f"kv/config/stock/{step}", "old")
    consul.api.ok("PUT", "kv/config/cart/color", "secret")
    for name, host in hosts.items():
        rules = f"""service "{name}" {{ policy = "write" }} service_prefix "" {{ policy = "read" }}
            node_prefix "" {{ policy = "read" }} key_prefix "config/{name}/" {{ policy = "read" }}"""
        token = consul.create_token(name, rules)["SecretID"]
        (operator.directory / f"{name}.consul-token").write_text(token)
        host.wait()
        clients[name] = (host.https if name == "pay" else host.http).with_token(token)
        ports[name] = ring.serve().server_port
        clients[name].ok("PUT", "agent/service/register", {"Name": name, "Port": ports[name], "Check": PASSING})
        clients[name].ok("PUT", f"agent/check/pass/service:{name}")
        ring.look_ups[name] = lambda service, name=name: passing(clients[name], service)
    until("the programs find each other", can_look_up)
    ring.start()
    check()

    shutil.copy(consul.ca, operator.directory)
    shutil.copy(cluster.client_ca, operator.directory)
    operator.env["CONSUL_HTTP_TOKEN"] = MANAGEMENT_TOKEN
    operator.replacements = {"consul-1.internal:8501": consul.server.https.address}
    operator.run("".join(operator.script("switch-consul-program", web=name) for name in RING))
    operator.run(operator.script("switch-consul-agents") + operator.script("switch-consul-check"))
    connect = operator.script("switch-consul-check").splitlines()[0]
    job = operator.start("import", f"{connect}\n{operator.script('switch-consul-follow')}", "following")
    check()

    swap("cart")
    back_up(cluster)
    write("before")
    with ring.tolerating("lookups"):
        consul.restart()
        until(
            "lookups work", lambda: all(client.answers("health/service/pay?consistent") for client in clients.values())
        )
    write("after")
    check()
    swap("pay")

    with ring.tolerating("lookups", "calls"):
        restore_with_a_node_down(cluster)
        until("the keys agree", keys_agree)
        until("the import has caught up", lambda: "caught up; copied back: 2" in job.output().rpartition("restored")[2])
        until("the programs find each other", can_look_up)
    check()
    assert passing(consul.api, "cart") == [ports["cart"]]
    swap("stock")
    write("last")
    finish(job)
    assert [passing(consul.api, name) for name in RING] == [[], [], []]
    assert keys_agree()
    consul.server.process.kill()
    check()


def test_etcd_moves(harness, cluster, ring):
    etcd, operator = SecuredEtcd(harness), Operator(harness, cluster)
    registries, backends = {}, {}
    source = EtcdRegistry(etcd.root)

    def keys_agree():
        return keys_in(cluster) == etcd.root.values("config/")

    def write(step):
        change_keys(etcd.root.put, etcd.root.delete, step)
        until("the keys agree", keys_agree)

    def check():
        ring.check()
        assert_etcd_api_is_closed(etcd_client(cluster["n1"].client_address, cluster.client_ca))
        if etcd.process.alive:
            assert_etcd_api_is_closed(etcd.client())

    def start_program(name, client):
        registries[name], backends[name] = EtcdRegistry(client), ring.serve()
        registries[name].register(name, backends[name].server_port)

    def move(name):
        old_registry, old = registries[name], backends[name]
        start_program(name, etcd_client(cluster["n1"].client_address, cluster.client_ca, name, name * 12))
        new_port = backends[name].server_port
        until("the source lists the new instance", lambda: new_port in source.ports(name))
        ring.look_ups[name] = registries[name].ports
        old_registry.deregister(name, old.server_port)
        eventually(lambda: (source.ports(name), registries[name].ports(name)), ([new_port], [new_port]), TIMEOUT_S)
        ring.check()
        old.__exit__()
        check()

    for step in "before", "after", "last":
        etcd.root.put(f"config/stock/{step}", "old")
    etcd.root.put("config/cart/color", "secret")
    for name in RING:
        (operator.directory / f"{name}.password").write_text(name * 12)
        etcd.etcdctl("role", "add", name)
        etcd.etcdctl("role", "grant-permission", name, "--prefix", "read", "/services/")
        etcd.etcdctl("role", "grant-permission", name, "--prefix", "readwrite", f"/services/{name}/")
        etcd.etcdctl("user", "add", f"{name}:{name * 12}")
        etcd.etcdctl("user", "grant-role", name, name)
    for name in RING:
        start_program(name, etcd.client(name, name * 12))
        ring.look_ups[name] = registries[name].ports
    ring.start()
    check()

    shutil.copy(etcd.ca, operator.directory / "etcd-ca.crt")
    (operator.directory / "root.password").write_text(etcd.ROOT_PASSWORD)
    operator.replacements = {
        "etcd-1.internal:2379": etcd.address,
        "registry-1.internal:7400": cluster["n1"].client_address,
    }
    operator.run("".join(operator.script("switch-etcd-program", web=name) for name in RING))
    job = operator.start("import", operator.script("switch-etcd-import"), "following")
    assert operator.run(operator.script("switch-etcd-client", web="cart")).split() == ["config/cart/color", "secret"]
    check()

    move("cart")
    back_up(cluster)
    write("before")
    with ring.tolerating("lookups"):
        etcd.restart()
    write("after")
    check()
    with ring.tolerating("lookups", "calls"):
        restore_with_a_node_down(cluster)
        until("the keys agree", keys_agree)
    check()
    move("pay")
    move("stock")
    write("last")
    finish(job)
    assert [source.ports(name) for name in RING] == [[], [], []]
    assert keys_agree()
    etcd.process.kill()
    check()
