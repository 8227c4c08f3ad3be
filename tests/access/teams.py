"""A cluster that requires tokens, agents in front of it, and the clients of two teams."""

import base64
import json
import re
import ssl
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPSConnection
from typing import NamedTuple

from clients.agent import Agent
from clients.redis import support as redis_support
from clients.zookeeper import support as zookeeper_support
from programs.zookeeper.wire import Session

from .certificates import root_ca
from .token_support import TIMEOUT_S, closed_cluster

CLOSED = ("--anonymous", "none", "--dns-allow", "shared-*")


def grants_of(team):
    keys = [f"{team}/*", f"/zookeeper/nodes/{team}", f"/zookeeper/nodes/{team}/*", f"/redis/channels/{team}-*"]
    return ["--write", f"{team}-*", *(part for key in keys for part in ("--write-keys", key))]


class Teams(ExitStack):
    def __init__(self, harness, cluster=None):
        super().__init__()
        self.harness = harness
        self.cluster = cluster or closed_cluster(harness)
        self.directory = harness.new_dir("teams")
        self.agent_token = self.directory / "agent.token"
        self.agent_token.write_text(self.cluster.create_token("agent", "--write", "*", "--write-keys", "*"))
        self.red, self.blue = self.token("red"), self.token("blue", "blue")

    def token(self, name, team="red", *flags):
        return self.cluster.create_token(name, *grants_of(team), *flags)

    def adopt(self, name, secret):
        (self.directory / name).write_text(secret)
        self.token(name, "red", "--secret-file", str(self.directory / name))
        return secret

    def revoke(self, name):
        self.cluster.cli("auth", "token", "revoke", name)

    def add(self, service, address="10.0.0.1"):
        self.cluster.cli("register", service, "--address", address, "--port", "80", "--permanent")

    def tls_flags(self):
        """Issues the agents' certificate. `ca` is then the file that their clients trust."""
        root = root_ca(self.directory / "ca")
        self.ca = root.path
        return "--client-tls", root.issue("agent", usage="serverAuth").mount(self.directory / "tls")

    def agent(self, *flags, **options):
        agent = SharedAgent(self, "--token-file", self.agent_token, "--keys", *flags, **options)
        return self.enter_context(closing(agent)).start()


class Response(NamedTuple):
    status: int
    text: str
    headers: dict

    def json(self):
        assert self.status == 200, self.text
        return json.loads(self.text or "null")


class SharedAgent(Agent):
    """An agent with a client for each protocol. They use TLS while `ca` is set."""

    def __init__(self, teams, *flags, **options):
        super().__init__(teams.harness, teams.cluster.endpoints, *flags, eureka=True, **options)
        self.teams = teams
        self.ca = teams.ca if "--client-tls" in flags else None
        self._first_command = self._command

    def restart_with(self, *flags):
        self.close()
        self._command = [*self._first_command, *flags]
        self.start()

    def http(self, protocol):
        if not self.ca:
            return closing(HTTPConnection(self.address(protocol), timeout=TIMEOUT_S))
        context = ssl.create_default_context(cafile=self.ca)
        return closing(HTTPSConnection(self.address(protocol), timeout=TIMEOUT_S, context=context))

    def request(self, protocol, method, path, body, headers):
        headers = {"Content-Type": "application/json", "Accept": "application/json", **headers}
        with self.http(protocol) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return Response(response.status, response.read().decode(), response.headers)

    def consul(self, secret, method, path, body=None):
        path = path if path.startswith("/") else f"/v1/{path}"
        return self.request("consul", method, path, body, {"X-Consul-Token": secret} if secret else {})

    def eureka(self, secret, method, path, body=None):
        """Sends the header that Spring makes of `https://app:SECRET@` in its `defaultZone`."""
        headers = {"Authorization": "Basic " + base64.b64encode(f"app:{secret}".encode()).decode()} if secret else {}
        return self.request("eureka", method, path if path.startswith("/") else f"/eureka/{path}", body, headers)

    def redis(self, secret, protocol=2):
        tls = {"ssl": True, "ssl_ca_certs": self.ca} if self.ca else {}
        return self.teams.enter_context(redis_support.connect(self, protocol, password=secret, **tls))

    def kazoo(self, secret, timeout_s=30):
        options = {"use_ssl": True, "ca": str(self.ca)} if self.ca else {}
        if secret:
            options["auth_data"] = [("digest", f"app:{secret}")]
        return self.teams.enter_context(zookeeper_support.connect(self, timeout_s=timeout_s, **options))

    def session(self, secret=None, kind=Session):
        session = self.teams.enter_context(closing(kind(self.address("zookeeper"))))
        if secret:
            assert add_auth(session, secret) == "OK"
        return session

    def anonymous_calls(self):
        page = self.consul(None, "GET", "/metrics").text
        counts = re.findall(r'^roster_agent_anonymous_calls_total{protocol="(\w+)"} (\d+)', page, re.MULTILINE)
        return {protocol: int(count) for protocol, count in counts}


def add_auth(session, secret):
    return session.call("auth", 0, "digest", f"app:{secret}").error
