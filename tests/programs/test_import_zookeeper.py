"""Moves from a real ZooKeeper to three nodes."""

import json
from contextlib import contextmanager

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NotEmptyError
from kazoo.security import make_digest_acl

from clients.agent import Agent
from clients.mounted import OUTAGE_LOGS
from programs.importing import EtcdClient, Import, kill_leader, until
from programs.outside import start_zookeeper
from prove.client import list_all

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

NODES = "/zookeeper/nodes"


@contextmanager
def connect(address):
    client = KazooClient(address, timeout=30)
    client.start(60)
    try:
        yield client
    finally:
        client.stop()
        client.close()


def register(client, port, **options):
    value = json.dumps({"host": "localhost", "port": port}).encode()
    return client.create(f"/services/web/localhost:{port}", value, makepath=True, **options)


def dump(client, path):
    """Returns all that an import must preserve."""
    data, stat = client.get(path)
    children = {name: dump(client, f"{path}/{name}") for name in client.get_children(path)}
    return data, stat.ctime, stat.mtime, stat.version, stat.cversion, stat.aversion, stat.numChildren, children


def stored_paths(roster):
    return [kv.key.decode().removeprefix(NODES) for kv in roster.scan(NODES)]


@pytest.fixture
def address(harness):
    return start_zookeeper(harness)


@pytest.fixture
def source(address):
    with connect(address) as client:
        yield client


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("target").start()


@pytest.fixture
def roster(cluster):
    return EtcdClient(cluster.follower().client_address)


@pytest.fixture
def job(harness, cluster, address):
    return Import(harness, cluster, "zookeeper", address)


def test_following_import_ends_equal_after_crashes(source, cluster, roster, job):
    source.create("/k")
    for result in [source.create_async(f"/k/{number}", b"%d" % number) for number in range(2000)]:
        result.get()
    source.create("/k/lock", ephemeral=True)
    job.start()
    until("the copy has begun", lambda: roster.count(NODES))
    job.process.kill()
    job.follow()
    kill_leader(cluster)
    source.delete("/k/0")
    source.set("/k/1", b"\xff" * 1_000_000)
    until("the change is copied", lambda: len(roster.get(f"{NODES}/k/1").value) == 1_000_000)
    report = job.finish()
    assert report["keys"] == {"equal": 2 * 2001}
    assert report["warnings"] == ['sessions don\'t move; ephemeral nodes left out: 1, such as "/k/lock"']
    stats = json.loads(roster.get("/zookeeper/stats/k").value)
    assert (stats["created"], stats["children"]) == (2001, 1999)
    assert roster.get("/zookeeper/stats/k/1").mod_revision >= roster.get(f"{NODES}/k/1").mod_revision
    assert job.run()["writes"] == 0

    keys = [f"{NODES}/extra", "/zookeeper/sessions/1", "other"]
    for key in keys:
        roster.put(key)
    job.run("--prune")
    assert [bool(roster.get(key)) for key in keys] == [False, True, True]


def test_protected_nodes_only_move_on_request(source, roster, job):
    for path in ("/a/b/c", "/a/bc"):
        source.create(path, makepath=True)
    source.create("/secret", b"s", [make_digest_acl("user", "password", all=True)])
    assert "its ACL denies access" in job.error("--source-user", "user:wrong", "--drop-acls")
    assert "--drop-acls" in job.error("--source-user", "user:password")
    assert "has no node" in job.error("--path", "/typo")
    assert stored_paths(roster) == []
    assert job.run("--exclude", "/secret", "--dry-run")["keys"] == {"to create": 2 * 5}
    job.run("--path", "/a/b/")
    assert stored_paths(roster) == ["/", "/a", "/a/b", "/a/b/c"]
    job.env["ROSTER_SOURCE_PASSWORD"] = "password"
    assert "/secret" in job.run("--source-user", "user", "--drop-acls", "--overwrite")["warnings"][0]
    assert roster.get(f"{NODES}/secret").value == b"s"


def test_only_copies_of_ephemeral_instances_expire(source, cluster, job, tmp_path):
    def keys():
        return list(list_all(cluster.leader().node)[1])

    config = tmp_path / "agent.toml"
    config.write_text(
        '[[mounts]]\nadapter = "zookeeper"\npath = "/r/{service}/{id}"\nvalue = "{host}:{port}"\nnamespace = "shop"'
    )
    job.command += ["--agent-config", config, "--service-ttl", "5s"]
    source.create("/r/web/a", b"localhost:1", makepath=True)
    source.create("/r/web/b", b"localhost:2", ephemeral=True)
    source.create("/r/web/plain")
    report = job.run()
    assert report["instances"] == {"equal": 2} and "/r/web/plain" in report["warnings"][0]
    until("the ephemeral instance expires", lambda: keys() == [("shop", "web", "a")])
    source.delete("/r", recursive=True)
    job.run()
    assert keys() == []


def test_agent_serves_the_copy_like_zookeeper(harness, source, cluster, job):
    source.create("/app/null", None, makepath=True)
    source.create("/app/ä b", b"first")
    source.set("/app/ä b", b"\xff")
    items = [source.create("/app/queue/item-", b"x", sequence=True, makepath=True) for _ in range(3)]
    source.delete(items[-1])
    register(source, 1, ephemeral=True)
    register(source, 2)
    job.run()
    agent = Agent(harness, cluster.endpoints, "--keys").start()
    with connect(agent.address("zookeeper")) as target:
        assert dump(target, "/app") == dump(source, "/app")
        assert sorted(target.get_children("/services/web")) == ["localhost:1", "localhost:2"]
        register(target, 1, ephemeral=True)
        assert job.run()["instances"] == {"equal": 1, "left to the owner": 1}
        assert target.create("/app/queue/item-", sequence=True) == source.create("/app/queue/item-", sequence=True)
        assert target.set("/app/ä b", b"", version=1).version == 2
        with pytest.raises(NotEmptyError):
            target.delete("/app")


def test_later_import_leaves_a_lock_with_its_holder(harness, source, cluster, job):
    source.create("/lock")
    job.run()
    with connect(Agent(harness, cluster.endpoints, "--keys").start().address("zookeeper")) as client:
        for side in (source, client, client):
            side.delete(side.create("/lock/", sequence=True))
        assert client.Lock("/lock").acquire(blocking=False)
        job.run()
        job.run("--overwrite")
        assert not client.Lock("/lock").acquire(blocking=False)


def test_long_path_moves(harness, address, source, cluster):
    path = source.create("/" + "x" * 9_000, b"data")
    Import(harness, cluster, "zookeeper", address).run()
    with connect(Agent(harness, cluster.endpoints, "--keys").start().address("zookeeper")) as client:
        assert dump(client, path) == dump(source, path)
