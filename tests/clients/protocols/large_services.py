"""Checks that one team's large service doesn't occupy the agents of other teams."""

from __future__ import annotations

from contextlib import ExitStack, closing

from kazoo.protocol.serialization import GetChildren, Sync
from prove.checks import check, require
from prove.client import batch_register, new_instance, register

from ..agent import Agent, start_cluster
from ..mounted import TIMEOUT_S
from ..redis.support import connect
from ..zookeeper.support import Connection

INSTANCES = 20_000
CHANGES = 40
WATCHERS = 100
# If each watcher visited the instances itself, the factor would be close to `WATCHERS`.
FACTOR_MAX = 10


def cpu_seconds_for_changes(cluster, agent: Agent, watchers: int) -> float:
    """Returns the agent's CPU time for changes of the large service, while clients wait for a new, small service."""
    node, small = cluster["n1"].node, f"small{watchers}"
    with ExitStack() as stack:
        subscribers = [stack.enter_context(connect(agent).pubsub()) for _ in range(watchers)]
        for subscriber in subscribers:
            subscriber.subscribe(f"service:register:{small}")
            require(subscriber.get_message(timeout=TIMEOUT_S), "the subscription wasn't confirmed")
        sessions = [stack.enter_context(closing(Connection(agent))) for _ in range(watchers)]
        sessions[0].call(Sync("/"))
        for session in sessions:
            session.call(GetChildren("/services", watcher=True))

        before = agent.process.cpu_seconds()
        for number in range(CHANGES):
            register(node, new_instance("large", "moving", address=f"host{number}"), permanent=True)
            sessions[0].call(Sync("/"))
        register(node, new_instance(small, "a"), permanent=True)
        for subscriber, session in zip(subscribers, sessions):
            require(subscriber.get_message(timeout=TIMEOUT_S), "a subscriber got no message")
            session.call(Sync("/"))
            require(session.events, "a session got no event")
        return agent.process.cpu_seconds() - before


@check("large-service", timeout_s=240)
def watchers_share_the_work_for_a_change(harness):
    with closing(start_cluster(harness, "large", size=1)) as cluster:
        for first in range(0, INSTANCES, 1_000):
            names = [f"i{number}" for number in range(first, first + 1_000)]
            batch_register(cluster["n1"].node, [new_instance("large", name, address=name) for name in names])
        with closing(Agent(harness, cluster.endpoints).start()) as agent:
            one, many = (cpu_seconds_for_changes(cluster, agent, watchers) for watchers in (1, WATCHERS))
    summary = f"{CHANGES} changes took {one:.2f} s of CPU time with 2 watchers, and {many:.2f} s with {2 * WATCHERS}"
    require(many < FACTOR_MAX * one, summary)
    return summary
