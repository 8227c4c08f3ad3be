"""An agent that starts while the cluster has no quorum."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import dns.message
import dns.query
import pytest
import redis

from clients.agent import Agent
from clients.consul import support as consul
from clients.support import request
from prove.checks import poll
from prove.client import new_instance, register
from prove.logs import AGENT_OUTAGE_LOGS, NO_QUORUM_LOGS
from prove.operations import Authority

pytestmark = pytest.mark.expected_logs(AGENT_OUTAGE_LOGS | NO_QUORUM_LOGS)

TIMEOUT_S = 60
UNKNOWN_AGE_MS = 2**31 - 1


def first_answer(agent):
    def answer():
        try:
            response = consul.call(agent, "GET", "health/service/web")
        except ConnectionRefusedError:
            return None
        return response if response.status == 200 else None

    return poll("the agent answers", answer, TIMEOUT_S)


def addresses(response):
    return [entry["Service"]["Address"] for entry in response.ok()]


@pytest.mark.parametrize("is_restarted", [False, pytest.param(True, marks=pytest.mark.full)], ids=["known", "unknown"])
def test_reads_are_stale_and_report_their_age(harness, is_restarted):
    cluster = harness.new_cluster("minority").start()
    survivor = cluster["n3"]
    agent = Agent(harness, cluster.endpoints).start()
    consul.register(agent, "own", ID="own")
    consul.add_instance(cluster, "web/a", "10.0.0.1")
    request(survivor, "GET", "/v1/services/web/a").ok()
    agent.close()
    for server in cluster.others("n3"):
        server.kill()
    lost_at = time.monotonic()
    if is_restarted:
        survivor.terminate()
        survivor.start()

    with closing(agent.start(wait=False)), ThreadPoolExecutor(1) as pool:
        first_answer(agent)
        lost_for_ms = (time.monotonic() - lost_at) * 1000
        response = first_answer(agent)
        assert addresses(response) == ["10.0.0.1"]
        age_ms = int(response.headers["X-Consul-LastContact"])
        assert age_ms >= lost_for_ms - 1
        assert (age_ms == UNKNOWN_AGE_MS) == is_restarted
        query = dns.message.make_query("web.service.consul", "A")
        [records] = dns.query.udp(query, "127.0.0.1", TIMEOUT_S, agent.ports["dns"]).answer
        assert [record.address for record in records] == ["10.0.0.1"]
        with redis.Redis("127.0.0.1", agent.ports["redis"]) as client:
            assert list(client.hgetall("service:web")) == [b"10.0.0.1:8080"]
        assert "starting without a quorum" in agent.process.output()

        index = response.headers["X-Consul-Index"]
        waiting = pool.submit(consul.call, agent, "GET", f"health/service/web?index={index}&wait=15s")
        cluster.heal()
        consul.add_instance(cluster, "web/b", "10.0.0.2")
        consul.wait_for("the agent has caught up", lambda: addresses(first_answer(agent)), ["10.0.0.1", "10.0.0.2"])
        assert int(waiting.result().headers["X-Consul-Index"]) >= int(index)
        assert int(first_answer(agent).headers["X-Consul-LastContact"]) < age_ms
        consul.wait_for_statuses(cluster, "own", {"own:host1": "UP"})


@pytest.mark.full
def test_newest_state_is_served_but_not_written_back(harness):
    cluster = harness.new_cluster("split", proxied=True).start()
    agent = Agent(harness, cluster.endpoints).start()
    consul.register(agent, "own", ID="own", Checks=[{"CheckID": it, "TTL": "10m"} for it in ("kept", "silent")])
    for check in ("kept", "silent"):
        consul.put(agent, f"agent/check/pass/{check}")
    consul.wait_for_statuses(cluster, "own", {"own:host1": "UP"})
    agent.close()
    consul.wait_for("the record has expired", lambda: consul.statuses(cluster, "own"), {"own:host1": "DOWN"}, TIMEOUT_S)
    cluster.proxy.isolate("n1", ["n2", "n3"])
    instance = {"address": "10.0.0.1"}
    consul.wait_for(
        "the majority has an instance",
        lambda: request(cluster["n2"], "PUT", "/v1/services/web/a?permanent=true", instance).status,
        200,
        TIMEOUT_S,
    )
    request(cluster["n2"], "GET", "/v1/services/web/a").ok()
    cluster["n3"].kill()

    def pass_check():
        return consul.call(agent, "PUT", "agent/check/pass/kept").status == 200

    with closing(agent.start(wait=False)), ThreadPoolExecutor(1) as pool:
        assert addresses(first_answer(agent)) == ["10.0.0.1"]
        assert not pass_check()
        passing = pool.submit(poll, "a heartbeat succeeds", pass_check, TIMEOUT_S, 0.01)
        cluster.heal()
        passing.result()
        # The saved status of the other check is older than the expiry.
        consul.wait_for_statuses(cluster, "own", {"own:host1": "DOWN"})


@pytest.mark.full
def test_agent_of_a_secured_cluster_starts_from_a_restarted_node(harness, tmp_path):
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("secure")).start()
    survivor, token_file = cluster["n3"], tmp_path / "token"
    token_file.write_text(cluster.create_token("agent", "--write", "*"))
    cluster.cli("auth", "anonymous", "read")
    register(survivor.node, new_instance("web", "a", address="10.0.0.1"), permanent=True)
    cluster.assert_same_state()
    for server in cluster.others("n3"):
        server.kill()
    survivor.terminate()
    survivor.start()
    agent = Agent(harness, cluster.endpoints, "--ca", cluster.client_ca, "--token-file", token_file)
    with closing(agent.start(wait=False)):
        assert addresses(first_answer(agent)) == ["10.0.0.1"]
