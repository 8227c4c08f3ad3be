"""Nothing is left behind by the libraries, by the command line, by a mirror, or by a process that fails."""

from contextlib import ExitStack
from dataclasses import replace

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.drivers import with_sync
from prove.checks import poll
from prove.client import grant_lease

from . import agent_calls
from .deployment import SETTLE_TIMEOUT_S
from .endings import Ending
from .node_calls import TTL_S, WATCHES
from .test_calls import CALLS

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]
AGENT_CASES = [case for case in agent_calls.CASES if case.ending is Ending.BROKEN_CONNECTION]


def wait_for_watches(deployment, count):
    poll(f"the node has {count} watches", lambda: deployment.counts()[WATCHES] >= count, SETTLE_TIMEOUT_S)


def repeat(deployment, action, process=None):
    """Runs `action` once to open what is shared. Further runs must leave nothing behind on `process`, or on any."""
    action()
    baseline = deployment.baseline(process)
    for _ in range(CALLS):
        action()
    deployment.wait_for_return(baseline)


@with_sync
def test_library_ends_what_it_closes(deployment, start_driver):
    def register_and_discover():
        name = deployment.new_name()
        driver.register("instance", service=name, port=80, ttl_ms=1_000)
        driver.discover("list", service=name)
        wait_for_watches(deployment, watches + 1)
        driver.close("list")
        driver.close("instance")

    watches = deployment.baseline()[WATCHES]
    driver = start_driver(deployment.server.client_address)
    # A client also connects to the other members once, in the background.
    repeat(deployment, register_and_discover, "node")


def test_lock_command_ends_the_watch_of_each_predecessor(deployment, harness):
    """A waiter watches one predecessor after another, on a connection that stays open."""
    name, etcd = deployment.new_name(), deployment.etcd
    leases = [etcd.call("LeaseGrant", ttl=600).id for _ in range(CALLS + 1)]
    for lease in leases:
        etcd.call("Put", key=f"{name}/{lease:x}".encode(), lease=lease)
    watches = deployment.baseline()[WATCHES]
    endpoints = ["--endpoints", deployment.server.client_address]
    harness.new_process("lock").spawn([harness.binary, "lock", *endpoints, name, "--", "true"])
    wait_for_watches(deployment, watches + 1)
    baseline = deployment.baseline("node")
    for lease in reversed(leases[1:]):
        etcd.call("LeaseRevoke", id=lease)
        deployment.baseline()
    deployment.wait_for_return(baseline)


def test_mirror_ends_the_watches_that_it_abandons(deployment, harness):
    """A mirror that finds another datacenter than the configured one drops its watch, but keeps its connection."""
    watches = deployment.baseline()[WATCHES]
    mirror = deployment.start_mirror(harness, remote_name="other")
    poll("the mirror notices", lambda: "lead to the datacenter" in mirror.output(), SETTLE_TIMEOUT_S)
    poll("the watch ends", lambda: deployment.counts()[WATCHES] <= watches, SETTLE_TIMEOUT_S)


def test_leader_changes_leave_nothing_behind(deployment):
    def rotate():
        for server in [*deployment.cluster.others(leader.name), leader]:
            deployment.cluster.cli("cluster", "transfer", server.name)
            for other in deployment.cluster:
                grant_lease(other.node, TTL_S)
            deployment.open_shared_connections()

    leader = deployment.cluster.leader()
    repeat(deployment, rotate)


def interrupt_calls(deployment, interrupt):
    with ExitStack() as calls:
        for case in AGENT_CASES:
            calls.enter_context(case.open(deployment))
        interrupt()
    # The counts are only comparable once the agent has connected again for each purpose.
    for case in AGENT_CASES:
        with replace(case, ending=Ending.ANSWER).open(deployment):
            pass
    deployment.open_shared_connections()


def test_killed_agent_leaves_nothing_on_the_node(deployment):
    def restart():
        deployment.agent.close()
        deployment.agent.start()

    repeat(deployment, lambda: interrupt_calls(deployment, restart), "node")


def test_killed_node_leaves_nothing_on_the_agent(deployment):
    def restart():
        deployment.server.kill()
        deployment.cluster.heal()

    repeat(deployment, lambda: interrupt_calls(deployment, restart), "agent")
