"""Runs the Redis programs in tests/clients/programs while nodes, the agent and the programs themselves are killed."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack, closing

from redis.exceptions import TryAgainError

from prove.checks import assert_equal, check
from prove.go_client import run_build_step

from ..agent import Agent
from ..mounted import OUTAGE_LOGS, PROGRAMS, A, B, C, Program, add_instance, call, kill_each_node, pythons, raises
from ..mounted import records, value_of, wait_for, wait_for_ids
from .support import connect

TTL_S = 6


def program_commands(harness) -> dict:
    """Returns the command line for each program and library version. The keys are valid service names."""
    directory = harness.new_dir("go-redis")
    gopath = f"{os.environ['ROSTER_CACHE']}/go-redis/usr/share/gocode"
    environment = {"GO111MODULE": "off", "GOPATH": gopath, "GOFLAGS": "", "CGO_ENABLED": "0"}
    run_build_step(["go", "build", "-p", "1", "-o", "hertz", PROGRAMS / "redis_hertz.go"], directory, **environment)
    commands = {"hertz": [directory / "hertz"]}
    for age, python in zip(("oldest", "newest"), pythons()):
        commands[f"hash-{age}"] = [python, PROGRAMS / "redis_hash.py"]
        commands[f"sorted-set-{age}"] = [python, PROGRAMS / "redis_sorted_set.py"]
    return commands


@check("programs", timeout_s=240, expected_logs=OUTAGE_LOGS)
def programs_survive_killed_nodes_and_agents(harness):
    commands = program_commands(harness)
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(harness.new_cluster("programs").start()))
        agent = stack.enter_context(closing(Agent(harness, cluster.endpoints).start()))

        def start(name, service):
            program = Program(harness, service, *commands[name], "127.0.0.1", agent.ports["redis"], service, A, TTL_S)
            stack.callback(program.process.kill)
            program.wait_for_peers(A)
            return program

        # Each program has its own service. In a shared hash, a live program would keep the killed ones registered.
        survivors = [start(name, name) for name in commands]
        victims = [start(name, f"{name}-victim") for name in commands if "oldest" not in name]
        for program in survivors:
            add_instance(cluster, program.name, "native", B)
            program.wait_for_peers(A, B)
        before = {name: records(cluster, name) for name in commands}
        assert_equal((before["hertz"][A]["weight"], before["hertz"][A]["metadata"]), (200, {"language": "go"}), "hertz")

        kill_each_node(cluster)
        agent.close()
        agent.start()
        for program in victims:
            program.process.kill()
        killed_at = time.monotonic()
        for program in victims:
            wait_for_ids(cluster, program.name)
        expired_after_s = time.monotonic() - killed_at

        for program in survivors:
            after = records(cluster, program.name)
            created = [{id: r["createRevision"] for id, r in state.items()} for state in (after, before[program.name])]
            assert_equal(*created, f"revisions that created the instances of {program.name}")
            call(cluster, "DELETE", f"/v1/services/{program.name}/native")
        for program in survivors:
            program.wait_for_peers(A)
            program.stop()
            assert_equal(records(cluster, program.name), {}, f"instances after {program.name} has stopped")
    return f"{len(survivors)} programs survived; killed ones expired after {expired_after_s:.1f} s (TTL {TTL_S} s)"


@check("no-quorum", expected_logs=OUTAGE_LOGS)
def reads_work_without_a_quorum(harness):
    key = "service:outage"
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(harness.new_cluster("no-quorum").start()))
        client = connect(stack.enter_context(closing(Agent(harness, cluster.endpoints).start())))
        client.hset(key, A, value_of(A))
        for server in cluster.others(cluster.follower().name):
            server.kill()

        late_agent = stack.enter_context(closing(Agent(harness, cluster.endpoints).start(wait=False)))
        started_at = time.monotonic()
        with raises(TryAgainError, "HSET without a quorum"):
            client.hset(key, B, value_of(B))
        failed_after_s = time.monotonic() - started_at
        assert_equal((client.hkeys(key), client.zrange("services:outage", 0, -1)), ([A], [A]), "last known state")
        late_client = connect(late_agent)
        with raises(TryAgainError, "HGETALL on an agent that has never loaded the registry"):
            late_client.hgetall(key)

        cluster.heal()

        def recovered():
            try:
                client.hset(key, C, value_of(C))
                return late_client.hexists(key, C)
            except TryAgainError:
                return False

        wait_for("both agents work again", recovered, True)
    return f"HSET failed with TRYAGAIN after {failed_after_s:.1f} s"
