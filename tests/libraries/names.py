"""Host names that resolve slowly, wrongly or not at all, and clusters that use them."""

import subprocess
import time
from pathlib import Path

import pytest

from prove.operations import replace_file
from prove.ports import free_port
from prove.runner import REPO_ROOT

# The time within which everything must work again once DNS is correct.
RECOVERY_S = 5
FAULTS = {"slow": {"delay_ms": 5000}, "failing": {"fails": True}, "hung": {"delay_ms": 600_000}}


class Resolver:
    """Decides how the names `*.test` resolve in all processes that the test starts."""

    def __init__(self, file):
        self._file = file
        self._addresses = {}

    def publish(self, addresses=(), delay_ms=0, fails=False):
        """Changes some addresses, and the duration and success of all lookups."""
        self._addresses.update(addresses)
        lines = [f"{name} {'-' if fails else ip} {delay_ms}\n" for name, ip in self._addresses.items()]
        replace_file(self._file, "".join(lines).encode())


@pytest.fixture
def resolver(tmp_path, monkeypatch):
    library = tmp_path / "test_resolver.so"
    subprocess.run(["cc", "-shared", "-fPIC", REPO_ROOT / "tests/harness/test_resolver.c", "-o", library], check=True)
    monkeypatch.setenv("LD_PRELOAD", str(library))
    monkeypatch.setenv("TEST_RESOLVER_FILE", str(tmp_path / "names"))
    return Resolver(tmp_path / "names")


class Network:
    """Hosts with the addresses 127.0.0.10 and up. All nodes have the same ports, so they can take each other's place.

    The test's own client of a node keeps its address.
    """

    def __init__(self):
        self.client_port, self.peer_port = free_port(), free_port()

    @staticmethod
    def name(server):
        return f"{server.name}.{server.cluster.root.name}.test"

    def endpoints(self, servers):
        return ",".join(f"{self.name(server)}:{self.client_port}" for server in servers)

    def place(self, servers, *hosts):
        """Moves the nodes to the numbered hosts, from their next start. Returns the new DNS records."""
        records = {}
        for server, host in zip(servers, hosts, strict=True):
            name, ip = self.name(server), f"127.0.0.{10 + host}"
            peers = {it.name: f"{self.name(it)}:{self.peer_port}" for it in server.cluster}
            server.flags.update(
                client_addr=f"{server.client_address},{ip}:{self.client_port}",
                client_advertise_addr=f"{name}:{self.client_port}",
                peer_addr=f"{ip}:{self.peer_port}",
                peer_advertise_addr=peers[server.name],
                initial_cluster=",".join(f"{peer}={address}" for peer, address in peers.items()),
                join=",".join(peers.values()) if len(peers) > 1 else None,
                insecure=True,
            )
            records[name] = ip
        return records

    def secure(self, cluster, directory):
        """Gives the nodes certificates for their names."""
        cluster.cli("cert", directory, *(f"{server.name}={self.name(server)}" for server in cluster))
        for server in cluster:
            server.flags["tls"] = directory / server.name
        cluster.client_ca = directory / "ca.crt"


@pytest.fixture
def network():
    return Network()


def holds_for(seconds, probe, expected=True):
    """Asserts that `probe` keeps returning the expected value."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        assert probe() == expected
        time.sleep(0.05)


def lookups_in_flight(process):
    """Returns the number of threads that a Rust program uses for lookups."""
    names = []
    for path in Path(f"/proc/{process.pid}/task").glob("*/comm"):
        try:
            names.append(path.read_text().strip())
        except OSError:
            continue
    return names.count("resolver")
