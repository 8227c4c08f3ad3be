"""Upgrades the nodes and the agent of the last release, and rolls them back."""

import os
import re
import signal
from contextlib import ExitStack, closing
from functools import partial

import pytest

import second_format
from clients.agent import Agent
from history import api_support as history
from last_release import release_binary
from libraries.support import eventually
from programs.consul_support import Api
from programs.importing import repeating
from prove.checks import poll
from prove.client import list_all, new_instance, register, select_services
from prove.logs import NO_QUORUM_LOGS
from prove.operations import Authority
from prove.workload import Workload
from released_clients import TTL_S, AgentClients, Library, RustLibrary
from stored_data import UPGRADE_LOGS

KEPT_ENTRIES = 100
CALL_PAUSE_S = 0.3
TIMEOUT_S = 60

OLD_AGENT_LOGS = {"the agent is open": "an agent of the last release lends its token to all callers"}

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(UPGRADE_LOGS | NO_QUORUM_LOGS | OLD_AGENT_LOGS)]


def snapshot_index(server):
    return max((int(path.name[:20]) for path in server.data_dir.glob("snapshots/*.snapshot")), default=0)


def purge_logs(servers, index):
    """Rewrites a large record, which grows the log but not the state, until `index` is purged on all `servers`."""
    filler = new_instance("filler", "a", metadata={"padding": "x" * 4000})

    def is_purged():
        register(servers[0].node, filler, permanent=True)
        return min(map(snapshot_index, servers)) > index + 2 * KEPT_ENTRIES

    poll("the logs are purged", is_purged, 120, 0)


def replace_binary(server, binary, workload, needs_snapshot):
    """Restarts a node, and then lets it follow, and lead."""
    cluster = server.cluster
    assert server.terminate()[0] == 0
    last_index = cluster.leader().node.status().log_index
    if needs_snapshot:
        purge_logs(cluster.others(server.name), last_index)
    cluster.binary = binary
    server.start()
    cluster.wait_ready()
    assert os.path.samefile(f"/proc/{server.pid}/exe", binary)
    workload.wait_for_writes(20)
    if needs_snapshot:
        assert int(re.findall(r"snapshot installed.* index=(\d+)", server.output())[-1]) > last_index
    cluster.cli("cluster", "transfer", server.name)
    workload.wait_for_writes(20)
    workload.measure().assert_harmless()
    cluster.assert_same_state()


def create_revisions(cluster, service):
    """An instance that has expired and was registered again has another revision."""
    records = list_all(cluster["n1"].node, select_services(service))[1]
    return {key: record.create_revision for key, record in records.items()}


def test_rolling_upgrade_and_rollback_fail_no_call(harness):
    cluster = harness.new_cluster("upgraded")
    cluster.binary = old_binary = release_binary()
    for server in cluster:
        server.flags.update(snapshot_after_bytes=4096, log_kept_entries=KEPT_ENTRIES)
    Authority(harness.new_dir("ca")).secure(cluster).start()
    cluster.cli("kv", "put", "config/color", "before")
    cluster.cli("cluster", "settings", "format-max=4")

    with ExitStack() as cleanup:
        kinds = (Library.go, Library.python, RustLibrary, AgentClients)
        programs = [cleanup.enter_context(closing(kind(harness, cluster))) for kind in kinds]
        eventually(lambda: len(create_revisions(cluster, "held")), len(programs))
        held = create_revisions(cluster, "held")
        register(cluster["n1"].node, new_instance("unrenewed", "a"), ttl=TTL_S)
        workload = Workload(cluster, TTL_S)
        cleanup.callback(workload.stop)
        workload.start().wait_for_writes(20)

        # The last step is a rollback. Each release installs a snapshot of the other.
        new_binary = harness.binary
        steps = [
            ("n1", new_binary, True),
            ("n2", new_binary, False),
            ("n3", new_binary, False),
            ("n3", old_binary, True),
        ]
        for name, binary, needs_snapshot in steps:
            with ExitStack() as calls:
                for program in programs:
                    calls.enter_context(repeating(program.call, CALL_PAUSE_S))
                replace_binary(cluster[name], binary, workload, needs_snapshot)
            for program in programs:
                program.call()

        # This expiry shows that the other leases only survived because of their renewals.
        eventually(partial(create_revisions, cluster, "unrenewed"), {})
        workload.measure().assert_harmless()
        assert create_revisions(cluster, "held") == held

    cluster.cli("kv", "put", "config/color", "after")
    for node in cluster.nodes:
        assert history.versions(node, b"config/color") == [(b"before", "admin"), (b"after", "admin")]
        assert history.story(node, "unrenewed") == [("EXPIRED", "")]


def test_agent_keeps_its_services_through_upgrade_and_rollback(harness):
    cluster = harness.new_cluster("single", size=1).start()
    agent = Agent(harness, cluster.endpoints, "--keys", eureka=True, binary=release_binary()).start()
    second_format.write_through_agent(agent, "first")
    second_format.write_local_services(agent, cluster)

    for number, binary in enumerate([harness.binary, release_binary()]):
        # Each agent rewrites the files that the next one reads.
        Api.of(agent).register(f"added-{number}", Address="10.0.0.9")
        before = second_format.read_through_agent(agent)
        agent.process.signal(signal.SIGTERM)
        assert agent.process.wait(TIMEOUT_S) == 0
        agent._command[0] = binary
        assert second_format.read_through_agent(agent.start()) == before
        assert Api.of(agent).ids(f"added-{number}?passing") == [f"added-{number}"]
