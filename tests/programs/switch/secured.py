"""A Consul, an etcd and a Roster with TLS that refuse callers without credentials, and clients for them."""

import json
import shutil
import ssl
import subprocess
import uuid
from contextlib import closing
from http.client import HTTPConnection, HTTPSConnection

import grpc

from access.certificates import root_ca
from clients.etcd_keys import _stubs
from programs.importing import TIMEOUT_S, EtcdClient, until
from programs.outside import program
from prove.client import CHANNEL_OPTIONS
from prove.cluster import child_env, free_port
from prove.operations import Authority

MANAGEMENT_TOKEN = str(uuid.UUID(int=7))
RESTORE_LOGS = {"the cluster has been replaced": "the test restores a backup"}


def secured_roster(harness, size=3):
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("target", size=size))
    for server in cluster:
        server.flags["config"] = harness.repo_root / "cluster" / "mounts.toml"
    return cluster.start()


def back_up(cluster):
    cluster.cli("snapshot", "save", cluster.root / "backup")


def restore(cluster, *, is_empty=False):
    for server in cluster:
        server.kill()
        shutil.rmtree(server.data_dir)
    cluster["n1"].flags["restore"] = None if is_empty else cluster.root / "backup"
    cluster.start()


class ConsulClient:
    def __init__(self, address, token=None, ca=None):
        self.address, self.token, self.ca = address, token, ca

    def with_token(self, token):
        return ConsulClient(self.address, token, self.ca)

    def call(self, method, path, body=None):
        if self.ca:
            context = ssl.create_default_context(cafile=self.ca)
            connection = HTTPSConnection(self.address, timeout=TIMEOUT_S, context=context)
        else:
            connection = HTTPConnection(self.address, timeout=TIMEOUT_S)
        body = body if body is None or isinstance(body, str) else json.dumps(body)
        with closing(connection):
            connection.request(method, f"/v1/{path}", body, {"X-Consul-Token": self.token} if self.token else {})
            response = connection.getresponse()
            return response.status, response.read().decode()

    def ok(self, method, path, body=None):
        status, text = self.call(method, path, body)
        assert status == 200, f"{method} {path}: {status} {text}"
        return json.loads(text or "null")

    def answers(self, path):
        try:
            status, text = self.call("GET", path)
        except OSError:
            return False
        return status == 200 and json.loads(text)


class ConsulNode:
    """A Consul agent with the certificate that `consul tls cert create` has left in `authority`."""

    def __init__(self, harness, authority, name, certificate, settings):
        self.name, self.root = name, harness.new_dir(name)
        self.config_dir = self.root / "etc/consul.d"
        self.config_dir.mkdir(parents=True)
        for file in f"{certificate}.pem", f"{certificate}-key.pem", "consul-agent-ca.pem":
            shutil.copy(authority / file, self.config_dir)
        self.ports = {port: free_port() for port in ("http", "https", "dns", "server", "serf_lan")}
        ports = ", ".join(f"{port} = {number}" for port, number in self.ports.items())
        (self.config_dir / "consul.hcl").write_text(f"""
            node_name = "{name}"
            data_dir = "{self.root}/opt/consul"
            bind_addr = "127.0.0.1"
            disable_update_check = true
            ports {{ {ports}, serf_wan = -1 }}
            ca_file = "{self.config_dir}/consul-agent-ca.pem"
            cert_file = "{self.config_dir}/{certificate}.pem"
            key_file = "{self.config_dir}/{certificate}-key.pem"
            verify_outgoing = true
            verify_incoming_rpc = true
            acl = {{
              enabled = true
              default_policy = "deny"
              tokens {{
                master = "{MANAGEMENT_TOKEN}"
                agent = "{MANAGEMENT_TOKEN}"
              }}
            }}
            {settings}
        """)
        self.http = ConsulClient(f"127.0.0.1:{self.ports['http']}", MANAGEMENT_TOKEN)
        ca = self.config_dir / "consul-agent-ca.pem"
        self.https = ConsulClient(f"127.0.0.1:{self.ports['https']}", MANAGEMENT_TOKEN, ca)
        self.process = harness.new_process("consul")

    def start(self):
        self.process.spawn([program("consul"), "agent", "-config-dir", self.config_dir], child_env())
        return self

    def wait(self):
        until(f"{self.name} is in the catalog", lambda: self.http.answers(f"health/node/{self.name}?consistent"))
        until(f"{self.name} has ACLs", lambda: self.http.answers("acl/policies"))
        return self


class SecuredConsul:
    def __init__(self, harness, settings=""):
        self.harness, self.authority = harness, harness.new_dir("consul-ca")
        for arguments in ["ca", "create"], ["cert", "create", "-server"], ["cert", "create", "-client"]:
            subprocess.run([program("consul"), "tls", *arguments], cwd=self.authority, check=True, capture_output=True)
        self.ca = self.authority / "consul-agent-ca.pem"
        # Without this, a restart leaves the server alone until the other agents try it again.
        role = "server = true\nbootstrap = true\nrejoin_after_leave = true\nperformance { raft_multiplier = 1 }"
        self.server = ConsulNode(harness, self.authority, "server", "dc1-server-consul-0", f"{role}\n{settings}")
        self.api = self.server.start().wait().http

    def add_host(self, name):
        join = f'retry_join = ["127.0.0.1:{self.server.ports["serf_lan"]}"]'
        return ConsulNode(self.harness, self.authority, name, "dc1-client-consul-0", join).start()

    def restart(self):
        self.server.process.kill()
        self.server.start().wait()

    def create_token(self, name, rules):
        self.api.ok("PUT", "acl/policy", {"Name": name, "Rules": rules})
        return self.api.ok("PUT", "acl/token", {"Policies": [{"Name": name}]})


class EtcdLogin(grpc.UnaryUnaryClientInterceptor):
    """Logs in as etcd's own client does: before the first call, and again when the token has ended."""

    def __init__(self, channel, user, password):
        self.messages, services = _stubs()
        self.auth, self.user, self.password, self.token = services.AuthStub(channel), user, password, None

    def intercept_unary_unary(self, continuation, details, request):
        if self.token:
            outcome = continuation(details._replace(metadata=[("token", self.token)]), request)
            if outcome.code() != grpc.StatusCode.UNAUTHENTICATED:
                return outcome
        login = self.messages.AuthenticateRequest(name=self.user, password=self.password)
        self.token = self.auth.Authenticate(login, TIMEOUT_S, wait_for_ready=True).token
        return continuation(details._replace(metadata=[("token", self.token)]), request)


def etcd_client(address, ca, user=None, password=None):
    channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(ca.read_bytes()), CHANNEL_OPTIONS)
    return EtcdClient(address, grpc.intercept_channel(channel, EtcdLogin(channel, user, password)) if user else channel)


class SecuredEtcd:
    ROOT_PASSWORD = "the password of root"

    def __init__(self, harness, *flags):
        self.address, directory = f"127.0.0.1:{free_port()}", harness.new_dir("etcd")
        authority = root_ca(directory / "ca")
        self.ca, certificate = authority.path, authority.issue("etcd")
        url, peer = f"https://{self.address}", f"http://127.0.0.1:{free_port()}"
        self.command = [program("etcd"), "--data-dir", directory / "data", "--bcrypt-cost", "4", *flags]
        self.command += ["--cert-file", certificate.path, "--key-file", certificate.key]
        self.command += ["--listen-client-urls", url, "--advertise-client-urls", url, "--listen-peer-urls", peer]
        self.command += ["--initial-advertise-peer-urls", peer, "--initial-cluster", f"default={peer}"]
        self.process = harness.new_process("etcd")
        self.process.spawn(self.command, child_env())
        self.client().revision()
        self.login = []
        self.etcdctl("user", "add", f"root:{self.ROOT_PASSWORD}")
        self.etcdctl("user", "grant-role", "root", "root")
        self.etcdctl("auth", "enable")
        self.login = ["--user", f"root:{self.ROOT_PASSWORD}"]
        self.root = self.client("root", self.ROOT_PASSWORD)

    def client(self, user=None, password=None):
        return etcd_client(self.address, self.ca, user, password)

    def etcdctl(self, *arguments, stdin=b""):
        flags = ["--endpoints", f"https://{self.address}", "--cacert", self.ca, "--command-timeout", "60s", *self.login]
        subprocess.run(["etcdctl", *flags, *arguments], input=stdin, check=True, timeout=TIMEOUT_S)

    def restart(self):
        self.process.kill()
        self.process.spawn(self.command, child_env())
        self.root.revision()
