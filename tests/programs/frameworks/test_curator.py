"""Replays the requests of Curator, Dubbo and ZooKeeper's client 3.9."""

from contextlib import closing

import pytest
from kazoo.exceptions import NoAuthError

from access.teams import CLOSED, Teams
from clients.agent import Agent
from clients.zookeeper.support import connect
from prove.logs import REJECTED_CALL_LOGS

from ..consul_support import eventually
from ..zookeeper import discovery, wire

pytestmark = pytest.mark.full

INSTANCE = discovery.encode("job", "a", "10.0.0.1:80", None)


def start_agent(harness, preset):
    cluster = harness.new_cluster("curator", size=1).start()
    return Agent(harness, cluster.endpoints, "--keys", config=f'mounts = [{{ preset = "{preset}" }}]').start()


def test_name_of_an_emptied_service_is_forgotten(harness):
    with connect(start_agent(harness, "curator")) as client:
        discovery.register(client, "kept", "a", discovery.encode("kept", "a", "10.0.0.1:80", None))
        client.delete(discovery.register(client, "job", "a", INSTANCE))
        eventually(lambda: client.get_children("/services"), ["kept"], 90)


def test_log_names_the_missing_preset(harness):
    agent = start_agent(harness, "kratos")
    with connect(agent) as client:
        client.create("/services/job/a", INSTANCE, ephemeral=True, makepath=True)
    eventually(lambda: "spring-cloud-zookeeper" in agent.process.output(), True)


def test_client_learns_its_identity_and_the_zxid_of_an_event(harness):
    with closing(wire.Session(start_agent(harness, "curator").address("zookeeper"))) as session:
        session.ok("auth", 0, "digest", "app:secret")
        assert session.ok("whoAmI") == [[("ip", "127.0.0.1"), ("digest", "app")]]
        session.ok("create", "/a", b"1", wire.OPEN_ACL, wire.PERSISTENT)
        session.ok("getData", "/a", True)
        [stat] = session.ok("setData", "/a", b"2", wire.ANY_VERSION)
        assert session.event_zxid == stat.mzxid


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_consumer_probes_the_parent_of_its_service_on_a_closed_agent(harness):
    with Teams(harness) as teams:
        agent = teams.agent(*CLOSED, config='mounts = [{ preset = "dubbo" }]')
        with connect(agent, auth_data=[("digest", f"app:{teams.red}")]) as client:
            assert client.exists("/services/red-shop/foo") is None
            with pytest.raises(NoAuthError):
                client.exists("/services/blue-shop/foo")
