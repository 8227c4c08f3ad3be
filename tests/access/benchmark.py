"""Measures what a token costs a lookup at an agent. See `scripts/bench-tokens`.

Requests are pipelined on one connection, so that the agent limits the rate, and not this client.
"""

import argparse
import base64
import os
import socket
import statistics
import tempfile
import time
from contextlib import closing
from pathlib import Path

from clients.zookeeper.support import frame
from programs.zookeeper.wire import OPERATIONS, encode
from prove.runner import REPO_ROOT, Harness
from prove.stubs import generate_stubs

from .teams import Teams

PROTOCOLS = ("consul", "eureka", "redis", "zookeeper")
ADDRESSES = [f"10.0.0.{number}" for number in range(10, 20)]
BATCH = 100


class Reader:
    """Looks up one service again and again."""

    def __init__(self, agent, protocol, secret):
        self.session = agent.session(secret) if protocol == "zookeeper" else None
        self.socket = self.session.socket if self.session else connect(agent, protocol, secret)
        self.request = request(protocol, secret)
        # Each successful response has this text once.
        self.marker = b" 200 OK" if protocol in ("consul", "eureka") else f"{ADDRESSES[0]}:80".encode()
        self.time_batch()

    def time_batch(self):
        started, count, tail = time.perf_counter(), 0, b""
        self.socket.sendall(self.request * BATCH)
        while count < BATCH:
            received = self.socket.recv(1 << 18)
            assert received, "the agent closed the connection"
            data = tail + received
            count, tail = count + data.count(self.marker), data[1 - len(self.marker) :]
        return time.perf_counter() - started


def connect(agent, protocol, secret):
    connection = agent.teams.enter_context(socket.create_connection(("127.0.0.1", agent.ports[protocol]), 10))
    if protocol == "redis" and secret:
        connection.sendall(redis_command("AUTH", secret))
    return connection


def redis_command(name, argument):
    return f"*2\r\n${len(name)}\r\n{name}\r\n${len(argument)}\r\n{argument}\r\n".encode()


def request(protocol, secret):
    if protocol == "redis":
        return redis_command("HGETALL", "service:red-db")
    if protocol == "zookeeper":
        return frame(encode((1, OPERATIONS["getChildren"][0], "/services/red-db", False)))
    basic = base64.b64encode(f"app:{secret}".encode()).decode()
    path, header = {
        "consul": ("/v1/health/service/red-db", f"X-Consul-Token: {secret}\r\n"),
        "eureka": ("/eureka/apps/RED-DB", f"Authorization: Basic {basic}\r\n"),
    }[protocol]
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n{header if secret else ''}\r\n".encode()


def compare(readers, seconds):
    """Alternates between the two readers, so that other load affects both alike."""
    times, end = [], time.monotonic() + seconds
    while time.monotonic() < end:
        times.append([reader.time_batch() for reader in readers])
    without, with_token = (BATCH / statistics.fmean(column) for column in zip(*times, strict=True))
    return f"{100 * with_token / without:.0f} % of {without:,.0f}/s"


def measure(teams, seconds):
    for address in ADDRESSES:
        teams.add("red-db", address)
    agent, node = teams.agent("--anonymous", "write"), teams.cluster["n1"]
    print("| Protocol | The node runs | The node hangs |\n|---|---|---|")
    for protocol in PROTOCOLS:
        readers = [Reader(agent, protocol, secret) for secret in (None, teams.red)]
        running = compare(readers, seconds)
        node.pause()
        print(f"| {protocol} | {running} | {compare(readers, seconds)} |", flush=True)
        node.resume()
        teams.cluster.wait_ready()


def main():
    parser = argparse.ArgumentParser(prog="scripts/bench-tokens")
    parser.add_argument("--seconds", type=int, default=10)
    seconds = parser.parse_args().seconds
    if seconds < 1:
        parser.error("--seconds must be positive")
    with tempfile.TemporaryDirectory() as stubs, tempfile.TemporaryDirectory() as root:
        generate_stubs(REPO_ROOT / "proto", Path(stubs))
        with closing(Harness(os.environ["ROSTER_BIN"], Path(root), seed=1)) as harness, Teams(harness) as teams:
            measure(teams, seconds)


if __name__ == "__main__":
    main()
