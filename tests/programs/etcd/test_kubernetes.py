"""kube-apiserver, with Roster as its only storage."""

import json
import ssl
import subprocess
from contextlib import closing
from http.client import HTTPSConnection

import pytest

from prove.checks import poll
from prove.cluster import free_port
from prove.logs import NO_QUORUM_LOGS

from ..outside import program
from .client import b64

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(NO_QUORUM_LOGS)]

SECRETS = "/api/v1/namespaces/default/secrets"
TOKEN = "test"
TIMEOUT_S = 180


class ApiServer:
    def __init__(self, harness, cluster, *flags):
        self.port = free_port()
        self.process = harness.new_process("kube-apiserver")
        self.directory = harness.new_dir("kubernetes")
        subprocess.run(["openssl", "genrsa", "-out", self.directory / "accounts.key"], check=True, capture_output=True)
        (self.directory / "users.csv").write_text(f"{TOKEN},tester,1,system:masters\n")
        scheme = "https" if cluster.client_ca else "http"
        settings = {
            "etcd-servers": ",".join(f"{scheme}://{server.client_address}" for server in cluster),
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "secure-port": self.port,
            # The default reconciler rejects a loopback address.
            "endpoint-reconciler-type": "none",
            "service-cluster-ip-range": "127.1.0.0/24",
            "cert-dir": ".",
            "token-auth-file": "users.csv",
            "service-account-issuer": "https://localhost",
            "service-account-key-file": "accounts.key",
            "service-account-signing-key-file": "accounts.key",
        }
        self.command = [program("kube-apiserver"), *flags, *(f"--{name}={value}" for name, value in settings.items())]

    def start(self):
        self.process.spawn(self.command, cwd=self.directory)
        poll("kube-apiserver is ready", self.is_ready, TIMEOUT_S, 0.5)
        return self

    def is_ready(self):
        assert self.process.alive, self.process.output()[-2000:]
        try:
            return all(self.open(path).status == 200 for path in ("/readyz", "/api/v1/namespaces/default"))
        except OSError:
            return False

    def open(self, path, body=None):
        context = ssl.create_default_context(cafile=self.directory / "apiserver.crt")
        connection = HTTPSConnection("127.0.0.1", self.port, timeout=TIMEOUT_S, context=context)
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json", "Connection": "close"}
        connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
        return connection.getresponse()

    def call(self, path, body=None):
        with closing(self.open(path, body)) as response:
            assert response.status < 300, response.read()
            return json.load(response)

    def create_secret(self, name, data="eA=="):
        return self.call(SECRETS, {"metadata": {"name": name}, "data": {"value": data}})["metadata"]["resourceVersion"]


def test_secrets_outlast_the_leader_and_a_restart(harness):
    cluster = harness.new_cluster("kubernetes").start()
    kubernetes = ApiServer(harness, cluster).start()
    secrets = {f"large-{number}": b64(harness.rng.randbytes(1_000_000)) for number in range(30)}
    versions = [kubernetes.create_secret(name, data) for name, data in secrets.items()]
    with closing(kubernetes.open(f"{SECRETS}?watch=true&resourceVersion={versions[-1]}")) as watch:
        leader = cluster.leader()
        leader.kill()
        cluster.wait_ready([server.name for server in cluster.others(leader.name)])
        secrets["late"] = b64(b"late")
        kubernetes.create_secret("late", secrets["late"])
        assert json.loads(watch.readline())["object"]["metadata"]["name"] == "late"

    kubernetes.process.kill()
    kubernetes.start()
    for query in ("?limit=500", ""):
        items = kubernetes.call(SECRETS + query)["items"]
        assert [item["metadata"]["name"] for item in items] == sorted(secrets)
        assert all(item["data"]["value"] == secrets[item["metadata"]["name"]] for item in items)


def test_client_certificate(harness):
    cluster = harness.new_cluster("kubernetes", size=1)
    certs = cluster.root / "certs"
    subprocess.run([harness.binary, "cert", certs, "n1", "--client", "kubernetes"], check=True, capture_output=True)
    cluster["n1"].flags.update(tls=certs / "n1", client_ca=certs / "client-ca.crt")
    cluster.client_ca = certs / "ca.crt"
    cluster.start().create_token("kubernetes", "--write", "*", "--write-keys", "*")
    files = certs / "clients" / "kubernetes"
    flags = [f"--etcd-cafile={certs}/ca.crt", f"--etcd-certfile={files}/tls.crt", f"--etcd-keyfile={files}/tls.key"]
    ApiServer(harness, cluster, *flags).start().create_secret("first")
    assert "/registry/secrets/default/first" in cluster.cli("kv", "get", "--prefix", "/registry/secrets/")
