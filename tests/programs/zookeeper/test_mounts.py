"""Stored nodes beside instances, and the limits of both."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from kazoo.exceptions import BadArgumentsError, BadVersionError, InvalidACLError, NoAuthError, UnimplementedError
from kazoo.security import make_digest_acl

from clients.agent import Agent
from clients.mounted import A, B, add_instance, call, records, wait_for
from clients.tokens.support import token_file
from clients.zookeeper.support import connect
from prove.logs import REJECTED_CALL_LOGS

MOUNT = 'mounts = [{ adapter = "zookeeper", path = "/r/{service}/{id}", value = "{host}:{port}" }]'


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("mounts", size=1).start()


@pytest.fixture(scope="module")
def client(module_harness, cluster):
    with connect(Agent(module_harness, cluster.endpoints, "--keys", config=MOUNT).start()) as client:
        yield client


def test_plain_nodes_live_beside_instances(cluster, client):
    client.create("/r/a/plain", makepath=True)
    client.create("/r/a/one", A.encode(), ephemeral=True)
    assert (client.get_children("/r/a"), list(records(cluster, "a"))) == (["one", "plain"], ["one"])
    client.delete("/r/a", recursive=True)
    assert (client.exists("/r/a"), records(cluster, "a")) == (None, {})


def test_instance_follows_a_sequential_node(cluster, client):
    path = client.create("/r/b/member_", A.encode(), ephemeral=True, sequence=True, makepath=True)
    client.set(path, B.encode())
    record = records(cluster, "b")["member_0000000000"]
    assert (record["address"], int(record["leaseId"])) == ("10.0.0.2", client.client_id[0])
    client.delete(path)
    assert (client.get_children("/r/b"), records(cluster, "b")) == ([], {})


def test_writes_of_other_protocols_raise_versions(cluster, client):
    for path in ("/r/c/one", "/config"):
        client.create(path, A.encode())
        assert [client.set(path, A.encode(), version).version for version in (0, 1)] == [1, 2]
    call(cluster, "PATCH", "/v1/services/c/one", {"weight": 5})
    cluster.cli("kv", "put", "/zookeeper/nodes/config", "new")
    for path in ("/r/c/one", "/config"):
        with pytest.raises(BadVersionError):
            client.set(path, A.encode(), 2)
    assert client.get("/config")[0] == b"new"


def test_service_exists_while_it_has_instances(cluster, client):
    events = []
    assert client.exists("/r/d", lambda event: events.append(event.type)) is None
    add_instance(cluster, "d", "one", A)
    wait_for("events", lambda: events, ["CREATED"])
    assert client.exists("/r/d", lambda event: events.append(event.type)).numChildren == 1
    call(cluster, "DELETE", "/v1/services/d/one")
    wait_for("events", lambda: events, ["CREATED", "DELETED"])


@pytest.mark.expected_logs({"rejecting a ZooKeeper": "the test sends such requests"})
def test_unsupported_writes_change_nothing(client):
    for path in ("/secret", "/r/e/secret"):
        with pytest.raises(InvalidACLError):
            client.create(path, A.encode(), acl=[make_digest_acl("owner", "example", all=True)])
    client.create("/r/e/one", A.encode())
    with pytest.raises(UnimplementedError), client.transaction() as transaction:
        transaction.create("/secret")
        transaction.delete("/r/e/one")
    assert (client.exists("/secret"), client.get_children("/r/e")) == (None, ["one"])


@pytest.mark.expected_logs({"rejecting a ZooKeeper": "the test sends such requests"})
def test_limits(client):
    def create_children(count):
        with client.transaction() as transaction:
            for number in range(count):
                transaction.create(f"/large/{number}")

    client.create("/large", bytes(1_000_000))
    too_long = "/" + "x" * (16 << 10)
    for write in (lambda: create_children(1001), lambda: client.create(too_long)):
        with pytest.raises(BadArgumentsError):
            write()
    create_children(1000)
    data, stat = client.get("/large")
    assert (len(data), stat.numChildren, client.states) == (1_000_000, 1000, [])


@pytest.mark.expected_logs(REJECTED_CALL_LOGS | {"rejecting a ZooKeeper write": "the token lacks the grant"})
def test_stored_node_in_a_mount_needs_the_grant_for_its_service(harness, cluster):
    token = token_file(cluster, "agent", "--read", "*", "--write", "shop", "--write-keys", "/zookeeper/*")
    with connect(Agent(harness, cluster.endpoints, "--keys", "--token-file", token, name="host2").start()) as client:
        client.create(f"/services/shop/{A}", makepath=True)
        with pytest.raises(NoAuthError):
            client.create(f"/services/bank/{A}", makepath=True)


def test_server_version(client):
    assert client.server_version() == (3, 8, 0)


@pytest.mark.full
def test_agents_share_one_sequence(deployment):
    clients = [deployment.connect(number % 2) for number in range(8)]
    clients[0].create("/queue")
    with ThreadPoolExecutor(8) as pool:
        created = pool.map(lambda client: [client.create("/queue/", sequence=True) for _ in range(50)], clients)
        assert sorted(path for paths in created for path in paths) == [f"/queue/{number:010}" for number in range(400)]
