"""Checks the age that an agent reports while its node's messages are delayed."""

from __future__ import annotations

import queue
import socket
import threading
import time
from contextlib import closing, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer

from prove.checks import check, poll, require

from ..agent import Agent
from ..consul.support import add_instance, call
from ..mounted import OUTAGE_LOGS, TIMEOUT_S

# The delay is below the agent's timeout for a silent watch, and well above the age of a healthy node.
DELAY_S = 1.5
AGE_RESOLUTION_S = 0.001


def forward(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    """Delivers each chunk `delay_s` after it has arrived, until `source` is closed."""
    chunks = queue.SimpleQueue()

    def deliver():
        with suppress(OSError):
            for due_at, data in iter(chunks.get, None):
                time.sleep(max(0, due_at - time.monotonic()))
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)

    threading.Thread(target=deliver, daemon=True).start()
    with suppress(OSError):
        while data := source.recv(1 << 16):
            chunks.put((time.monotonic() + delay_s, data))
    chunks.put(None)


class SlowLink(ThreadingTCPServer):
    """A proxy for a port that delays the responses."""

    daemon_threads = True

    def __init__(self, port: int):
        class Handler(BaseRequestHandler):
            def handle(self):
                with socket.create_connection(("127.0.0.1", port)) as upstream:
                    threading.Thread(target=forward, args=(upstream, self.request, DELAY_S), daemon=True).start()
                    forward(self.request, upstream, 0)

        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


def assert_age_covers_write(cluster, agent: Agent, service: str) -> None:
    """Registers a service. Until the agent lists it, the agent's age must be at least that of the write."""
    add_instance(cluster, f"{service}/a", "10.0.0.1")
    written_at, samples = time.monotonic(), []

    def is_listed():
        real_s = time.monotonic() - written_at
        response = call(agent, "GET", f"catalog/service/{service}")
        samples.append((real_s, int(response.headers["X-Consul-LastContact"]) / 1000))
        return response.ok()

    poll("the agent lists the service", is_listed, TIMEOUT_S)
    for real_s, age_s in samples[:-1]:
        require(age_s + AGE_RESOLUTION_S >= real_s, f"the age is {age_s} s, but a write of {real_s:.3f} s is missing")


@check("slow-link", expected_logs=OUTAGE_LOGS)
def age_includes_the_time_in_transit(harness):
    with closing(harness.new_cluster("slow-link", size=1)) as cluster, SlowLink(cluster["n1"].client_port) as link:
        cluster["n1"].flags["client_advertise_addr"] = link.address
        cluster.start()
        with closing(Agent(harness, link.address).start()) as agent:
            for service in "abc":
                assert_age_covers_write(cluster, agent, service)
    return f"no age was too low with a delay of {DELAY_S} s"
