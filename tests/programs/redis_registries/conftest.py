import pytest

from clients.agent import Agent
from clients.redis.support import connect
from manual.examples import example
from prove.runner import REPO_ROOT


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("redis", size=1).start()


@pytest.fixture(scope="module")
def agents(module_harness, cluster):
    """Two agents with the default mounts, and those in the manual."""
    config = (REPO_ROOT / "cluster/mounts.toml").read_text() + example("docs/use/redis.md", "redis-mounts")
    return [Agent(module_harness, cluster.endpoints, name=name, config=config).start() for name in ("host1", "host2")]


@pytest.fixture
def client(agents):
    with connect(agents[0]) as client:
        yield client
