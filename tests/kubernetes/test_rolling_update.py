"""A program on a host calls a Service through Roster, while Kubernetes' own controllers replace its Pods."""

import ctypes
import http.client
import ipaddress
import os
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

import roster
from libraries.support import Service, eventually

from .control_plane import ControlPlane
from .sync import API_OUTAGE_LOGS, Sync, create_service

pytestmark = [pytest.mark.full, pytest.mark.alone]

PODS = 20
NETWORK = "10.244.0.0/24"
CLONE_NEWNET = 0x40000000
DEPLOYMENT = "/apis/apps/v1/namespaces/default/deployments"
INTERVAL_S = 0.2
# A Pod keeps serving for this many intervals after its endpoint is terminating, as with `sleep 3` in a preStop hook.
GRACE_INTERVALS = 15


def enter_new_network():
    """EndpointSlices can't have loopback addresses, so this thread gets a network namespace with others."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
    subprocess.run(f"ip link set lo up && ip route add local {NETWORK} dev lo", shell=True, check=True)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("version", self.server.version)
        self.end_headers()

    def log_message(self, *_):
        pass


class Pods:
    """Stands in for the scheduler and the kubelet: runs an HTTP server at the address of each Pod."""

    def __init__(self, api):
        self.api = api
        self.network = ThreadPoolExecutor(1, initializer=enter_new_network)
        self.addresses = ipaddress.ip_network(NETWORK).hosts()
        self.servers, self.remaining = {}, {}
        self.lock, self.stopping = threading.Lock(), threading.Event()
        api.call("POST", "/api/v1/nodes", {"metadata": {"name": "host-1"}})
        self.loop = ThreadPoolExecutor(1).submit(self.run)

    def close(self):
        self.stopping.set()
        self.loop.result()
        for name in list(self.servers):
            self.stop(name)

    def run(self):
        while not self.stopping.wait(INTERVAL_S):
            with self.lock:
                terminating = self.terminating()
                for name, pod in self.api.list("pods").items():
                    self.sync(name, pod, name in terminating)

    def terminating(self):
        slices = self.api.list("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices").values()
        endpoints = [it for slice in slices for it in slice["endpoints"] or []]
        return {it["targetRef"]["name"] for it in endpoints if it["conditions"]["terminating"]}

    def sync(self, name, pod, is_terminating):
        if "nodeName" not in pod["spec"]:
            self.api.call("POST", f"pods/{name}/binding", {"metadata": {"name": name}, "target": {"name": "host-1"}})
        elif name not in self.remaining:
            self.start(name, pod["spec"]["containers"][0]["image"])
        elif is_terminating:
            self.remaining[name] -= 1
            if self.remaining[name] == 0:
                self.stop(name)
                self.api.call("DELETE", f"pods/{name}", {"gracePeriodSeconds": 0})

    def start(self, name, version):
        address = str(next(self.addresses))
        server = self.network.submit(bind, address).result()
        server.version, self.servers[name], self.remaining[name] = version, server, GRACE_INTERVALS
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        ready = {"type": "Ready", "status": "True"}
        status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": [ready]}
        self.api.call("PATCH", f"pods/{name}/status", {"status": status})

    def stop(self, name):
        server = self.servers.pop(name)
        server.shutdown()
        server.server_close()


def bind(address):
    """Skips the server's lookup of its own name."""
    server = ThreadingHTTPServer((address, 8080), Handler, bind_and_activate=False)
    server.socket.bind(server.server_address)
    server.server_activate()
    return server


def call(pick):
    with closing(http.client.HTTPConnection(pick.host, pick.port, timeout=5)) as connection:
        connection.request("GET", "/")
        return connection.getresponse().headers["version"]


def template(version):
    security = {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    restrictions = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    containers = [{"name": "web", "image": version, "securityContext": restrictions}]
    return {"metadata": {"labels": {"app": "web"}}, "spec": {"securityContext": security, "containers": containers}}


@pytest.mark.expected_logs(API_OUTAGE_LOGS)
def test_no_call_fails_while_pods_the_sync_and_the_api_server_restart(harness):
    if os.geteuid() != 0:
        pytest.skip("needs root for a network namespace")
    api = ControlPlane(harness, "deployment,replicaset,endpointslice,serviceaccount")
    cluster = harness.new_cluster("three").start()
    sync, web = Sync(harness, api, cluster).start(), Service(cluster, "web")
    create_service(api, "web", selector={"app": "web"})
    strategy = {"rollingUpdate": {"maxSurge": 2, "maxUnavailable": 0}}
    spec = {"replicas": PODS, "selector": {"matchLabels": {"app": "web"}}, "template": template("v1")}
    api.call("POST", DEPLOYMENT, {"metadata": {"name": "web"}, "spec": spec | {"strategy": strategy}})
    answers, done = [], threading.Event()

    def keep_calling():
        while not done.wait(0.005):
            answers.append(pods.network.submit(call, discovery.pick()).result())

    def wait_until_started(count):
        eventually(lambda: caller.done() or len(pods.remaining) >= PODS + count, timeout_s=120)

    with closing(Pods(api)) as pods:
        eventually(lambda: list(web.statuses().values()), ["UP"] * PODS)
        old = set(web.records())
        with roster.discover("web", endpoints=cluster.endpoints) as discovery, ThreadPoolExecutor(1) as executor:
            caller = executor.submit(keep_calling)
            try:
                api.call("PATCH", f"{DEPLOYMENT}/web", {"spec": {"template": template("v2")}})
                wait_until_started(5)
                sync.process.signal(signal.SIGKILL)
                sync.process.wait(10)
                sync.start()
                wait_until_started(12)
                with pods.lock:
                    api.server.kill()
                    api.start_api_server()
                wait_until_started(PODS)
                eventually(lambda: caller.done() or (not old & set(web.records()) and len(pods.servers) == PODS))
            finally:
                done.set()
            caller.result()
    assert list(web.statuses().values()) == ["UP"] * PODS
    assert (answers[0], answers[-1]) == ("v1", "v2")
    print(f"{len(answers)} calls, none failed")
