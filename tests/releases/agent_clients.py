"""Connects the usual clients of Redis and ZooKeeper to an agent."""

from collections.abc import Iterator
from contextlib import contextmanager

from kazoo.client import KazooClient
from redis import Redis

from clients.agent import Agent

TIMEOUT_S = 30


def redis_client(agent: Agent, database: int = 0) -> Redis:
    return Redis("127.0.0.1", agent.ports["redis"], database, socket_timeout=TIMEOUT_S, decode_responses=True)


@contextmanager
def zookeeper_client(agent: Agent) -> Iterator[KazooClient]:
    client = KazooClient(agent.address("zookeeper"), TIMEOUT_S)
    client.start(TIMEOUT_S)
    try:
        yield client
    finally:
        client.stop()
        client.close()
