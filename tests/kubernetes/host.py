"""Stands in for the scheduler, the kubelet and the DNS of a Kubernetes cluster with one host."""

import ipaddress
import random
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

from . import volumes
from .pod import Pod

NAME = "host-1"
KINDS = ["pods", "services", "secrets", "configmaps", "persistentvolumeclaims"]
SYNC_INTERVAL_S = 0.5


class Host:
    def __init__(self, harness, api):
        self.harness = harness
        self.api = api
        self.directory = harness.new_dir("host")
        self.launchers = harness.new_dir("launchers")
        self.image = harness.new_dir("image")
        shutil.copy(harness.binary, self.image / "roster")
        # Each new pod gets a new address. The chart's ports are fixed, so concurrent runs need separate ranges.
        self.addresses = ipaddress.ip_network(f"127.{random.randrange(16, 255)}.{random.randrange(256)}.0/24").hosts()
        self.pods = {}  # by uid, including those that are gone
        self.held_down = set()  # the uids of the pods whose containers aren't restarted
        api.call("POST", "/api/v1/nodes", {"metadata": {"name": NAME}})
        self.stopping = threading.Event()
        self.loop = ThreadPoolExecutor(1).submit(self.run)

    def close(self):
        self.stopping.set()
        self.loop.result()
        shutil.rmtree(self.image)

    def pod(self, name):
        """Returns the latest pod with a name."""
        return [pod for pod in list(self.pods.values()) if pod.name == name][-1]

    def run(self):
        while not self.stopping.wait(SYNC_INTERVAL_S):
            objects = {kind: self.api.list(kind) for kind in KINDS}
            for manifest in objects["pods"].values():
                self.sync(manifest, objects)

    def sync(self, manifest, objects):
        name, uid = manifest["metadata"]["name"], manifest["metadata"]["uid"]
        directory = self.directory / uid
        provided = {it["name"]: volumes.provide(it, objects, directory) for it in manifest["spec"]["volumes"]}
        if "nodeName" not in manifest["spec"]:
            if all(provided.values()):
                binding = {"metadata": {"name": name, "uid": uid}, "target": {"name": NAME}}
                self.api.call("POST", f"pods/{name}/binding", binding)
            return
        if uid not in self.pods:
            self.pods[uid] = Pod(manifest, str(next(self.addresses)), directory, self.harness.new_process(name))
        pod = self.pods[uid]
        if "deletionTimestamp" in manifest["metadata"]:
            pod.stop()
            if not pod.process.alive:
                self.api.call("DELETE", f"pods/{name}", {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
            return
        self.publish_names(objects)
        if all(provided.values()) and uid not in self.held_down:
            volumes.provide_account(self.api, manifest, directory)
            pod.run(provided, self.image, self.launchers, self.api.port)
        status = pod.probe()
        if status != pod.reported_status:
            self.publish_names(objects)
            self.api.call("PATCH", f"pods/{name}/status", {"status": status})
            pod.reported_status = status

    def publish_names(self, objects):
        """Writes each pod's hosts file, in which a service's name leads directly to its pods."""
        uids = {manifest["metadata"]["uid"] for manifest in objects["pods"].values()}
        pods = [pod for uid, pod in self.pods.items() if uid in uids]
        lines = [f"{pod.address} {name}\n" for pod in pods for name in dns_names(pod, objects["services"])]
        for pod in pods:
            volumes.replace_file(pod.root / "etc/nsswitch.conf", b"hosts: files\n")
            volumes.replace_file(pod.root / "etc/hosts", "".join(lines).encode())


def dns_names(pod, services):
    labels = pod.manifest["metadata"]["labels"]
    for name, service in services.items():
        spec = service["spec"]
        is_selected = "selector" in spec and spec["selector"].items() <= labels.items()
        if is_selected and (pod.is_ready or spec.get("publishNotReadyAddresses")):
            yield from (name, f"{name}.default.svc")
            if pod.manifest["spec"].get("subdomain") == name:
                yield f"{pod.name}.{name}.default.svc"
