"""Restores a backup while the owners of its records, and an xDS client, keep running."""

from __future__ import annotations

import os
import shutil
import signal
from contextlib import closing

from prove.checks import assert_equal, check, poll
from prove.cluster import free_port

from ..consul.support import instances, own_agent, passing, put, register, wait_for, wait_for_statuses
from ..mesh import Mesh
from ..mounted import OUTAGE_LOGS, TIMEOUT_S, A, B, C
from ..zookeeper import support as zookeeper

RESTORE_LOGS = {**OUTAGE_LOGS, "the cluster has been replaced": "the check restores a backup"}


def save(cluster) -> None:
    cluster.cli("snapshot", "save", cluster.root / "backup")


def restore(cluster) -> None:
    for server in cluster:
        server.kill()
        shutil.rmtree(server.data_dir)
    cluster["n1"].flags["restore"] = cluster.root / "backup"
    cluster.start()


@check("restore-owners", expected_logs=RESTORE_LOGS)
def owners_publish_their_state_again(harness):
    cluster = harness.new_cluster("restore").start()
    mesh = Mesh(harness, cluster, cluster["n2"].client_address)
    with closing(cluster), mesh, own_agent(harness, cluster) as agent:
        recovered = mesh.start_greeter("web", "recovered", "--check-timeout", "500ms")
        mesh.start_greeter("web", "drained")
        ports = {name: free_port() for name in ("maintained", "old", "new")}
        for name, port in ports.items():
            mesh.start_server(name, port)
        register(agent, "web", ID="maintained", Port=ports["maintained"])
        register(agent, "web", ID="moved", Port=ports["old"])
        caller = mesh.start_xds_caller("web", timeout_s=1)
        caller.wait_for_greeters("recovered", "drained", "maintained", "old")

        cluster.cli("drain", "web/drained")
        put(agent, "agent/service/maintenance/maintained?enable=true")
        os.kill(recovered.server_pid, signal.SIGSTOP)
        current = {"recovered": "UP", "drained": "DRAINING", "maintained:host1": "UP", "moved:host1": "UP"}
        wait_for_statuses(cluster, "web", current | {"recovered": "DOWN", "maintained:host1": "DRAINING"})
        save(cluster)
        os.kill(recovered.server_pid, signal.SIGCONT)
        put(agent, "agent/service/maintenance/maintained?enable=false")
        register(agent, "web", ID="moved", Port=ports["new"])
        wait_for_statuses(cluster, "web", current)

        restore(cluster)
        wait_for_statuses(cluster, "web", current)
        # This instance shows that the clients follow the new cluster, and don't merely remember the old one.
        mesh.start_greeter("web", "later")
        caller.wait_for_greeters("recovered", "maintained", "new", "later")
        wait_for("the agent's list", lambda: passing(agent, "web"), ["later", "maintained", "moved", "recovered"])
    return "health, maintenance mode and a port are current again, and a drain is kept"


@check("restore-stopped-agent", expected_logs=RESTORE_LOGS)
def agent_notices_a_restore_that_it_has_missed(harness):
    with closing(harness.new_cluster("restore", size=1).start()) as cluster, own_agent(harness, cluster) as agent:
        register(agent, "web", Tags=["old"])
        save(cluster)
        register(agent, "web", Tags=["new"])
        agent.close()
        restore(cluster)
        agent.start()
        wait_for("the tags", lambda: [record["tags"] for record in instances(cluster, "web").values()], [["new"]])
    return "the restarted agent has rewritten its record"


@check("restore-zookeeper", expected_logs=RESTORE_LOGS)
def sessions_expire_if_their_nodes_were_rolled_back(harness):
    with (
        closing(harness.new_cluster("restore", size=1).start()) as cluster,
        own_agent(harness, cluster) as agent,
        zookeeper.connect(agent) as unchanged,
        zookeeper.connect(agent) as deleter,
        zookeeper.connect(agent) as creator,
    ):
        zookeeper.register(unchanged, "web", A)
        path = zookeeper.register(deleter, "web", B)
        save(cluster)
        deleter.delete(path)
        zookeeper.register(creator, "web", C)
        restore(cluster)
        poll("both sessions expire", lambda: "LOST" in deleter.states and "LOST" in creator.states, TIMEOUT_S)
        assert_equal(unchanged.retry(unchanged.get_children, "/services/web"), [A], "nodes")
        assert_equal(unchanged.states.count("LOST"), 0, "expiries of the unchanged session")
    return "only the sessions that had changed since the backup have expired"
