"""Runs the containers of one pod in order, and probes the last one."""

import signal
import ssl

from . import container
from .control_plane import fetch

# Like a kubelet's, the probes don't verify certificates.
PROBE_CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
PROBE_CONTEXT.check_hostname = False
PROBE_CONTEXT.verify_mode = ssl.CERT_NONE


class Pod:
    def __init__(self, manifest, address, directory, process):
        self.manifest = manifest
        self.name = manifest["metadata"]["name"]
        self.address = address
        self.directory = directory
        self.root = directory / "root"
        self.process = process
        # All containers run as one user here, so no volume can change its owner, or needs to.
        inits = [it for it in manifest["spec"].get("initContainers", []) if it.get("command", [""])[0] != "chown"]
        self.remaining = inits + manifest["spec"]["containers"]
        self.phase = "Pending"
        self.restarts = 0
        self.has_started = False
        self.is_ready = False
        self.is_stopping = False
        self.reported_status = None

    def run(self, volumes, image, launchers, api_port):
        """Starts the next container, or restarts the current one, if none is running."""
        if self.process.alive:
            return
        if self.process.popen:
            has_succeeded = self.process.popen.returncode == 0
            if has_succeeded and len(self.remaining) > 1:
                self.remaining.pop(0)
            elif self.manifest["spec"]["restartPolicy"] == "Never":
                self.phase = "Succeeded" if has_succeeded else "Failed"
                return
            else:
                self.restarts += 1
        spec = self.remaining[0]
        variables = container.environment(self.manifest, spec)
        variables |= {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(api_port)}
        mounts = [(volumes[it["name"]], it["mountPath"], it.get("readOnly")) for it in spec["volumeMounts"]]
        is_init = len(self.remaining) > 1
        launcher = launchers / (f"{self.name}.{spec['name']}" if is_init else self.name)
        container.write_launcher(launcher, self.root, [(image, "/opt/roster", True), *mounts], variables)
        self.process.spawn(["sh", launcher, *container.command(spec, variables, self.address)])
        self.phase = "Pending" if is_init else "Running"
        self.has_started = False

    def stop(self):
        if not self.is_stopping:
            self.process.signal(signal.SIGTERM)
        self.is_stopping = True
        self.is_ready = False

    def passes(self, probe):
        if probe not in self.remaining[0]:
            return True
        get = self.remaining[0][probe]["httpGet"]
        return fetch(f"{get['scheme'].lower()}://{self.address}:{get['port']}{get['path']}", PROBE_CONTEXT)[0] == 200

    def probe(self):
        """Runs the probes, and returns the pod's status."""
        self.has_started = self.phase == "Running" and (self.has_started or self.passes("startupProbe"))
        self.is_ready = self.has_started and self.passes("readinessProbe")
        time = self.manifest["metadata"]["creationTimestamp"]
        ready = {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": time}
        running = self.remaining[:-1] if self.process.alive else []
        init = [{"name": spec["name"], "state": {"running": {"startedAt": time}}} for spec in running]
        return {"phase": self.phase, "conditions": [ready], "initContainerStatuses": init}
