"""Drains an instance over HTTP, and reads it through every protocol."""

from __future__ import annotations

from contextlib import closing

from prove.checks import assert_equal, check, poll

from ..agent import Agent, start_cluster
from ..readers import Readers
from ..support import request
from .workload import TIMEOUT_S


@check("drain")
def drain_hides_an_instance_in_every_protocol(harness):
    cluster = start_cluster(harness, "drain")
    with closing(cluster), closing(Agent(harness, cluster.endpoints).start()) as agent:
        server = cluster.leader()

        def register(port):
            instance = {"address": "10.0.0.1", "ports": [{"number": port}]}
            request(server, "PUT", f"/v1/services/web/i{port}?ttl=1h", instance).ok()

        def wait_for_ports(*ports):
            for protocol, read in readers.by_protocol.items():
                poll(f"{protocol} shows {ports}", lambda read=read: sorted(read("web")) == list(ports), TIMEOUT_S)

        with Readers(agent, [server]) as readers:
            register(1)
            register(2)
            wait_for_ports(1, 2)
            revision = request(server, "PUT", "/v1/services/web/i1/drain").ok()["header"]["revision"]

            def agent_has_seen_it():
                nodes = request(server, "GET", f"/v1/services/web/i1/watchers?revision={revision}").ok()["nodes"]
                return sum(node["seen"] for node in nodes) == 1

            poll("the agent has seen the drain", agent_has_seen_it, TIMEOUT_S)
            wait_for_ports(2)

            request(server, "DELETE", "/v1/services/web/i1").ok()
            drains = request(server, "GET", "/v1/drains").ok()["drains"]
            assert_equal([drain["key"]["id"] for drain in drains], ["i1"], "remembered drains")
            register(1)
            register(3)
            wait_for_ports(2, 3)
            request(server, "DELETE", "/v1/services/web/i1/drain").ok()
            wait_for_ports(1, 2, 3)
            return f"{len(readers.by_protocol)} protocols hide a drained instance, also after it registers again"
