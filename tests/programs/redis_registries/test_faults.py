import pytest

from clients.agent import Agent
from clients.mounted import OUTAGE_LOGS, A, records, value_of
from clients.redis.messages import receive
from clients.redis.support import connect

pytestmark = pytest.mark.expected_logs(OUTAGE_LOGS)


@pytest.mark.full
def test_heartbeats_and_messages_outlast_each_node_and_an_agent(harness):
    cluster = harness.new_cluster("redis").start()
    agents = [Agent(harness, cluster.endpoints, name=name).start() for name in ("host1", "host2")]
    first, second = map(connect, agents)

    def beat(client, text):
        pipeline = client.pipeline().hset("service:web", A, value_of(A)).expire("service:web", 60)
        pipeline.publish("events", text).execute()
        assert receive(subscription, "data") == (text,)
        return records(cluster, "web")

    with second.pubsub() as subscription:
        subscription.subscribe("events")
        receive(subscription)
        registered = beat(first, "start")
        for server in cluster:
            server.kill()
            cluster.wait_ready([other.name for other in cluster.others(server.name)])
            assert beat(first, server.name) == registered
            cluster.heal()
        agents[0].close()
        assert beat(second, "moved") == registered
