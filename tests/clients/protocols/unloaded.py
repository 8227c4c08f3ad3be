"""Reads from a node and an agent that have never loaded the registry."""

from __future__ import annotations

import socket
from contextlib import closing, suppress

import dns.message
import dns.query
import dns.rcode
import grpc
import redis
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest
from etcd3 import etcdrpc

from prove.checks import CheckFailed, assert_equal, check, poll, require
from prove.client import new_instance, register, select_services
from prove.cluster import call_in_parallel
from prove.stubs import pb

from ..agent import Agent
from ..consul import support as consul
from ..mounted import OUTAGE_LOGS, TIMEOUT_S
from ..support import request

SERVICE = "withheld"
ADS = "envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
ENDPOINTS = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
CHANNEL_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
HTTP_READS = [f"/v1/{path}?stale" for path in ("prometheus", "services", f"services/{SERVICE}", "leases", "settings")]


def answered_reads(server) -> dict:
    """Sends the reads that need no quorum. Maps each to True if it succeeds, and False if the node is unavailable."""
    grpc_reads = {
        ADS: DiscoveryRequest(type_url=ENDPOINTS, resource_names=[SERVICE]),
        "roster.v1.Registry/Watch": pb.WatchRequest(selector=select_services(SERVICE), max_age={}),
        "etcdserverpb.KV/Range": etcdrpc.RangeRequest(key=b"key", serializable=True),
        "etcdserverpb.Cluster/MemberList": etcdrpc.MemberListRequest(),
    }

    def is_answered(read: str):
        if read in HTTP_READS:
            status = request(server, "GET", read).status
            return {200: True, 503: False}.get(status, status)
        # Each call has its own connection, because the node closes that of an xDS client.
        with grpc.insecure_channel(server.client_address, CHANNEL_OPTIONS) as channel:
            try:
                return bool(next(channel.unary_stream(f"/{read}")(grpc_reads[read].SerializeToString(), TIMEOUT_S)))
            except grpc.RpcError as error:
                return error.code() != grpc.StatusCode.UNAVAILABLE and error.details()

    reads = [*HTTP_READS, *grpc_reads]
    return dict(zip(reads, call_in_parallel(reads, is_answered), strict=True))


def assert_reads(server, are_answered: bool) -> None:
    poll(f"{server.name} reports its status", lambda: has_status(server), TIMEOUT_S)
    results = answered_reads(server)
    assert_equal(results, dict.fromkeys(results, are_answered), "answered reads")


def has_status(server) -> bool:
    with suppress(ConnectionRefusedError):
        return request(server, "GET", "/v1/node").status == 200
    return False


def assert_agent_is_unavailable(agent: Agent) -> None:
    poll("the agent has tried to load the registry", lambda: "local data is stale" in agent.process.output(), TIMEOUT_S)
    assert_equal(consul.call(agent, "GET", f"health/service/{SERVICE}").status, 500, "status in Consul")
    query = dns.message.make_query(f"{SERVICE}.service.consul", "A")
    assert_equal(dns.query.udp(query, "127.0.0.1", TIMEOUT_S, agent.ports["dns"]).rcode(), dns.rcode.SERVFAIL, "rcode")
    with socket.create_connection(("127.0.0.1", agent.ports["zookeeper"]), TIMEOUT_S) as connection:
        connection.sendall(b"srvr")
        require(b"not currently serving" in connection.recv(1024), "ZooKeeper is serving")
    with redis.Redis("127.0.0.1", agent.ports["redis"]) as client, suppress(redis.exceptions.TryAgainError):
        fields = client.hgetall(f"service:{SERVICE}")
        raise CheckFailed(f"Redis returned {fields}")


@check("unloaded-learner", expected_logs=OUTAGE_LOGS)
def nothing_is_read_from_a_state_that_was_never_loaded(harness):
    with closing(harness.new_cluster("unloaded", size=1, proxied=True).start()) as cluster:
        leader, learner = cluster["n1"], cluster.add("n2")
        # The learner receives the beginning of the log, but not the message with the service.
        padding = dict.fromkeys("abcdefg", "x" * 4_000)
        for number in range(200):
            register(leader.node, new_instance("filler", str(number), metadata=padding), permanent=True)
        register(leader.node, new_instance(SERVICE, "a"), permanent=True)
        cluster.proxy.add("n2", learner.advertised_port, learner.peer_port)
        cluster.proxy.delay_containing(SERVICE.encode(), "n1", "n2")
        learner.flags.update(initial_cluster=None, join=leader.peer_address)
        assert_reads(learner.start(), are_answered=False)
        with closing(Agent(harness, learner.client_address, "--only-endpoints").start(wait=False)) as agent:
            assert_agent_is_unavailable(agent)
        learner.terminate()
        assert_reads(learner.start(), are_answered=False)
        applied = request(learner, "GET", "/v1/node").ok()["appliedIndex"]

        cluster.heal()
        learner.terminate()
        leader.kill()
        assert_reads(learner.start(), are_answered=True)
    return f"no answers from {applied} entries of the log; once it was loaded, even after a restart without a quorum"
