"""A real etcd, kube-apiserver and controller manager on loopback."""

import json
import secrets
import ssl
import subprocess
import urllib.error
import urllib.request

from programs.outside import program
from prove.checks import poll
from prove.cluster import free_port

NAMESPACE = "/api/v1/namespaces/default"
CONTROLLERS = "statefulset,daemonset,job,cronjob,disruption,serviceaccount,pvc-protection,garbagecollector"
CONTROLLERS += ",deployment,replicaset,root-ca-cert-publisher"


def fetch(request, context):
    """Returns the status and the body of a response. The status is 0 if there is none."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    try:
        with opener.open(request, timeout=30) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()
    except OSError as error:
        return 0, str(error).encode()


class ControlPlane:
    def __init__(self, harness, controllers=CONTROLLERS):
        self.harness = harness
        self.directory = harness.new_dir("control-plane")
        self.kubeconfig = self.directory / "kubeconfig"
        self.port = free_port()
        self.url = f"https://127.0.0.1:{self.port}"
        self.token = secrets.token_hex()
        self.write_credentials()
        self.context = ssl.create_default_context(cafile=self.directory / "ca.crt")
        self.etcd_url = self.start_etcd()
        self.start_api_server()
        if controllers:
            self.start_controllers(controllers)

    def start_controllers(self, controllers):
        self.spawn(
            "kube-controller-manager",
            kubeconfig=self.kubeconfig,
            leader_elect="false",
            secure_port=0,
            controllers=controllers,
            root_ca_file="ca.crt",
        )
        poll("the controllers run", lambda: self.list("serviceaccounts"), 120, 0.5)
        self.call("PATCH", NAMESPACE, {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}})

    def write_credentials(self):
        subprocess.run([self.harness.binary, "cert", self.directory, "api=127.0.0.1"], check=True, capture_output=True)
        (self.directory / "users.csv").write_text(f"{self.token},tester,1,system:masters\n")
        config = {
            "current-context": "test",
            "users": [{"name": "test", "user": {"token": self.token}}],
            "clusters": [{"name": "test", "cluster": {"server": self.url, "certificate-authority": "ca.crt"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "default"}}],
        }
        self.kubeconfig.write_text(json.dumps(config))

    def spawn(self, name, **settings):
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in settings.items()]
        process = self.harness.new_process(name)
        process.spawn([program(name), *flags], env={}, cwd=self.directory)
        return process

    def start_etcd(self):
        url, peer_url = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        self.spawn(
            "etcd",
            listen_client_urls=url,
            advertise_client_urls=url,
            listen_peer_urls=peer_url,
            initial_advertise_peer_urls=peer_url,
            initial_cluster=f"default={peer_url}",
        )
        return url

    def start_api_server(self):
        process = self.server = self.spawn(
            "kube-apiserver",
            etcd_servers=self.etcd_url,
            bind_address="127.0.0.1",
            advertise_address="127.0.0.1",
            secure_port=self.port,
            # The default reconciler rejects a loopback address.
            endpoint_reconciler_type="none",
            # No controller would remove the taint of a new host.
            disable_admission_plugins="TaintNodesByCondition",
            service_cluster_ip_range="127.1.0.0/24",
            tls_cert_file="api/tls.crt",
            tls_private_key_file="api/tls.key",
            authorization_mode="RBAC",
            token_auth_file="users.csv",
            service_account_issuer="test",
            service_account_key_file="api/tls.crt",
            service_account_signing_key_file="api/tls.key",
        )

        def is_ready():
            assert process.alive, process.output()[-2000:]
            return self.request("GET", "/readyz")[0] == 200

        poll("kube-apiserver is ready", is_ready, 180, 0.5)

    def request(self, method, path, body=None):
        """Returns the status and the body of the response. A relative path starts at the default namespace."""
        url = self.url + (path if path.startswith("/") else f"{NAMESPACE}/{path}")
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content_type}
        data = body and json.dumps(body).encode()
        return fetch(urllib.request.Request(url, data, headers, method=method), self.context)

    def call(self, method, path, body=None):
        """Returns the response, or None if the object has been deleted or replaced."""
        status, response = self.request(method, path, body)
        assert status in (200, 201, 404, 409), (method, path, status, response)
        return json.loads(response) if status < 400 else None

    def list(self, kind):
        """Returns the objects of a kind by name."""
        return {item["metadata"]["name"]: item for item in self.call("GET", kind)["items"]}
