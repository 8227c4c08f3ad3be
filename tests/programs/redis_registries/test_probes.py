"""The commands with which clients and probes ask about the server and their connection."""

import time

import pytest

from clients.mounted import A, value_of
from clients.redis.support import connect

pytestmark = pytest.mark.full


def test_server_describes_itself(client):
    before = int(time.time())
    seconds, microseconds = client.time()
    assert before <= seconds + microseconds / 1e6 <= time.time()
    assert (client.role(), client.info("replication")["role"]) == (["master", 0, []], "master")


def test_size_counts_the_listed_keys(client):
    assert client.dbsize() == 0
    client.hset("service:a", A, value_of(A))
    assert client.dbsize() == len(client.keys()) > 0


def test_connection_has_an_id_and_a_name(agents, client):
    with connect(agents[0]) as other:
        assert client.client_id() == client.client_id() != other.client_id()
        client.client_setname("worker")
        assert (client.client_getname(), other.client_getname()) == ("worker", None)
    for options in (["SETNAME", "a"], ["AUTH", "default", "x", "SETNAME", "b"]):
        client.execute_command("HELLO", 2, *options)
        assert client.client_getname() == options[-1]
