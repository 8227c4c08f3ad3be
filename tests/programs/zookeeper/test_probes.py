"""What old clients, exporters and readiness probes get from the agent."""

import socket
import struct
from contextlib import closing

import pytest

from clients.agent import Agent
from clients.mounted import TIMEOUT_S, A, add_instance
from clients.zookeeper.support import frame
from programs.outside import try_get
from prove.checks import poll

from .wire import OPEN_ACL, PERSISTENT, Session

pytestmark = pytest.mark.full


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("probes", size=1).start()


@pytest.fixture
def agent(harness, cluster):
    return Agent(harness, cluster.endpoints, "--keys").start()


def exchange(agent, request, size=-1):
    with socket.create_connection(("127.0.0.1", agent.ports["zookeeper"]), TIMEOUT_S) as connection:
        connection.sendall(request)
        with connection.makefile("rb") as response:
            return response.read(size)


def fields(agent, command, separator):
    return dict(line.split(separator) for line in exchange(agent, command).decode().splitlines())


@pytest.mark.parametrize("session_id", [0, 7], ids=["new", "expired"])
def test_handshake_has_the_read_only_flag_only_if_the_client_sent_it(agent, session_id):
    request = struct.pack("!iqiqi16x", 0, 0, 10_000, session_id, 16)
    assert [int.from_bytes(exchange(agent, frame(request + flag), 4)) for flag in (b"", b"\0")] == [36, 37]


def test_monitoring_commands_report_the_counts(cluster, agent):
    add_instance(cluster, "web", "a", A)
    with closing(Session(agent.address("zookeeper"))) as session:
        session.ok("create", "/config", b"", OPEN_ACL, PERSISTENT)
        expected = {"zk_server_state": "standalone", "zk_num_alive_connections": "2", "zk_znode_count": "3"}
        assert fields(agent, b"mntr", "\t").items() >= expected.items()
    assert fields(agent, b"srvr", ": ")["Node count"] == "3"
    assert fields(agent, b"conf", "=")["clientPort"] == str(agent.ports["zookeeper"])


def test_agent_is_ready_once_it_has_all_nodes(agent):
    with closing(Session(agent.address("zookeeper"))) as session:
        for batch in range(50):
            session.ok("multi", *[("create", f"/{batch}-{it}", b"", OPEN_ACL, PERSISTENT) for it in range(200)])
    agent.close()
    agent.start(wait=False)
    poll("the agent is ready", lambda: try_get(f"http://{agent.address('consul')}/readyz"), 60, 0.01)
    assert fields(agent, b"srvr", ": ")["Node count"] == "10001"
