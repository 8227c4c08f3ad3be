"""A cluster with tokens, and a caller of the service `greeter` for each kind of client."""

import functools
import shutil
import sys
from contextlib import ExitStack, closing, contextmanager

from clients.agent import Agent
from clients.mesh import Caller, Mesh
from clients.support import lock_out_anonymous_callers, start_tls_cluster
from clients.tokens.support import ca_file, token_file
from libraries.drivers import library_env
from libraries.go_tools import with_grpc
from libraries.test_rolling import CALLERS
from prove.ports import free_port
from prove.runner import REPO_ROOT

HAPROXY_CONFIG = """\
defaults
    mode http
    timeout connect 10s
    timeout client 60s
    timeout server 60s
resolvers roster
    nameserver agent {dns}
    accepted_payload_size 8192
listen greeter
    bind 127.0.0.1:{port} proto h2
    server-template greeter 10 _grpc._tcp.greeter.default.svc.roster resolvers roster init-addr none proto h2
"""


class Callers:
    def __init__(self, mesh, cleanup):
        self.mesh, self.cleanup = mesh, cleanup

    @functools.cached_property
    def agent(self):
        flags = ["--token-file", self.mesh.token_file, "--anonymous", "read"]
        agent = Agent(self.mesh.harness, self.mesh.cluster.endpoints, *flags, protocols=["dns"])
        return self.cleanup.enter_context(closing(agent)).start()

    @functools.cached_property
    def go_program(self):
        directory = self.mesh.harness.new_dir("go")
        with_grpc(directory)("build", "-o", directory / "greeter", "./rostergrpc/internal/cmd/greeter")
        return directory / "greeter"

    def start(self, *kinds):
        return [self._start(kind) for kind in kinds]

    def _start(self, kind):
        match kind:
            case "xDS":
                return self.mesh.start_xds_caller("greeter")
            case "Envoy":
                return self.mesh.start_proxy_caller(kind, self.mesh.start_envoy("greeter").port)
            case "HAProxy":
                return self._start_haproxy()
            case "DNS":
                return self._spawn(kind, [sys.executable, "-m", "traffic.srv_caller", self.agent.ports["dns"]])
            case "Go":
                return self._spawn(kind, [self.go_program, "report", "raw", "greeter"])
            case "Go HTTP":
                return self._spawn("Go", [self.go_program, "report", "http", "greeter"])
        return self._spawn(kind, CALLERS[kind])

    def _spawn(self, name, command):
        token = self.mesh.token_file.read_text().strip()
        process = self.mesh.harness.new_process(name)
        self.cleanup.callback(process.kill)
        env = library_env(ROSTER_ENDPOINTS=self.mesh.cluster.endpoints, ROSTER_TOKEN=token, no_proxy="*")
        process.spawn(command, env, REPO_ROOT / "tests")
        return Caller(name, process)

    def _start_haproxy(self):
        port, config = free_port(), self.mesh.harness.new_dir("haproxy") / "haproxy.cfg"
        config.write_text(HAPROXY_CONFIG.format(dns=self.agent.address("dns"), port=port))
        self._spawn("haproxy", [shutil.which("haproxy") or "/usr/sbin/haproxy", "-db", "-f", config])
        return self.mesh.start_proxy_caller("HAProxy", port)


@contextmanager
def closed_mesh(harness):
    """Yields a mesh whose callers may only read, and whose greeters may only write services."""
    cluster = lock_out_anonymous_callers(start_tls_cluster(harness)[0])
    with Mesh(harness, cluster, cluster.follower().client_address) as mesh, ExitStack() as cleanup:
        mesh.ca_file, mesh.token_file = ca_file(cluster), cluster.root / "caller.token"
        # gRPC only sends a token that looks like a JWT.
        mesh.token_file.write_text(f"roster_caller.eyJleHAiOjQxMDI0NDQ4MDB9.{'5a' * 32}")
        cluster.create_token("caller", "--read", "*", "--secret-file", mesh.token_file)
        mesh.greeter_options = ["--token-file", token_file(cluster, "greeter", "--write", "*")]
        yield mesh, Callers(mesh, cleanup)
