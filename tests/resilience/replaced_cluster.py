"""A cluster that is replaced under its clients, with two agents, and a datacenter that mirrors it.

The old cluster holds the version SAVED at its backup, and then LOST. Each kind of new cluster holds SAVED.
"""

import json
import shutil
import ssl
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPSConnection
from types import SimpleNamespace

import grpc

from access.certificates import root_ca
from access.teams import SharedAgent, add_auth
from datacenters.sites import Site
from programs.etcd.client import Client
from programs.zookeeper.wire import Session
from prove.checks import poll
from prove.cluster import child_env
from prove.ports import free_port

SAVED, LOST = 1001, 1002
TIMEOUT_S = 20
SESSIONS_PER_AGENT = 8


class Deployment(ExitStack):
    """The new cluster's `kind` is `restored`, or it starts empty and ends at a `lower`, an `equal` or a `higher`
    revision. In the last two, SAVED has the same revisions that LOST had.

    If it `is_closed`, all clients present `secret`, and all but ZooKeeper's use TLS."""

    def __init__(self, harness, kind, is_closed):
        super().__init__()
        self.kind = kind
        self.has_old_revisions = kind in ("equal", "higher")
        self.harness = harness
        self.directory = harness.new_dir("deployment")
        self.secret = "a-secret-that-both-clusters-accept-0123456789" if is_closed else None
        self.token_file = self.directory / "token"
        self.token_file.write_text(self.secret or "")
        self.west, self.east = (Site(harness, name, 1, is_closed) for name in ("west", "east"))
        self.callback(self.west.cluster.close)
        self.callback(self.east.cluster.close)
        self.address = self.west.server.client_address

    def start(self):
        self._start_west()
        self._write(SAVED)
        remote = {"ca": self.west.cluster.client_ca, "token-file": self.token_file} if self.secret else {}
        self.east.remotes["west"] = {"endpoints": [self.address], **remote}
        self.east.start()
        self._create_token(self.east)
        self.agent = self._start_agent(self.west, "a", "--keys")
        self.agent_without_keys = self._start_agent(self.west, "b")
        self.remote_agent = self._start_agent(self.east, "c")
        # The backup has their leases.
        agents = (self.agent, self.agent_without_keys)
        self.sessions = {agent: [self._open_session(agent) for _ in range(SESSIONS_PER_AGENT)] for agent in agents}
        self.west.cluster.cli("snapshot", "save", self.directory / "backup")

        self.consul_session = self.consul(self.agent, "PUT", "session/create", {"TTL": "1h"}).json()["ID"]
        self._revision_before_lost_writes = self.west.position().revision
        self._write(LOST)
        self._lost_revision = self.west.position().revision
        self.east.wait_for(self.west)
        for agent in agents:
            self.consul(agent, "GET", "catalog/services?consistent").json()
        self._wait_for_agent(self.remote_agent, LOST)
        return self

    def _start_west(self):
        self.west.cluster.token = None
        self.west.start()
        self._create_token(self.west)

    def _create_token(self, site):
        if self.secret:
            site.cluster.create_token("app", "--write", "*", "--write-keys", "*", "--secret-file", self.token_file)

    def _start_agent(self, site, name, *flags):
        ca = None
        if self.secret:
            root = root_ca(self.directory / name)
            ca, tls = root.path, root.issue("agent", usage="serverAuth").mount(self.directory / name / "tls")
            flags += ("--ca", site.cluster.client_ca, "--token-file", self.token_file, "--anonymous", "none")
            flags += ("--client-tls", tls, "--tls-optional")
        owner = SimpleNamespace(harness=self.harness, cluster=site.cluster, ca=ca, enter_context=self.enter_context)
        agent = SharedAgent(owner, *flags, name=name, protocols=("consul", "redis", "zookeeper"))
        return self.enter_context(closing(agent)).start()

    def _open_session(self, agent):
        session = self.enter_context(closing(Session(agent.address("zookeeper"))))
        self.log_in(session)
        return session

    def _write(self, version):
        """Writes one version of the data, and removes the other."""
        other = SAVED + LOST - version
        with self.etcd() as etcd:
            etcd.call("DeleteRange", self.metadata, key=f"only/{other}".encode())
            for key in ("app/db", f"only/{version}", "/zookeeper/nodes/config"):
                etcd.call("Put", self.metadata, key=key.encode(), value=str(version).encode())
        self.west.remove(f"only-{other}/a")
        self.west.add(f"only-{version}/a")
        self.west.add("fixed/a", metadata={"version": str(version)})
        self.west.add("web/a", version)

    def _raise_revision(self, revision):
        with self.etcd() as etcd:
            while self.west.position().revision < revision:
                etcd.call("Put", self.metadata, key=b"other", value=b"")

    def replace(self):
        server, last_revision = self.west.server, self.west.position().revision
        if self.kind == "restored":
            self.west.restore(self.directory / "backup")
        else:
            server.kill()
            shutil.rmtree(server.data_dir)
            # No client may see these writes happen.
            port, server.client_port = server.client_port, free_port()
            self._start_west()
            if self.has_old_revisions:
                self._write(LOST)
                self._raise_revision(self._revision_before_lost_writes)
            self._write(SAVED)
            if self.kind == "higher":
                self._raise_revision(last_revision + 1)
            difference = self.west.position().revision - self._lost_revision
            assert {"lower": difference < 0, "equal": difference == 0, "higher": difference > 0}[self.kind]
            server.kill()
            server.client_port = port
            self.west.start()
        for agent in (self.agent, self.agent_without_keys, self.remote_agent):
            self._wait_for_agent(agent, SAVED)
        self.new_agent = self._start_agent(self.west, "d", "--keys")

    def _wait_for_agent(self, agent, version):
        path = "catalog/service/web?dc=west&stale"
        poll(f"{agent.name} has {version}", lambda: f":{version}" in self.consul(agent, "GET", path).text, TIMEOUT_S)

    @property
    def metadata(self):
        return [("authorization", f"Bearer {self.secret}")] if self.secret else []

    def consul(self, agent, method, path, body=None):
        return agent.consul(self.secret, method, path, body)

    def log_in(self, session):
        assert not self.secret or add_auth(session, self.secret) == "OK"

    def etcd(self):
        ca = self.west.cluster.client_ca
        credentials = ca and grpc.ssl_channel_credentials(ca.read_bytes())
        # A shared connection would still be backing off from the outage.
        return closing(Client(self.west.server.client_address, {"grpc.use_local_subchannel_pool": 1}, credentials))

    def http(self, method, path, body=None, **headers):
        """Returns the node's response, whose body may be a stream."""
        connection = HTTPConnection(self.address, timeout=TIMEOUT_S)
        if self.secret:
            context = ssl.create_default_context(cafile=self.west.cluster.client_ca)
            connection = HTTPSConnection(self.address, timeout=TIMEOUT_S, context=context)
        headers = {"connection": "close", "content-type": "application/json", **dict(self.metadata), **headers}
        connection.request(method, path, body and json.dumps(body), headers)
        return connection.getresponse()

    def run(self, *arguments):
        """Starts a `roster` command in the background."""
        process = self.harness.new_process(arguments[0])
        variables = self.west.variables | ({"ROSTER_TOKEN": self.secret} if self.secret else {})
        process.spawn([self.harness.binary, *arguments], child_env(**variables))
        self.callback(process.kill)
        return process
