"""Checks the Consul API while the agent or the nodes are killed."""

from __future__ import annotations

import ctypes
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from prove.checks import assert_equal, check, poll, require
from prove.logs import AGENT_OUTAGE_LOGS, NO_QUORUM_LOGS

from .support import (
    TIMEOUT_S,
    WebServer,
    api,
    call,
    instances,
    own_agent,
    passing,
    put,
    register,
    statuses,
    wait_for,
    wait_for_statuses,
)

LEASE_TTL_S = 15


@check("agent-restarted")
def restarted_agent_adopts_its_records(harness):
    cluster = harness.healthy_cluster()
    with own_agent(harness, cluster, name="host7") as agent, WebServer() as server:
        register(agent, "adopted", ID="probed", Check={"HTTP": server.url, "Interval": "1s"})
        register(agent, "adopted", ID="timed", Check={"TTL": "1h"})
        for id in ("drained", "maintained", "gone"):
            register(agent, "adopted", ID=id)
        put(agent, "agent/check/pass/service:timed")
        put(agent, "agent/service/maintenance/maintained?enable=true")
        put(agent, "agent/service/deregister/gone")
        api(cluster, "PATCH", "services/adopted/drained:host7", {"status": "DRAINING"})
        wait_for("two instances pass", lambda: passing(agent, "adopted"), ["probed", "timed"])
        before = instances(cluster, "adopted")

        agent.close()
        agent.start()
        server.wait_for_requests(2)
        assert_equal(instances(cluster, "adopted"), before, "records after the restart")
        services = sorted(call(agent, "GET", "agent/services").ok())
        assert_equal(services, ["drained", "maintained", "probed", "timed"], "services after the restart")

        server.status = 503
        put(agent, "agent/check/fail/service:timed")
        put(agent, "agent/service/maintenance/maintained?enable=false")
        wait_for("the agent updates its records", lambda: passing(agent, "adopted"), ["maintained"])


@check("agent-and-leader-killed", expected_logs=AGENT_OUTAGE_LOGS)
def only_services_of_a_dead_agent_expire(harness):
    with (
        closing(harness.new_cluster("leader-killed").start()) as cluster,
        own_agent(harness, cluster, name="alive") as survivor,
        own_agent(harness, cluster, name="dead") as victim,
    ):
        register(survivor, "web")
        register(victim, "web")
        before = instances(cluster, "web")
        cluster.leader().kill()
        victim.close()
        killed_at = time.monotonic()
        register(survivor, "during-election")
        wait_for("one instance expires", lambda: passing(survivor, "web"), ["web"], 3 * LEASE_TTL_S)
        expired_s = time.monotonic() - killed_at
        assert_equal(statuses(cluster, "web"), {"web:alive": "UP", "web:dead": "DOWN"}, "statuses")
        assert_equal(instances(cluster, "web")["web:alive"], before["web:alive"], "the survivor's record")

        victim.start()
        wait_for_statuses(cluster, "web", {"web:alive": "UP", "web:dead": "UP"})
        incarnation = instances(cluster, "web")["web:dead"]["incarnation"]
        assert_equal(incarnation, before["web:dead"]["incarnation"], "incarnation after the restart")
    return f"the dead agent's instance expired after {expired_s:.1f} s, and returned with the agent"


@check("no-quorum", expected_logs=AGENT_OUTAGE_LOGS | NO_QUORUM_LOGS)
def reads_and_probes_continue_without_a_quorum(harness):
    with (
        closing(harness.new_cluster("no-quorum").start()) as cluster,
        own_agent(harness, cluster) as agent,
        WebServer() as server,
    ):
        register(agent, "web", ID="steady")
        register(agent, "web", ID="failing", Check={"HTTP": server.url, "Interval": "1s"})
        wait_for("both instances pass", lambda: passing(agent, "web"), ["failing", "steady"])
        for node in cluster.others(cluster.follower().name):
            node.kill()
        server.status = 503

        started_at = time.monotonic()
        response = call(agent, "PUT", "agent/service/register", {"Name": "refused"})
        failed_s = time.monotonic() - started_at
        require(response.status == 500, f"{response}, want 500")
        assert_equal(sorted(call(agent, "GET", "agent/services").ok()), ["failing", "steady"], "services")
        assert_equal(passing(agent, "web"), ["failing", "steady"], "passing instances without a quorum")
        server.wait_for_requests(1)
        cluster.heal()
        wait_for_statuses(cluster, "web", {"steady:host1": "UP", "failing:host1": "DOWN"})
        assert_equal(statuses(cluster, "refused"), {}, "statuses of the refused service")
    return f"a registration failed after {failed_s:.1f} s; a probe's result was written after the outage"


@check("start-without-cluster", expected_logs=AGENT_OUTAGE_LOGS)
def reads_fail_until_the_registry_is_loaded(harness):
    with closing(harness.new_cluster("late", size=1).start()) as cluster, own_agent(harness, cluster) as agent:
        register(agent, "web")
        agent.close()
        cluster["n1"].kill()
        agent.start(wait=False)

        def read():
            try:
                return call(agent, "GET", "health/service/web")
            except ConnectionRefusedError:
                return None

        response = poll("the agent listens", read, TIMEOUT_S)
        require(response.status == 500, f"{response}, want 500")
        cluster.heal()
        wait_for("the agent loads the registry", lambda: passing(agent, "web"), ["web"])


@check("restart-after-ttl")
def restart_does_not_revive_an_expired_check(harness):
    cluster = harness.healthy_cluster()
    with own_agent(harness, cluster, name="host8") as agent:
        register(agent, "lapsed", Check={"TTL": "3s", "Status": "passing"})
        wait_for_statuses(cluster, "lapsed", {"lapsed:host8": "DOWN"})
        agent.close()
        agent.start()
        assert_equal(call(agent, "GET", "agent/checks").ok()["service:lapsed"]["Status"], "critical", "status")


@check("restart-with-host-check")
def host_check_keeps_its_status_only_during_a_short_outage(harness):
    cluster = harness.healthy_cluster()
    with own_agent(harness, cluster, name="host13") as agent:
        register(agent, "hosted", ID="a")
        register(agent, "hosted", ID="b")
        put(agent, "agent/check/register", {"Name": "host", "TTL": "1h", "Status": "passing"})
        for ended, expected in [("a", "UP"), ("ab", "DOWN")]:
            agent.close()
            for id in ended:
                api(cluster, "DELETE", f"leases/{instances(cluster, 'hosted')[f'{id}:host13']['leaseId']}")
            agent.start()
            wait_for_statuses(cluster, "hosted", {"a:host13": expected, "b:host13": expected})


@check("restart-during-write", expected_logs={**AGENT_OUTAGE_LOGS, **NO_QUORUM_LOGS})
def restart_completes_the_end_of_maintenance(harness):
    with closing(harness.new_cluster("interrupted", size=1).start()) as cluster, own_agent(harness, cluster) as agent:
        register(agent, "web")
        put(agent, "agent/service/maintenance/web?enable=true")
        cluster["n1"].kill()
        assert_equal(call(agent, "PUT", "agent/service/maintenance/web?enable=false").status, 500, "status")
        agent.close()
        cluster.heal()
        agent.start()
        wait_for_statuses(cluster, "web", {"web:host1": "UP"})


@check("unwritable-data-dir", expected_logs={"cannot save the registrations": "the check blocks the file"})
def agent_keeps_its_services_without_a_disk(harness):
    cluster = harness.healthy_cluster()
    with own_agent(harness, cluster, name="host9") as agent:
        register(agent, "unsaved")
        api(cluster, "PATCH", "services/unsaved/unsaved:host9", {"status": "DRAINING"})
        agent.close()
        (agent.data_dir / "services.json.new").mkdir()
        agent.start()
        response = call(agent, "PUT", "agent/service/register", {"Name": "unsaved", "Port": 8080})
        assert_equal(response.status, 500, "status of a registration")
        (agent.data_dir / "services.json.new").rmdir()
        # This waits for a rewrite of the record, if the failed registration has left one pending.
        put(agent, "agent/service/maintenance/unsaved?enable=false")
        assert_equal(statuses(cluster, "unsaved"), {"unsaved:host9": "DRAINING"}, "statuses")


@check("registration-saves-once")
def new_registration_saves_the_state_once(harness):
    cluster = harness.healthy_cluster()
    with own_agent(harness, cluster, name="host12") as agent, watch_renames(agent.data_dir) as events:
        register(agent, "saved-once")
        assert_equal(events.read().count(b"services.json\0"), 1, "saves")
        api(cluster, "PATCH", "services/saved-once/saved-once:host12", {"status": "DRAINING"})
        agent.close()
        agent.start()
        # This waits for a rewrite of the record, if the saved state has one pending.
        put(agent, "agent/service/maintenance/saved-once?enable=false")
        assert_equal(statuses(cluster, "saved-once"), {"saved-once:host12": "DRAINING"}, "statuses")


def watch_renames(directory):
    """Returns a file with the inotify events for renames in a directory."""
    libc, in_move = ctypes.CDLL(None), 0xC0
    events = open(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0)
    require(libc.inotify_add_watch(events.fileno(), bytes(directory), in_move) >= 0, f"cannot watch {directory}")
    return events


@check("undone-registration", expected_logs={"cannot save the registrations": "the check blocks the file"})
def failed_registration_keeps_checks_and_maintenance(harness):
    cluster = harness.healthy_cluster()
    with ThreadPoolExecutor() as pool, own_agent(harness, cluster, name="host11") as agent:

        def check_ids():
            return sorted(call(agent, "GET", "agent/checks").ok())

        register(agent, "undone", Check={"CheckID": "kept", "TTL": "1h", "Status": "passing"})
        # A save blocks until the pipe has a reader, and then fails, because a pipe doesn't support fsync.
        os.mkfifo(pipe := agent.data_dir / "services.json.new")
        failing = pool.submit(call, agent, "PUT", "agent/service/register?replace-existing-checks", {"Name": "undone"})
        wait_for("the registration removes the check", check_ids, [])
        pool.submit(call, agent, "PUT", "agent/service/maintenance/undone?enable=true")
        poll("the service is in maintenance", check_ids, TIMEOUT_S)
        added = {"ID": "added", "Name": "added", "ServiceID": "undone", "TTL": "1h"}
        pool.submit(call, agent, "PUT", "agent/check/register", added)
        poll("the service has another check", lambda: "added" in check_ids(), TIMEOUT_S)
        with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)):
            assert_equal(failing.result().status, 500, "status of the registration")
        require({"kept", "added"} <= set(check_ids()), f"got the checks {check_ids()}")
        wait_for_statuses(cluster, "undone", {"undone:host11": "DRAINING"})


@check("hanging-probes")
def hanging_probes_do_not_stop_other_checks(harness):
    cluster = harness.healthy_cluster()
    with own_agent(harness, cluster, name="host10") as agent, socket.create_server(("127.0.0.1", 0), backlog=512) as silent:
        hanging = {"HTTP": f"http://127.0.0.1:{silent.getsockname()[1]}/", "Interval": "1s", "Timeout": "1h"}
        with WebServer() as server:
            register(agent, "beside", Check={"HTTP": server.url, "Interval": "1s"})
            wait_for_statuses(cluster, "beside", {"beside:host10": "UP"})
            for number in range(8):
                register(agent, "hanging", ID=str(number), Checks=[hanging] * 32)
        wait_for_statuses(cluster, "beside", {"beside:host10": "DOWN"})


@check("agent-renamed")
def agent_with_services_cannot_be_renamed(harness):
    cluster = harness.healthy_cluster()
    # Remote callers have such names too.
    with own_agent(harness, cluster, name="10.0.0.9") as agent:

        def restart(name: str, wait: bool = True):
            agent.close()
            agent.name = name
            agent.start(wait)

        register(agent, "renamed")
        api(cluster, "PATCH", "services/renamed/renamed:10.0.0.9", {"status": "DRAINING"})
        restart("after", wait=False)
        assert_equal(agent.process.wait(TIMEOUT_S), 1, "exit code")
        require("start with --name 10.0.0.9" in agent.process.output(), "the error doesn't say what to do")
        restart("10.0.0.9")
        register(agent, "renamed")
        assert_equal(statuses(cluster, "renamed"), {"renamed:10.0.0.9": "DRAINING"}, "statuses")

        put(agent, "agent/service/deregister/renamed")
        restart("after")
        register(agent, "renamed")
        assert_equal(statuses(cluster, "renamed"), {"renamed:after": "UP"}, "statuses after a rename without services")
