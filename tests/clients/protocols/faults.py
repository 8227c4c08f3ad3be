"""Kills nodes and the agent while programs for all four systems run."""

from __future__ import annotations

from contextlib import ExitStack

from prove.checks import assert_equal, check, poll, require
from prove.client import select_services
from prove.cluster import child_env
from prove.view import Watcher

from ..agent import Agent, start_cluster
from ..etcd3_messages import PROGRAM_VARIABLES
from ..mounted import OUTAGE_LOGS, PROGRAMS, call, pythons, records
from ..readers import HOST, Readers
from .workload import TIMEOUT_S, Workload

SERVICE = "kept"
TTL_S = 15


def start_programs(harness, agent: Agent, etcd_node) -> list:
    """Starts each tutorial program with the oldest and the newest library. Each registers one instance."""
    processes = []
    for base, python in zip((100, 200), pythons()):
        for name, *arguments in [
            ("consul_sync", HOST, agent.ports["consul"], "serve", SERVICE, f"consul-{base}", HOST, "http"),
            ("etcd_register", HOST, etcd_node.client_port, SERVICE, base + 1, TTL_S),
            ("zookeeper_registry", agent.address("zookeeper"), SERVICE, f"{HOST}:{base + 2}", TTL_S),
            ("redis_hash", HOST, agent.ports["redis"], SERVICE, f"{HOST}:{base + 3}", TTL_S),
            ("redis_sorted_set", HOST, agent.ports["redis"], SERVICE, f"{HOST}:{base + 4}", TTL_S),
        ]:
            processes.append(harness.new_process(name))
            processes[-1].spawn([python, PROGRAMS / f"{name}.py", *arguments], child_env(**PROGRAM_VARIABLES))
    return processes


def wait_for_renewals(cluster, ids) -> None:
    """Waits until the remaining time of each instance's lease has grown, which shows that it is still kept alive."""
    least_s = dict.fromkeys(ids, float("inf"))

    def all_are_renewed():
        leases = call(cluster, "GET", "/v1/leases")["leases"]
        remaining_s = {lease["leaseId"]: float(lease["remaining"].removesuffix("s")) for lease in leases}
        for id, record in records(cluster, SERVICE).items():
            if id in least_s and (now_s := remaining_s.get(record["leaseId"])) is not None:
                if now_s > least_s[id] + 0.2:
                    del least_s[id]
                else:
                    least_s[id] = min(least_s[id], now_s)
        require(not least_s, f"not renewed: {list(least_s)}")
        return True

    poll("all registrations are renewed", all_are_renewed, TIMEOUT_S, interval_s=0.1)


@check("faults-kill-everything", timeout_s=240, expected_logs=OUTAGE_LOGS)
def nothing_is_lost_and_nothing_goes_back(harness):
    with ExitStack() as stack:
        cluster = start_cluster(harness, "faults")
        stack.callback(cluster.close)
        etcd_node, agent_node = cluster.others(cluster.leader().name)
        # The agent tries its endpoints in this order.
        endpoints = ",".join(server.client_address for server in [agent_node, *cluster.others(agent_node.name)])
        agent = Agent(harness, endpoints).start()
        stack.callback(agent.close)
        programs = start_programs(harness, agent, etcd_node)
        for program in programs:
            stack.callback(program.kill)

        def all_are_up():
            found = records(cluster, SERVICE)
            require([record["status"] for record in found.values()] == ["UP"] * len(programs), f"got {list(found)}")
            return found

        before = poll("all programs have registered", all_are_up, TIMEOUT_S)
        watchers = [Watcher(node, select_services(SERVICE)) for node in cluster.nodes]
        for watcher in watchers:
            watcher.start()
            stack.callback(watcher.stop)
            watcher.assert_matches_list(watcher.node)
        ports = sorted(record["ports"][0]["number"] for record in before.values())
        readers = stack.enter_context(Readers(agent, cluster))
        workload = stack.enter_context(Workload(cluster, readers, {SERVICE: ports}))

        def kill_and_restart(*victims):
            for victim in victims:
                victim.kill()
            if agent.process.alive:
                workload.wait_for_progress()
            else:
                workload.wait_for_attempts(30, "Consul")  # This is long enough for the Redis programs to notice.
                agent.start()
            cluster.heal()
            workload.wait_for_progress()
            wait_for_renewals(cluster, before)

        kill_and_restart(cluster.leader())
        kill_and_restart(etcd_node)
        kill_and_restart(agent_node)
        kill_and_restart(agent.process)
        kill_and_restart(cluster.leader(), agent.process)

        for watcher in watchers:
            watcher.assert_matches_list(watcher.node)
            assert_equal(list(watcher.removed_at), [], f"removals seen by the {watcher.view.name}")
        created = [{id: record["createRevision"] for id, record in found.items()} for found in (all_are_up(), before)]
        assert_equal(*created, "create revisions")
        assert_equal([program.log.stem for program in programs if not program.alive], [], "programs that have exited")
    reads = sum(map(len, workload.durations_s.values()))
    return f"{len(programs)} registrations survived 5 faults; {reads} reads of {workload.written} states were in order"


@check("faults-outdated-node", expected_logs=OUTAGE_LOGS)
def agent_never_serves_older_state(harness):
    """The only running node has missed many writes. The agent must not serve that node's older state."""
    with ExitStack() as stack:
        cluster = start_cluster(harness, "outdated")
        stack.callback(cluster.close)
        agent = Agent(harness, cluster.endpoints).start()
        stack.callback(agent.close)
        workload = stack.enter_context(Workload(cluster, stack.enter_context(Readers(agent, cluster))))
        workload.wait_for_progress()
        outdated = cluster.follower()
        outdated.kill()
        for _ in range(3):
            workload.wait_for_progress()
        for server in cluster:
            server.kill()
        outdated.start()

        served = [protocol for protocol in workload.seen if protocol != "etcd"]
        errors = workload.errors.copy()
        workload.wait_for_attempts(100, *served)
        assert_equal([name for name in workload.errors - errors if name in served], [], "protocols whose reads failed")
        # An agent that starts without a quorum takes a node's stale state after a few seconds, by design.
        agent.close()
        cluster.heal()
        agent.start()
        workload.wait_for_progress()
    return "the agent serves its last state without a quorum, and no older one once the cluster is back"
