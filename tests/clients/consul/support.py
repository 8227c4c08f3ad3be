"""Helpers that the suites `consul`, `dns` and `checks` share."""

from __future__ import annotations

import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

from prove.checks import assert_equal, poll, require
from prove.cluster import Cluster, child_env

from ..agent import Agent
from ..support import Response, request

TIMEOUT_S = 20.0


def own_agent(harness, cluster: Cluster, *flags, **options) -> closing[Agent]:
    """Starts an agent that is killed at the end of a `with` block."""
    return closing(Agent(harness, cluster.endpoints, *flags, **options).start())


def call(agent: Agent, method: str, path: str, body=None, headers: dict | None = None) -> Response:
    """Sends a request to `/v1/PATH` of the Consul API."""
    return request(SimpleNamespace(client_address=agent.address("consul")), method, f"/v1/{path}", body, headers)


def put(agent: Agent, path: str, body=None) -> None:
    """Sends a write that must succeed."""
    response = call(agent, "PUT", path, body)
    require(response.status == 200, f"{response}, want 200")


def register(agent: Agent, name: str, **fields) -> None:
    """Registers a service through the Consul API."""
    put(agent, "agent/service/register", {"Name": name, "Port": 8080, **fields})


def passing(agent: Agent, service: str) -> list[str]:
    """Returns the ids of the instances that pass their checks."""
    return sorted(entry["Service"]["ID"] for entry in call(agent, "GET", f"health/service/{service}?passing").ok())


def api(cluster: Cluster, method: str, path: str, body=None):
    """Sends a request that must succeed to `/v1/PATH` of a running node."""
    return request(next(server for server in cluster if server.alive), method, f"/v1/{path}", body).ok()


def add_instance(cluster: Cluster, path: str, address: str, port: int = 8080, namespace="default", **fields) -> None:
    """Registers the permanent instance `SERVICE/ID` through Roster's own API."""
    body = {"address": address, "ports": [{"name": "http", "number": port}], **fields}
    api(cluster, "PUT", f"services/{path}?permanent&namespace={namespace}", body)


def instances(cluster: Cluster, service: str) -> dict:
    """Returns the records of a service by id."""
    return {instance["key"]["id"]: instance for instance in api(cluster, "GET", f"services/{service}")["instances"]}


def statuses(cluster: Cluster, service: str) -> dict:
    """Returns the statuses of a service's instances by id."""
    return {id: instance["status"] for id, instance in instances(cluster, service).items()}


def wait_for(description: str, probe, expected, timeout_s: float = TIMEOUT_S) -> None:
    """Waits until `probe` returns `expected`."""
    poll(description, lambda: assert_equal(probe(), expected, "last result") or True, timeout_s)


def wait_for_statuses(cluster: Cluster, service: str, expected: dict) -> None:
    """Waits until a service has exactly the given instances and statuses."""
    wait_for(f"the statuses of {service}", lambda: statuses(cluster, service), expected)


def env_without_proxy(**extra) -> dict:
    """Returns the environment for a client that must connect directly."""
    return {name: value for name, value in child_env(**extra).items() if not name.lower().endswith("_proxy")}


class WebServer(ThreadingHTTPServer):
    """An HTTP server that responds with `status` and its own address, and counts its `requests`."""

    def __init__(self, address: str = "127.0.0.1", port: int = 0):
        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(self.server.status)
                self.send_header("content-length", str(len(address)))
                self.end_headers()
                self.wfile.write(address.encode())
                self.server.requests += 1

            def log_message(self, *_):
                pass

        super().__init__((address, port), Handler)
        self.status, self.requests = 200, 0
        self.url = f"http://{address}:{self.server_port}/health"
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def wait_for_requests(self, count: int) -> None:
        """Waits for `count` more requests."""
        total = self.requests + count
        poll(f"{count} more probes arrive", lambda: self.requests >= total, TIMEOUT_S)

    def handle_error(self, *_):
        pass  # A killed agent resets its connections.

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()
