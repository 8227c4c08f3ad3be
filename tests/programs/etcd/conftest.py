from contextlib import closing

import pytest

from prove.checks import poll
from prove.cluster import free_port

from ..outside import program, try_get
from .client import Client

SERVERS = ["roster", pytest.param("etcd", marks=pytest.mark.full)]


def start_servers(harness, kind, size):
    """Starts a cluster of Roster or etcd, and returns its processes by their client addresses."""
    if kind == "roster":
        return {server.client_address: server for server in harness.new_cluster(kind, size=size).start()}
    peers = {f"e{number}": f"http://127.0.0.1:{free_port()}" for number in range(size)}
    processes = {}
    for name, peer in peers.items():
        address = f"127.0.0.1:{free_port()}"
        flags = [f"--name={name}", f"--data-dir={harness.new_dir(name)}"]
        flags += [f"--listen-client-urls=http://{address}", f"--advertise-client-urls=http://{address}"]
        flags += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        flags += ["--initial-cluster=" + ",".join(map("=".join, peers.items()))]
        processes[address] = harness.new_process(name)
        processes[address].spawn([program("etcd"), *flags])
    poll("etcd is ready", lambda: all(try_get(f"http://{address}/health") for address in processes), 60)
    return processes


def shared_client(harness, kind):
    return harness.fixture(kind, lambda: Client(*start_servers(harness, kind, 1)))


@pytest.fixture(params=SERVERS)
def etcd(request, module_harness):
    """A client of a single node, of Roster or of etcd."""
    return shared_client(module_harness, request.param)


@pytest.fixture
def roster(module_harness):
    return shared_client(module_harness, "roster")


@pytest.fixture(params=SERVERS)
def two_nodes(request, harness):
    """A client of one node, and the process of the other."""
    (address, _), (_, other) = start_servers(harness, request.param, 2).items()
    with closing(Client(address)) as client:
        yield client, other


@pytest.fixture
def key(request):
    """A key that no other test uses."""
    return b"/" + request.node.name.encode()
