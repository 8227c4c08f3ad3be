"""An agent's cached responses are never stale, and its number of connections is a setting."""

from contextlib import ExitStack, closing

import pytest

from clients.agent import Agent, shared_agent
from clients.redis.support import encode as redis_command
from leaks.endings import connect, read_until
from programs.consul_kv.client import Client
from prove.checks import poll
from prove.http2 import wait_for_close

pytestmark = pytest.mark.full


def test_cached_response_follows_records_outputs_and_parameters(harness):
    def write(path, body=None):
        assert consul.call("PUT", f"agent/{path}", body).status == 200

    def outputs(query=""):
        first, second = (consul.call("GET", f"health/checks/web?{query}").json() for _ in range(2))
        assert first == second
        return [check["Output"] for check in first]

    consul = Client(shared_agent(harness).address("consul"))
    for name in "ab":
        write("service/register", {"Name": "web", "ID": name, "Tags": [name], "Check": {"CheckID": name, "TTL": "1h"}})
        write(f"check/pass/{name}?note={name}")
    assert [outputs(it) for it in ("", "tag=a", "tag=b", "filter=CheckID==a")] == [["a", "b"], ["a"], ["b"], ["a"]]
    # A new output alone isn't written to the record.
    write("check/pass/a?note=new")
    assert outputs() == ["new", "b"]
    write("service/deregister/b")
    assert outputs() == ["new"]


@pytest.mark.expected_logs({"client limit reached": "the test exceeds the limit"})
@pytest.mark.parametrize("flags, config", [(["--max-connections=3"], None), ([], "max-connections = 3")])
def test_connections_are_limited(harness, flags, config):
    with ExitStack() as stack:
        agent = stack.enter_context(closing(Agent(harness, harness.healthy_cluster().endpoints, *flags, config=config)))
        address = agent.start().address("redis")
        for _ in range(3):
            connection = stack.enter_context(connect(address))
            connection.sendall(redis_command("PING"))
            read_until(connection, "PONG")
        assert wait_for_close(stack.enter_context(connect(address)))


def test_evicted_connection_is_logged(harness):
    with ExitStack() as stack:
        agent = stack.enter_context(closing(Agent(harness, harness.healthy_cluster().endpoints, "--max-connections=2")))
        address = agent.start().address("redis")
        unused = [stack.enter_context(connect(address)) for _ in range(3)]
        assert wait_for_close(unused[0])
        poll("the agent logs it", lambda: "closing an unused connection" in agent.process.output(), 30)


@pytest.mark.expected_logs({"too few file descriptors": "the test asks for too many"})
def test_unreachable_limit_is_reported(harness):
    with closing(Agent(harness, harness.healthy_cluster().endpoints, f"--max-connections={1 << 40}")) as agent:
        assert "too few file descriptors for --max-connections" in agent.start().process.output()
