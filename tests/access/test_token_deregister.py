"""`roster auth token revoke --deregister` removes a token's Consul services for good."""

from dataclasses import replace

import pytest

from clients.agent import Agent
from programs.consul_support import Api, eventually
from prove.client import list_all, select_services
from prove.logs import REJECTED_CALL_LOGS
from prove.stubs import pb

from .token_support import TIMEOUT_S


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("deregister", size=1).start()


@pytest.fixture
def agent(harness, cluster):
    return Agent(harness, cluster.endpoints).start()


def new_caller(cluster, agent, name):
    return replace(Api.of(agent), headers={"X-Consul-Token": cluster.create_token(name, "--write", "*")})


def records(cluster):
    return {key[-1].split(":")[0]: it for key, it in list_all(cluster.nodes[0], select_services("web"))[1].items()}


def end_leases(cluster):
    for record in records(cluster).values():
        cluster.nodes[0].leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=record.lease_id))


def wait_for_services(cluster, agent, ids):
    eventually(lambda: (set(Api.of(agent).get("agent/services")), set(records(cluster))), (ids, ids), TIMEOUT_S)


def test_only_the_tokens_services_are_removed(cluster, agent):
    thief, owner = new_caller(cluster, agent, "stolen"), new_caller(cluster, agent, "rotated")
    thief.register("web", ID="false")
    thief.register("web", ID="taken-over")
    thief.put("catalog/register", {"Node": "far", "Address": "127.0.0.9", "Service": {"Service": "web", "ID": "ext"}})
    owner.register("web", ID="taken-over")
    Api.of(agent).register("web", ID="anonymous")

    cluster.cli("auth", "token", "revoke", "rotated")
    assert "deregistered default/web/ext:far" in cluster.cli("auth", "token", "revoke", "stolen", "--deregister")
    assert set(records(cluster)) == {"taken-over", "anonymous"}
    end_leases(cluster)
    wait_for_services(cluster, agent, {"taken-over", "anonymous"})

    cluster.cli("auth", "token", "revoke", "rotated", "--deregister")
    wait_for_services(cluster, agent, {"anonymous"})


@pytest.mark.full
def test_agent_that_was_down_drops_the_services(cluster, agent):
    new_caller(cluster, agent, "team").register("web", ID="false")
    Api.of(agent).register("web", ID="anonymous")
    agent.close()
    end_leases(cluster)
    cluster.cli("auth", "token", "revoke", "team", "--deregister")
    successor = new_caller(cluster, agent, "team")
    cluster["n1"].kill()
    cluster.heal()

    offset = len(agent.process.output())
    agent.start()
    successor.register("web", ID="new")
    wait_for_services(cluster, agent, {"anonymous", "new"})
    assert "web/false" not in agent.process.output()[offset:]

    agent.close()
    end_leases(cluster)
    cluster.cli("auth", "token", "revoke", "team")
    wait_for_services(cluster, agent.start(), {"anonymous", "new"})


@pytest.mark.full
def test_agent_removes_records_without_the_command(cluster, agent):
    new_caller(cluster, agent, "team").register("web")
    cluster.nodes[0].auth.RevokeToken(pb.RevokeTokenRequest(name="team", deregister=True))
    wait_for_services(cluster, agent, set())


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
@pytest.mark.parametrize("path", ["agent/service/register", "catalog/register"])
def test_cached_token_cannot_register_after_the_revocation(cluster, agent, path):
    external = {"Node": "far", "Address": "127.0.0.9", "Service": {"Service": "web"}}
    thief = new_caller(cluster, agent, "team")
    thief.get("catalog/services")
    cluster.cli("auth", "token", "revoke", "team", "--deregister")
    new_caller(cluster, agent, "team")
    with pytest.raises(AssertionError, match="ACL not found"):
        thief.put(path, external if path.startswith("catalog") else {"Name": "web"})
    assert records(cluster) == {}
