"""Helpers that the Redis and ZooKeeper suites share. They name an instance by its address, such as `10.0.0.1:80`."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import sys
from contextlib import contextmanager
from pathlib import Path

from prove.checks import CheckFailed, assert_equal, poll, require
from prove.cluster import Cluster
from prove.logs import AGENT_OUTAGE_LOGS, NO_QUORUM_LOGS

from .support import request

A, B, C = "10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"
OUTAGE_LOGS = {**AGENT_OUTAGE_LOGS, **NO_QUORUM_LOGS}
PROGRAMS = Path(__file__).parent / "programs"
TIMEOUT_S = 20


def pythons() -> list:
    """Returns the interpreters that have the oldest and the newest clients."""
    return [Path(os.environ["ROSTER_OLD_VENV"]) / "bin" / "python", sys.executable]


def call(cluster: Cluster, method: str, path: str, body=None):
    """Sends a request to any running node, and returns the JSON response."""
    return request(next(server for server in cluster if server.alive), method, path, body).ok()


def add_instance(cluster: Cluster, service: str, id: str, address: str, lifetime: str = "permanent", **fields) -> None:
    """Registers an instance through Roster's own API."""
    host, port = address.split(":")
    body = {"address": host, "ports": [{"name": "http", "number": int(port)}], **fields}
    call(cluster, "PUT", f"/v1/services/{service}/{id}?{lifetime}", body)


def records(cluster: Cluster, service: str) -> dict:
    """Returns the instances that Roster's own API lists, by id."""
    return {record["key"]["id"]: record for record in call(cluster, "GET", f"/v1/services/{service}")["instances"]}


def wait_for(description: str, read, expected) -> None:
    """Waits until `read` returns `expected`."""
    poll(description, lambda: assert_equal(read(), expected, "last value") or True, TIMEOUT_S)


def wait_for_ids(cluster: Cluster, service: str, *ids: str) -> None:
    """Waits until Roster's own API lists exactly these instances."""
    wait_for(f"instances of {service}", lambda: sorted(records(cluster, service)), sorted(ids))


def kill_each_node(cluster: Cluster) -> None:
    """Kills and restarts one node after the other, which includes the leader and the node that an agent uses."""
    for server in cluster:
        server.kill()
        cluster.wait_ready([other.name for other in cluster.others(server.name)])
        cluster.heal()


def endpoint(value: bytes | str) -> str:
    """Returns the address in a value of the default mounts."""
    return "{host}:{port}".format(**json.loads(value))


def value_of(address: str, **members) -> str:
    """Returns a value for the default mounts."""
    host, port = address.split(":")
    return json.dumps({"host": host, "port": int(port), "timestamp": 1.5, **members})


@contextmanager
def raises(error_type, description: str, text: str = ""):
    """Asserts that the block raises `error_type` with a message that contains `text`."""
    try:
        yield
    except error_type as error:
        require(text in str(error), f"{description}: got the error {str(error)!r}, want one with {text!r}")
    else:
        raise CheckFailed(f"{description} succeeded, want {error_type.__name__}")


def send_until_closed(port: int, data: bytes) -> bytes:
    """Sends `data` on a new connection, asserts that the server closes it, and returns the response."""
    response = b""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
        try:
            connection.sendall(data)
            while chunk := connection.recv(65536):
                response += chunk
        except ConnectionError:
            pass  # The server closed the connection before it had read everything.
        except TimeoutError:
            raise CheckFailed(f"the connection is still open after {data[:60]!r}") from None
    return response


class Program:
    """A running program that prints a line `peers: JSON` for each list of addresses that it discovers."""

    def __init__(self, harness, name: str, *command):
        self.name = name
        self.process = harness.new_process(name)
        self.process.spawn(command)

    def printed(self, label: str) -> list[str]:
        """Returns the values of the lines `LABEL: VALUE`."""
        return re.findall(rf"^{label}: (.*)\n", self.process.output(), re.MULTILINE)

    def wait_for_peers(self, *addresses: str) -> None:
        """Waits until the program's latest list has exactly these addresses."""

        def latest():
            require(self.process.alive, f"the program exited: {self.process.output()[-250:]}")
            return [json.loads(line) for line in self.printed("peers")[-1:]]

        wait_for(f"peers of {self.name}", latest, [sorted(addresses)])

    def stop(self) -> None:
        """Stops the program with SIGTERM, and asserts that it succeeds."""
        self.process.signal(signal.SIGTERM)
        require(self.process.wait(TIMEOUT_S) == 0, f"{self.name} failed: {self.process.output()[-250:]}")
