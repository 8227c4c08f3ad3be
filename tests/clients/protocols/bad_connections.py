"""Checks that idle connections, slow connections and connections that send garbage don't affect other clients."""

from __future__ import annotations

import itertools
import re
import resource
import socket
import statistics
import struct
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import dns.message
from prove.checks import assert_equal, check, require

from ..agent import Agent, start_cluster
from ..readers import HOST, Readers
from ..support import mutate
from .workload import Workload

SILENT_CONNECTIONS = 500
SLOW_CONNECTIONS = 50
# The agent accepts at most 4,096 connections for each protocol.
FLOOD_CONNECTIONS = 4_200
READS = 100
MAX_SLOWDOWN_S = 0.05
MAX_GROWTH_MIB = 100


def framed(length_format: str, data: bytes) -> bytes:
    return struct.pack(length_format, len(data)) + data


DNS_QUERY = dns.message.make_query("counter.default.svc.roster", "SRV").to_wire()
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\x04\0\0\0\0\0"
# For each protocol: a handshake, a valid request, and the beginning of a request that claims to be huge.
MESSAGES = {
    "consul": (
        b"",
        b"GET /v1/health/service/counter HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"PUT /v1/agent/service/register HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2000000000\r\n\r\n{",
    ),
    "dns": (b"", framed(">H", DNS_QUERY), b"\xff\xff"),
    "redis": (
        b"*2\r\n$10\r\nPSUBSCRIBE\r\n$1\r\n*\r\n",
        b"*2\r\n$4\r\nPING\r\n$100\r\n" + b"x" * 100 + b"\r\n",
        b"*1000000000\r\n$500000000\r\n",
    ),
    "zookeeper": (
        framed(">i", struct.pack(">iqiq", 0, 0, 40_000, 0) + framed(">i", bytes(16))),
        framed(">i", struct.pack(">ii", 1, 8) + framed(">i", b"/services/counter") + b"\x01"),  # getChildren, watch
        b"\x7f\xff\xff\xff",
    ),
    "etcd": (HTTP2_PREFACE, b"\0\0\x08\x06\0\0\0\0\0" + bytes(8), b"\xff\xff\xff\x01\x04\0\0\0\x01"),  # PING; HEADERS
}


class Abuser(threading.Thread):
    """Misbehaves on many connections to each port until the end of the `with` block."""

    def __init__(self, ports: dict[str, int], rng):
        super().__init__(daemon=True)
        self.garbage_count = 0
        self._ports, self._rng = ports, rng
        self._sockets = ExitStack()
        self._slow: list = []
        self._stopping = threading.Event()

    def __enter__(self):
        for protocol, (handshake, request, huge) in MESSAGES.items():
            for _ in range(SILENT_CONNECTIONS):
                self._open(protocol)
            for _ in range(SLOW_CONNECTIONS):
                self._slow.append((self._open(protocol), itertools.chain(handshake, itertools.cycle(request))))
                self._open(protocol).sendall(handshake + huge)
            # This client sends requests until the buffers are full, and never reads a response.
            deaf = self._open(protocol)
            deaf.settimeout(0.5)
            with suppress(OSError):
                deaf.sendall(handshake + request * (16_000_000 // len(request)))
        self.start()
        return self

    def __exit__(self, *_):
        self._stopping.set()
        self.join()
        self._sockets.close()

    def _open(self, protocol: str) -> socket.socket:
        return self._sockets.enter_context(socket.create_connection((HOST, self._ports[protocol]), 10))

    def run(self):
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            for connection, data in itertools.cycle(self._slow):
                if self._stopping.wait(0.002):
                    return
                with suppress(OSError):  # The server may have closed the connection.
                    connection.send(bytes([next(data)]))
                udp.sendto(self._garbage(DNS_QUERY), (HOST, self._ports["dns"]))
                protocol = self._rng.choice(list(MESSAGES))
                handshake, request, _ = MESSAGES[protocol]
                with suppress(OSError), socket.create_connection((HOST, self._ports[protocol]), 10) as brief:
                    brief.sendall(self._garbage(handshake + request))
                    self.garbage_count += 1

    def _garbage(self, valid: bytes) -> bytes:
        return self._rng.choice([mutate(self._rng, valid), self._rng.randbytes(self._rng.randrange(2000))])


def memory_mib(process) -> float:
    return int(re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text()).group(1)) / 1024


def measure(workload: Workload) -> dict[str, list[float]]:
    """Returns the durations of the next reads of each protocol."""
    starts = {protocol: len(durations) for protocol, durations in workload.durations_s.items()}
    workload.wait_for_attempts(READS, *starts)
    workload.wait_for_progress()
    assert_equal(dict(workload.errors), {}, "failed requests")
    return {protocol: workload.durations_s[protocol][start:] for protocol, start in starts.items()}


def start_servers(harness) -> tuple:
    """Starts a cluster and an agent, and then allows this process to open many connections."""
    cluster = start_cluster(harness, "abused")
    agent = Agent(harness, cluster.endpoints).start()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    return cluster, cluster.leader(), agent


def assert_new_clients_are_served(agent: Agent, node) -> None:
    with Readers(agent, [node]) as readers:
        for protocol, read in readers.by_protocol.items():
            assert_equal(len(read("counter")), 1, f"instances that a new {protocol} client finds")


@check("bad-connections-mixed", expected_logs={"rejecting a ZooKeeper request": "some damaged requests are unsupported"})
def bad_connections_cost_others_nothing(harness):
    cluster, node, agent = start_servers(harness)
    with Readers(agent, [node]) as readers, Workload(cluster, readers) as workload:
        quiet = measure(workload)
        before_mib = [memory_mib(process) for process in (agent.process, node)]
        with Abuser({**agent.ports, "etcd": node.client_port}, harness.rng) as abuser:
            assert_new_clients_are_served(agent, node)
            abused = measure(workload)
            growth_mib = [memory_mib(process) - mib for process, mib in zip((agent.process, node), before_mib)]
            require(abuser.is_alive() and abuser.garbage_count >= READS, "too little garbage was sent")
    agent.close()
    cluster.close()
    require(max(growth_mib) < MAX_GROWTH_MIB, f"the agent and the node grew by {growth_mib} MiB")
    medians = {name: (statistics.median(quiet[name]), statistics.median(abused[name])) for name in quiet}
    summary = ", ".join(f"{name} {1000 * old:.1f} -> {1000 * new:.1f}" for name, (old, new) in medians.items())
    require(all(new - old < MAX_SLOWDOWN_S for old, new in medians.values()), f"median read times in ms: {summary}")
    return f"median ms: {summary}; the agent grew by {growth_mib[0]:.0f} MiB, the node by {growth_mib[1]:.0f} MiB"


@check("bad-connections-beyond-the-limit")
def silent_connections_cannot_fill_the_agent(harness):
    cluster, node, agent = start_servers(harness)
    with Readers(agent, [node]) as readers, Workload(cluster, readers) as workload:
        for port in agent.ports.values():
            with ExitStack() as flood:
                for _ in range(FLOOD_CONNECTIONS):
                    flood.enter_context(socket.create_connection((HOST, port), 10))
                assert_new_clients_are_served(agent, node)
                workload.wait_for_progress()
        assert_equal(dict(workload.errors), {}, "failed requests")
    return f"{FLOOD_CONNECTIONS} silent connections to each port of the agent"
