"""A client for the service API of an agent or a real Consul, and a web server for their checks."""

import json
import threading
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import dns.message
import dns.query
import pytest

from clients.agent import Agent
from clients.consul.support import TIMEOUT_S, wait_for
from clients.support import request

from .outside import start_consul

# Tests that run against both systems show that their expectations are Consul's behaviour.
SYSTEMS = ["roster", pytest.param("consul", marks=pytest.mark.full)]
PASSING = {"TTL": "1h", "Status": "passing"}


@dataclass
class Api:
    client_address: str
    dns_address: str
    headers: dict[str, str] | None = None

    @classmethod
    def of(cls, agent):
        return cls(agent.address("consul"), agent.address("dns"))

    def call(self, method, path, body=None):
        return request(self, method, f"/v1/{path}", body, self.headers)

    def get(self, path):
        return self.call("GET", path).ok()

    def put(self, path, body=None):
        response = self.call("PUT", path, body)
        assert response.status == 200, str(response)

    def register(self, name, **fields):
        self.put("agent/service/register", {"Name": name, "Port": 8080, **fields})

    def ids(self, query):
        return [entry["Service"]["ID"] for entry in self.get(f"health/service/{query}")]

    def statuses(self, path):
        return {check["CheckID"]: check["Status"] for check in self.get(f"health/{path}")}

    def status(self, check_id):
        return self.get("agent/checks")[check_id]["Status"]

    def resolve(self, name, kind="A"):
        host, port = self.dns_address.split(":")
        response = dns.query.udp(dns.message.make_query(name, kind), host, TIMEOUT_S, int(port))
        return [str(record) for records in response.answer for record in records]


def start_agent(harness, cluster, *flags, name="host1"):
    return Api.of(Agent(harness, cluster.endpoints, *flags, name=name).start())


def start_system(harness, system):
    """Returns the API of the node host1, and one for reading. For Roster, the latter is that of another agent."""
    if system == "consul":
        api = Api(*start_consul(harness))
        return api, api
    cluster = harness.new_cluster("consul", size=1).start()
    return start_agent(harness, cluster), start_agent(harness, cluster, name="reader")


def eventually(probe, expected, timeout_s=TIMEOUT_S):
    wait_for("the expected result", probe, expected, timeout_s)


def pick(fields, names):
    return {name: fields.get(name) for name in names}


class Backend(ThreadingHTTPServer):
    """Responds with `statuses[path]` or 200, and keeps the last request for each path. Redirects lead to /target."""

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), BackendHandler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.statuses, self.requests = {}, {}
        self.address = f"127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def check(self, path, **fields):
        return {"HTTP": f"http://{self.address}{path}", "Interval": "1s", **fields}

    def handle_error(self, *_):
        pass  # Probes close their connections without reading the body.

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class BackendHandler(BaseHTTPRequestHandler):
    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        self.server.requests[self.path] = SimpleNamespace(method=self.command, headers=self.headers, body=body)
        self.send_response(self.server.statuses.get(self.path, 200))
        self.send_header("Location", "/target")
        self.end_headers()
        self.wfile.write(json.dumps(self.server.server_port).encode())

    do_GET = do_POST = respond

    def log_message(self, *_):
        pass
