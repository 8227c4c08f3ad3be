"""Checks that one team's large service doesn't occupy the agents of other teams."""

from __future__ import annotations

import socket
from contextlib import ExitStack, closing, suppress

import dns.exception
import dns.message
import dns.query
from kazoo.protocol.serialization import Exists, GetChildren, Sync
from prove.checks import check, poll, require
from prove.client import batch_register, new_instance, register

from ..agent import Agent, start_cluster
from ..mounted import TIMEOUT_S
from ..redis.support import connect
from ..zookeeper.support import Connection

INSTANCES = 20_000
CHANGES = 40
WATCHERS = 100
# The factor by which a change may cost more in the large service than in one with a single instance.
FACTOR_MAX = 3
DROPPED_QUERIES = "dropping DNS queries"


def cpu_seconds_for_changes(cluster, agent: Agent, changed: str) -> float:
    """Returns the agent's CPU time for changes of a service, while clients wait for a new, small service."""
    node, small = cluster["n1"].node, f"after-{changed}"
    with ExitStack() as stack:
        subscribers = [stack.enter_context(connect(agent).pubsub()) for _ in range(WATCHERS)]
        for subscriber in subscribers:
            subscriber.subscribe(f"service:register:{small}")
            require(subscriber.get_message(timeout=TIMEOUT_S), "the subscription wasn't confirmed")
        sessions = [stack.enter_context(closing(Connection(agent))) for _ in range(WATCHERS)]
        sessions[0].call(Sync("/"))
        for session in sessions:
            session.call(GetChildren("/services", watcher=True))

        before = agent.process.cpu_seconds()
        for number in range(CHANGES):
            register(node, new_instance(changed, "moving", address=f"host{number % 2}"), permanent=True)
            sessions[0].call(Sync("/"))
        register(node, new_instance(small, "a"), permanent=True)
        for subscriber, session in zip(subscribers, sessions):
            require(subscriber.get_message(timeout=TIMEOUT_S), "a subscriber got no message")
            session.call(Sync("/"))
            require(session.events, "a session got no event")
        return agent.process.cpu_seconds() - before


@check("large-service", timeout_s=240)
def change_does_not_visit_its_service(harness):
    with closing(start_cluster(harness, "large", size=1)) as cluster:
        for first in range(0, INSTANCES, 1_000):
            names = [f"i{number}" for number in range(first, first + 1_000)]
            batch_register(cluster["n1"].node, [new_instance("large", name, address="host0") for name in names])
        register(cluster["n1"].node, new_instance("single", "a"), permanent=True)
        with closing(Agent(harness, cluster.endpoints).start()) as agent:
            one, many = (cpu_seconds_for_changes(cluster, agent, service) for service in ("single", "large"))
    summary = f"{CHANGES} changes took {one:.2f} s of CPU time in a small service, and {many:.2f} s in a large one"
    require(many < FACTOR_MAX * one, summary)
    return summary


@check("large-changes", timeout_s=240)
def sessions_share_the_work_for_a_change(harness):
    host = ".".join(["a" * 60] * 3)
    with closing(start_cluster(harness, "changes", size=1)) as cluster, ExitStack() as stack:
        agent, sessions, costs = stack.enter_context(closing(Agent(harness, cluster.endpoints).start())), [], []
        for count in (1, WATCHERS):
            while len(sessions) < count:
                sessions.append(stack.enter_context(closing(Connection(agent))))
                sessions[-1].call(GetChildren("/services/quiet", watcher=True))
            before = agent.process.cpu_seconds()
            for weight in range(1, 11):
                batch = [new_instance("busy", f"{it}", address=f"h{it}.{host}", weight=weight) for it in range(1_000)]
                batch_register(cluster["n1"].node, batch)
                sessions[0].call(Sync("/"))
                for session in sessions:
                    session.call(GetChildren("/services/quiet", watcher=True))
            costs.append(agent.process.cpu_seconds() - before)
    summary = f"the changes took {costs[0]:.2f} s of CPU time with 1 session, and {costs[1]:.2f} s with {WATCHERS}"
    require(costs[1] < 10 * costs[0], summary)
    return summary


@check("large-hidden-service", timeout_s=240)
def sessions_do_not_scan_instances_without_a_path(harness):
    """Instances without a port have no node in ZooKeeper. They sort before the visible ones here."""
    with closing(start_cluster(harness, "hidden", size=1)) as cluster, ExitStack() as stack:
        node, costs = cluster["n1"].node, []
        for first in range(0, INSTANCES, 1_000):
            batch_register(node, [new_instance("large", f"i{it}", ports=[]) for it in range(first, first + 1_000)])
        batch_register(node, [new_instance(service, "x") for service in ("small", "large")])
        agent = stack.enter_context(closing(Agent(harness, cluster.endpoints).start()))
        sessions = [stack.enter_context(closing(Connection(agent))) for _ in range(WATCHERS)]
        for session in sessions:
            session.call(GetChildren("/services", watcher=True))
        for service in ("small", "large"):
            before = agent.process.cpu_seconds()
            for number in range(CHANGES):
                register(node, new_instance(service, "y", address=f"host{number % 2}"), permanent=True)
                sessions[0].call(Sync("/"))
                for session in sessions:
                    session.call(Exists(f"/services/{service}", watcher=None))
            costs.append(agent.process.cpu_seconds() - before)
    summary = f"the sessions took {costs[0]:.2f} s of CPU time in a small service, and {costs[1]:.2f} s in a large one"
    require(costs[1] < FACTOR_MAX * costs[0], summary)
    return summary


@check("large-dns-scans", timeout_s=240, expected_logs={DROPPED_QUERIES: "the check fills the queue"})
def scans_do_not_delay_the_queries_for_other_services(harness):
    tags = [f"tag{number:02}" for number in range(64)]
    with closing(start_cluster(harness, "scans", size=1)) as cluster, ExitStack() as stack:
        node = cluster["n1"].node
        for first in range(0, INSTANCES, 1_000):
            batch_register(node, [new_instance("large", f"i{it}", tags=tags) for it in range(first, first + 1_000)])
        register(node, new_instance("small", "a"), permanent=True)
        agent = stack.enter_context(closing(Agent(harness, cluster.endpoints).start()))
        client = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        client.settimeout(TIMEOUT_S)
        client.connect(("127.0.0.1", agent.ports["dns"]))
        queries = [dns.message.make_query(f"{name}.service.consul", "A") for name in ["tag99.large"] * 100 + ["small"]]
        for query in queries:
            client.send(query.to_wire())
        position = [bool(dns.message.from_wire(client.recv(512)).answer) for _ in queries].index(True)

        def is_queue_full() -> bool:
            for query in queries[:-1]:
                client.send(query.to_wire())
            return DROPPED_QUERIES in agent.process.output()

        def is_small_service_resolved() -> bool:
            # The flood may also have filled the socket's buffer, in which case the kernel drops the query.
            with suppress(dns.exception.Timeout):
                return bool(dns.query.udp(queries[-1], "127.0.0.1", 1, agent.ports["dns"]).answer)
            return False

        poll("the agent drops queries for the large service", is_queue_full, TIMEOUT_S)
        poll("the agent still resolves the small service", is_small_service_resolved, TIMEOUT_S)
    summary = f"the query for the small service waited for {position} of 100 scans"
    require(position < 50, summary)
    return summary
