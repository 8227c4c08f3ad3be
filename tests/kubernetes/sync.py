"""Runs `roster sync kubernetes`, and writes the objects that it reads."""

import json
import re
import urllib.error

from prove.checks import http_get
from prove.cluster import child_env, free_port, run_cli

SLICES = "/apis/discovery.k8s.io/v1/namespaces/{}/endpointslices"
LABEL = {"roster/sync": "true"}
API_OUTAGE_LOGS = {"keeping the instances for the TTL": "the test stops the API server"}
ROSTER_OUTAGE_LOGS = dict.fromkeys(
    ["cannot watch Roster", "cannot write to Roster", "cannot renew a lease"], "the test stops a node"
)


class Sync:
    def __init__(self, harness, api, cluster, *flags, name="east", token=None):
        self.cluster, self.token, self.port = cluster, token, free_port()
        self.arguments = ["sync", "kubernetes", "--cluster", name, "--kubeconfig", api.kubeconfig, *flags]
        self.arguments += ["--ca", cluster.client_ca] if cluster.client_ca else []
        self.process = harness.new_process("sync")

    def start(self, **variables):
        env = child_env(ROSTER_ENDPOINTS=self.cluster.endpoints, ROSTER_TOKEN=self.token or "", **variables)
        self.process.spawn([self.cluster.binary, *self.arguments, f"--http-addr=127.0.0.1:{self.port}"], env)
        return self

    def dry_run(self):
        return run_cli(self.cluster.binary, self.cluster.endpoints, *self.arguments, "--dry-run", token=self.token)

    def get(self, path):
        """Returns the status and the body. The status is 0 while the port is closed."""
        try:
            with http_get(f"http://127.0.0.1:{self.port}{path}") as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except OSError:
            return 0, ""

    def is_ready(self):
        return self.get("/readyz")[0] == 200

    def metric(self, name):
        match = re.search(rf"^roster_sync_{name} (\d+)$", self.get("/metrics")[1], re.MULTILINE)
        return match and int(match[1])


def create_service(api, name, namespace="default", labels=LABEL, annotations=None, **spec):
    metadata = {"name": name, "labels": labels, "annotations": annotations or {}}
    spec = {"clusterIP": "None", "ports": [{"name": "http", "port": 80, "targetPort": 8080}], **spec}
    assert api.call("POST", f"/api/v1/namespaces/{namespace}/services", {"metadata": metadata, "spec": spec})


def endpoint(pod, address, **conditions):
    target = {"kind": "Pod", "name": pod, "uid": pod}
    return {"addresses": [address], "conditions": {"ready": True, **conditions}, "targetRef": target, "zone": "a"}


def put_slice(api, service, endpoints, name=None, namespace="default", family="IPv4"):
    """Creates or replaces a slice, as the owner of a Service without a selector does."""
    name = name or service
    body = {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": name, "labels": {**LABEL, "kubernetes.io/service-name": service}},
        "addressType": family,
        "ports": [{"name": "http", "port": 8080}],
        "endpoints": endpoints,
    }
    path = SLICES.format(namespace)
    assert api.call("PUT", f"{path}/{name}", body) or api.call("POST", path, body), json.dumps(body)
