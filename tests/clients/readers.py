"""Lists the ports of a service's instances through each protocol, with the default mounts.

Import `clients.etcd` first.
"""

from __future__ import annotations

import itertools
import json
import logging
from typing import Callable

import consul
import dns.exception
import dns.message
import dns.query
import dns.rcode
import etcd3
import redis
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss, SessionExpiredError
from kazoo.handlers.threading import KazooTimeoutError
from prove.checks import require
from prove.client import CHANNEL_OPTIONS
from redis.backoff import NoBackoff
from redis.retry import Retry

from .agent import Agent

HOST = "127.0.0.1"
READ_TIMEOUT_S = 2
# The errors that mean "try again".
TEMPORARY_ERRORS = (
    OSError,
    EOFError,
    consul.ConsulException,
    dns.exception.Timeout,
    etcd3.exceptions.ConnectionFailedError,
    etcd3.exceptions.ConnectionTimeoutError,
    redis.ConnectionError,
    redis.TimeoutError,
    redis.exceptions.TryAgainError,
    ConnectionLoss,
    SessionExpiredError,
    KazooTimeoutError,
)
logging.getLogger("kazoo").setLevel(logging.CRITICAL)


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


class Readers:
    """A client of each protocol. etcd reads go to the given nodes in turn."""

    def __init__(self, agent: Agent, servers):
        self._dns_port = agent.ports["dns"]
        self._consul = consul.Consul(HOST, agent.ports["consul"])
        options = {"socket_timeout": READ_TIMEOUT_S, "retry": Retry(NoBackoff(), 0), "decode_responses": True}
        self._redis = redis.Redis(HOST, agent.ports["redis"], **options)
        self._zookeeper = KazooClient(agent.address("zookeeper"), connection_retry={"max_tries": -1, "max_delay": 0.2})
        self._zookeeper.start()
        options = {"timeout": READ_TIMEOUT_S, "grpc_options": CHANNEL_OPTIONS}
        self._etcd = [etcd3.client(HOST, server.client_port, **options) for server in servers]
        self._next_etcd = itertools.cycle(self._etcd)
        self.by_protocol: dict[str, Callable[[str], list[int]]] = {
            "Consul": self._read_consul,
            "DNS": lambda service: self._read_dns(service, dns.query.udp),
            "DNS over TCP": lambda service: self._read_dns(service, dns.query.tcp),
            "etcd": self._read_etcd,
            "ZooKeeper": self._read_zookeeper,
            "Redis hash": lambda service: [port_of(field) for field in self._redis.hgetall(f"service:{service}")],
            "Redis sorted set": self._read_sorted_set,
        }

    def _read_consul(self, service: str) -> list[int]:
        return [entry["Service"]["Port"] for entry in self._consul.health.service(service, passing=True)[1]]

    def _read_dns(self, service: str, send) -> list[int]:
        query = dns.message.make_query(f"{service}.default.svc.roster", "SRV", use_edns=True)
        response = send(query, HOST, READ_TIMEOUT_S, self._dns_port)
        if response.rcode() == dns.rcode.SERVFAIL:
            raise ConnectionError("SERVFAIL")
        require(response.rcode() in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN), f"got {response}")
        return [record.port for records in response.answer for record in records]

    def _read_etcd(self, service: str) -> list[int]:
        return [json.loads(value)["port"] for value, _ in next(self._next_etcd).get_prefix(f"/services/{service}/")]

    def _read_zookeeper(self, service: str) -> list[int]:
        children = self._zookeeper.get_children_async(f"/services/{service}").get(timeout=READ_TIMEOUT_S)
        return [port_of(child) for child in children]

    def _read_sorted_set(self, service: str) -> list[int]:
        return [port_of(member) for member in self._redis.zrangebyscore(f"services:{service}", "-inf", "+inf")]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._zookeeper.stop()
        for client in (self._zookeeper, self._redis, *self._etcd):
            client.close()
