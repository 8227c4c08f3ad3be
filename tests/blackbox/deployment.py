"""What all deployments of Roster share: tokens, certificates, and the search for the leader.

A deployment can `start`, `kill`, `restart`, `pause`, `resume`, `isolate` and `reconnect` a server, and `wipe` a node.
"""

import ssl
from contextlib import closing
from http.client import HTTPException, HTTPSConnection

import grpc

from prove.checks import CheckFailed, poll, require
from prove.cluster import run_cli
from prove.stubs import pb

from .connections import HOST, SERVICE, Credentials, Grpc, ZooKeeper

# The check asserts no time. This limit only ends a run that is stuck.
PATIENCE_S = 120
NODES = ("n1", "n2", "n3")
ZNODES = f"{ZooKeeper.KEY_PREFIX}/{SERVICE}"
GRANTS = {
    "agent": ["--write=*", "--write-keys=*"],
    "clients": [f"--write={SERVICE}", *(f"--write-keys={keys}" for keys in (f"{SERVICE}/*", ZNODES, f"{ZNODES}/*"))],
}


class RosterDeployment:
    """Three nodes with TLS and tokens, and a closed agent."""

    is_roster = True
    nodes = NODES

    def __init__(self, binary):
        self.binary = binary
        self.admin = self.credentials = None
        self.token_generation = 0

    def cli(self, *arguments):
        endpoints = ",".join(f"{HOST}:{self.port(node, 'grpc')}" for node in self.nodes)
        options = ["--ca", self.admin.ca, "--timeout", "50s"]
        result = run_cli(self.binary, endpoints, *arguments, *options, timeout_s=PATIENCE_S, token=self.admin.token)
        require(result.returncode == 0, f"`roster {' '.join(arguments)}` has failed: {result.stderr.strip()}")
        return result.stdout.strip()

    def issue_tokens(self):
        """Gives the agent and the clients new tokens."""
        self.token_generation += 1
        tokens = {
            holder: self.cli("auth", "token", "create", f"{holder}-{self.token_generation}", *grants)
            for holder, grants in GRANTS.items()
        }
        self.install_agent_token(tokens["agent"])
        self.credentials = Credentials(self.admin.ca, tokens["clients"])

    def rotate_tokens(self):
        old = self.credentials
        self.issue_tokens()
        for holder in GRANTS:
            self.cli("auth", "token", "revoke", f"{holder}-{self.token_generation - 1}")
        self.wait_until_rejected(old)

    def wait_until_rejected(self, credentials):
        """Waits until each node and the agent reject a token, or callers without one."""

        def is_rejected(node):
            with closing(Grpc(self.port(node, "grpc"), credentials)) as connection:
                if not credentials.token:
                    connection.metadata = []
                try:
                    connection.read("probe", stale=False)
                except grpc.RpcError as error:
                    return error.code() == grpc.StatusCode.UNAUTHENTICATED
            return False

        for node in self.nodes:
            poll(f"{node} rejects the caller", lambda node=node: is_rejected(node), PATIENCE_S)
        path = f"/v1/kv/{SERVICE}/probe"
        poll("the agent rejects the caller", lambda: self.status("agent", path, credentials.token) == 403, PATIENCE_S)

    def rotate_certificates(self):
        def served(server):
            try:
                return ssl.get_server_certificate((HOST, self.port(server, "consul")), timeout=10)
            except OSError as error:
                raise CheckFailed(f"no handshake with {server}: {error}") from None

        old = {server: served(server) for server in (*self.nodes, "agent")}
        self.renew_certificates()
        for server in old:
            poll(f"{server} has a new certificate", lambda it=server: served(it) != old[it], PATIENCE_S, 0.2)
        # This makes the clients reconnect.
        self.credentials = Credentials(self.credentials.ca, self.credentials.token)

    def status(self, server, path, token=None):
        """Returns the status of an HTTP request, or None if there is no response."""
        context = ssl.create_default_context(cafile=self.admin.ca)
        with closing(HTTPSConnection(HOST, self.port(server, "consul"), timeout=10, context=context)) as connection:
            try:
                connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
                return connection.getresponse().status
            except (OSError, HTTPException):
                return None

    def is_voter(self, node):
        return self.status(node, "/readyz?voter") == 200

    def is_leader(self, node):
        with closing(Grpc(self.port(node, "grpc"), self.admin)) as connection:
            try:
                method = pb.ClusterStub(connection.channel).GetNodeStatus
                return connection.call(method, pb.GetNodeStatusRequest()).role == "leader"
            except grpc.RpcError:
                return False
