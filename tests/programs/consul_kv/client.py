"""A client for the KV store and the sessions of an agent or a real Consul."""

import base64
import json
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPMessage

from clients.agent import Agent


@dataclass
class Reply:
    status: int
    body: bytes
    headers: HTTPMessage

    @property
    def index(self):
        return int(self.headers["X-Consul-Index"])

    def json(self):
        assert self.status == 200, f"{self.status} {self.body[:300]}"
        return json.loads(self.body)


@dataclass
class Client:
    address: str
    token: str = ""
    timeout_s: float = 60

    def call(self, method, path, body=None):
        if isinstance(body, dict | list):
            body = json.dumps(body)
        with closing(HTTPConnection(self.address, timeout=self.timeout_s)) as connection:
            url = path if path.startswith("/") else f"/v1/{path}"
            connection.request(method, url, body, {"X-Consul-Token": self.token})
            response = connection.getresponse()
            return Reply(response.status, response.read(), response.headers)

    def put(self, key, value=""):
        return self.call("PUT", f"kv/{key}", value).json()

    def entry(self, key):
        reply = self.call("GET", f"kv/{key}")
        return None if reply.status == 404 else reply.json()[0]

    def session(self, **fields):
        return self.call("PUT", "session/create", fields).json()["ID"]

    def has_session(self, session):
        return bool(self.call("GET", f"session/info/{session}").json())

    def destroy(self, session):
        assert self.call("PUT", f"session/destroy/{session}").json()


def operation(verb, key, value="", **fields):
    return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(value.encode()).decode(), **fields}}


def start_agent(harness, cluster, *flags, name="host1"):
    """Returns an agent that serves keys, and its client."""
    agent = Agent(harness, cluster.endpoints, "--keys", *flags, name=name).start()
    return agent, Client(agent.address("consul"))
