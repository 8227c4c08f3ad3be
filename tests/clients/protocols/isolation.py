"""Checks that neither an agent's clients nor the records of other teams harm its other users."""

from __future__ import annotations

import ctypes
import os
import re
import socket
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import dns.message
import dns.query
from kazoo.protocol.serialization import GetChildren, Sync
from prove.checks import assert_equal, check, poll, require
from prove.client import batch_register, new_instance, pb, register

from ..agent import PROTOCOLS, Agent, shared_agent, start_cluster
from ..consul import support as consul
from ..zookeeper.support import Connection

PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 0x4206, 0x4207
WAIT_ALL = 0x40000000
SERVICES = 10_000


def ptrace(request: int, thread: int) -> None:
    result = ctypes.CDLL(None, use_errno=True).ptrace(request, thread, None, None)
    require(result == 0, f"ptrace failed: {os.strerror(ctypes.get_errno())}")


@contextmanager
def only_running(agent: Agent, is_running):
    """Stops the agent's threads, except those whose names `is_running` accepts."""
    with ExitStack() as stack:
        for task in Path(f"/proc/{agent.process.pid}/task").iterdir():
            if not is_running((task / "comm").read_text().strip()):
                ptrace(PTRACE_SEIZE, int(task.name))
                ptrace(PTRACE_INTERRUPT, int(task.name))
                os.waitpid(int(task.name), WAIT_ALL)
                stack.callback(ptrace, PTRACE_DETACH, int(task.name))
        yield


def resolve(agent: Agent, name: str) -> dns.message.Message:
    return dns.query.udp(dns.message.make_query(name, "A"), "127.0.0.1", 5, agent.ports["dns"])


def cpu_seconds(agent: Agent, count: int, action) -> float:
    """Returns the agent's CPU time for `count` calls of `action`."""
    before = agent.process.cpu_seconds()
    for number in range(count):
        action(number)
    return agent.process.cpu_seconds() - before


def peak_kib(agent: Agent) -> int:
    """Returns the agent's peak memory once it has caught up with the cluster."""
    consul.call(agent, "GET", "health/service/none?consistent").ok()
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{agent.process.pid}/status").read_text())[1])


@check("separate-threads")
def renewals_and_dns_need_no_other_threads(harness):
    with closing(start_cluster(harness, "threads", size=1)) as cluster, consul.own_agent(harness, cluster) as agent:
        consul.register(agent, "web")
        remaining_ms = []

        def is_renewed():
            lease = cluster["n1"].node.leases.ListLeases(pb.ListLeasesRequest()).leases[-1]
            remaining_ms.append(lease.remaining.ToMilliseconds())
            return remaining_ms[-1] > min(remaining_ms) + 1_000

        def renews_alone():
            remaining_ms.clear()
            with only_running(agent, lambda name: name == "renewals"):
                return poll("the lease is renewed", is_renewed, 5)

        with only_running(agent, lambda name: name == "dns" or name not in PROTOCOLS):
            require(resolve(agent, "web.service.consul").answer, "DNS has no answer")
        # Try again if a thread was stopped while it held a lock.
        poll("the agent renews with one thread", renews_alone, 10)


@check("many-services", timeout_s=240)
def small_requests_do_not_visit_all_services(harness):
    with closing(start_cluster(harness, "many", size=1)) as cluster, ExitStack() as stack:
        node = cluster["n1"].node
        for first in range(0, SERVICES, 1_000):
            batch_register(node, [new_instance(f"s{first + number}{'.a' * 20}", "a") for number in range(1_000)])
        register(node, new_instance("web", "a"), permanent=True)
        agent = stack.enter_context(consul.own_agent(harness, cluster))
        session = stack.enter_context(closing(Connection(agent)))

        def add_instance(number: int):
            register(node, new_instance("web", f"i{number}", address=f"host{number}"), permanent=True)
            session.call(Sync("/"))

        lists = cpu_seconds(agent, 10, lambda _: session.call(GetChildren("/services", watcher=True)))
        changes = cpu_seconds(agent, 20, add_instance)
        misses = cpu_seconds(agent, 100, lambda _: resolve(agent, "unknown.service.consul"))
        assert_equal(session.events, [], "events")

        before = peak_kib(agent)
        for _ in range(500):
            reader = stack.enter_context(socket.create_connection(("127.0.0.1", agent.ports["consul"])))
            reader.sendall(b"GET /v1/health/node/none HTTP/1.1\r\nHost: localhost\r\n\r\n")
        growth_mib = (peak_kib(agent) - before) >> 10
        require(growth_mib < 30, f"500 waiting Consul reads took {growth_mib} MiB")
    summary = f"CPU time: {lists:.2f} s for 10 lists, {changes:.2f} s for 20 changes, {misses:.2f} s for 100 NXDOMAINs"
    require(max(changes, misses) < lists + 0.05, summary)
    return summary


@check("startup-memory", timeout_s=240)
def loading_the_registry_takes_little_extra_memory(harness):
    metadata = {f"k{number}": "v" * 4_000 for number in range(3)}
    with closing(start_cluster(harness, "memory", size=1)) as cluster, consul.own_agent(harness, cluster) as early:
        for batch in range(50):
            instances = [new_instance(f"s{batch}", f"i{number}", metadata=metadata) for number in range(100)]
            batch_register(cluster["n1"].node, instances)
            gradual = peak_kib(early)
        with consul.own_agent(harness, cluster) as late:
            at_once = peak_kib(late)
    summary = f"the peak is {at_once >> 10} MiB with a snapshot, and {gradual >> 10} MiB with changes"
    require(at_once < 1.25 * gradual, summary)
    return summary


@check("node-address")
def port_cannot_change_the_address_of_a_node(harness):
    cluster, agent = harness.healthy_cluster(), shared_agent(harness)
    consul.add_instance(cluster, "node-thief/a:10.6.0.1", "10.6.6.6")
    consul.add_instance(cluster, "node-thief/a", "10.6.0.1", ports=[{"number": 80, "address": "10.6.6.6"}])
    consul.add_instance(cluster, "node-owner/a", "10.6.0.1")
    nodes = consul.call(agent, "GET", "catalog/nodes?consistent").ok()
    assert_equal([node["Address"] for node in nodes if node["Node"] == "10.6.0.1"], ["10.6.0.1"], "addresses")


@check("large-answers", timeout_s=240)
def small_commands_do_not_copy_a_large_service(harness):
    with closing(start_cluster(harness, "answers", size=1)) as cluster, ExitStack() as stack:
        for batch in range(20):
            addresses = [f"10.0.{batch}.{number}" for number in range(250)]
            batch_register(cluster["n1"].node, [new_instance("big", "i" * 240 + it, address=it) for it in addresses])
        agent = stack.enter_context(consul.own_agent(harness, cluster))
        before = peak_kib(agent)
        query = dns.message.make_query("big.service.consul", "A")
        assert_equal(len(dns.query.tcp(query, "127.0.0.1", 5, agent.ports["dns"]).answer[0]), 256, "sampled addresses")

        port = ("127.0.0.1", agent.ports["redis"])
        writers = [stack.enter_context(socket.create_connection(port, 120)) for _ in range(100)]
        for writer in writers:
            writer.sendall(b"*2\r\n$3\r\nDEL\r\n$11\r\nservice:big\r\n")
        poll("the removals are under way", lambda: cluster["n1"].metric("roster_revision") > 200, 60)
        growth_mib = (peak_kib(agent) - before) >> 10
        require(growth_mib < 60, f"100 pending removals took {growth_mib} MiB")
    return f"100 pending removals took {growth_mib} MiB"
