"""With a full key quota or full disks, only growth fails, and each protocol's monitoring reports it.

A scenario is a generator. It sets up its state, yields until the cluster is full, and then runs its checks.
"""

import json
import subprocess
import time
from contextlib import ExitStack, closing, suppress

import pytest
from kazoo.exceptions import BadArgumentsError, BadVersionError, NodeExistsError, NoNodeError
from kazoo.protocol.serialization import Delete
from redis.exceptions import OutOfMemoryError

from clients.agent import Agent
from clients.mounted import TIMEOUT_S, A, B, records, send_until_closed, value_of, wait_for
from clients.redis import support as redis
from clients.zookeeper import support as zookeeper
from prove.checks import CheckFailed, CheckSkipped, poll
from prove.client import expect_error, grant_lease, instance_key, new_instance, register
from prove.cluster import child_env, run_cli
from prove.full_disk import DISK_MIB, mount_small_disk
from prove.stubs import pb

from .consul_kv.client import Client as ConsulClient
from .etcd.client import Client as EtcdClient
from .etcd.client import error_of
from .eureka import client as eureka

pytestmark = pytest.mark.expected_logs(
    dict.fromkeys(
        ["no room for the key", "rejecting a ZooKeeper write", "disk space", "cannot update an instance"],
        "the cluster is full",
    )
)

QUOTA_BYTES = 1 << 20
KEY_OVERHEAD_BYTES = 256
FILLER = b"filler"
# Below the 96 MiB that a node keeps free.
FULL_DISK_MIB = 90
NO_SPACE = "etcdserver: mvcc: database space exceeded"


class Deployment(ExitStack):
    def __init__(self, harness, shortage):
        super().__init__()
        self.harness, self.are_disks_full, self.disks = harness, shortage == "disks", []

    def start(self):
        self.cluster = self.harness.new_cluster("full")
        if self.are_disks_full:
            for server in self.cluster:
                self.disks.append(mount_small_disk(self.cluster.root / f"{server.name}-disk", self))
                server.data_dir = self.disks[-1] / "data"
        self.enter_context(closing(self.cluster)).start()
        self.cluster.cli("cluster", "settings", f"total-key-bytes={QUOTA_BYTES}")
        self.agent = Agent(self.harness, self.cluster.endpoints, "--keys", eureka=True).start()
        self.etcd = self.enter_context(closing(EtcdClient(self.cluster.follower().client_address)))

    def resize_disks(self, mib):
        for disk in self.disks:
            subprocess.run(["mount", "-o", f"remount,size={mib}m", disk], check=True)

    def fill(self):
        """Fills the disks, or the quota to its last byte."""
        if self.are_disks_full:
            self.resize_disks(FULL_DISK_MIB)
            poll("the disks are full", lambda: "DISK_FULL" in self.alarms(), TIMEOUT_S)
            return
        self.etcd.call("DeleteRange", key=FILLER)
        self.etcd.call("Range", key=FILLER)
        free_bytes = QUOTA_BYTES - self.etcd.call("Status").db_size
        self.etcd.call("Put", key=FILLER, value=bytes(free_bytes - KEY_OVERHEAD_BYTES - len(FILLER)))

    def make_room(self):
        self.resize_disks(DISK_MIB)
        self.etcd.call("DeleteRange", key=FILLER)

    def alarms(self):
        return {alarm.kind for server in self.cluster for alarm in server.node.status().alarms}

    def etcdctl(self, *arguments):
        command = ["etcdctl", "--endpoints", self.etcd.address, "--command-timeout=60s", *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=90).stdout

    def health(self, server, query=""):
        with closing(EtcdClient(server.client_address)) as client, client.open(f"/health{query}") as response:
            return response.status, json.load(response)["reason"]

    def is_read_only(self):
        return send_until_closed(self.agent.ports["zookeeper"], b"isro") == b"ro"

    def agent_gauge(self):
        gauges = ConsulClient(self.agent.address("consul")).call("GET", "agent/metrics").json()["Gauges"]
        return {gauge["Name"]: gauge["Value"] for gauge in gauges}.get("roster_agent_cluster_full")


def native(deployment):
    node = deployment.cluster.follower().node
    lease = grant_lease(node, 600).lease.lease_id
    register(node, new_instance("native", "a"), lease=lease)
    yield
    assert node.leases.Renew(pb.RenewRequest(lease_ids=[lease])).results[0].outcome == pb.RenewResult.RENEWED
    register(node, new_instance("native", "a"), lease=lease)
    if deployment.are_disks_full:
        for added in (new_instance("native", "b"), new_instance("native", "a", metadata={"more": "x" * 200})):
            expect_error(lambda added=added: register(node, added, lease=lease), "RESOURCE_EXHAUSTED", "DISK_FULL")
    assert node.registry.Deregister(pb.DeregisterRequest(key=instance_key("native", "a"))).existed
    assert node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease)).existed
    alarm = "DISK_FULL" if deployment.are_disks_full else "LIMIT_ALMOST_REACHED"
    poll(f"{alarm} is raised", lambda: alarm in deployment.alarms(), TIMEOUT_S)


def roster_lock(deployment):
    cluster, done = deployment.cluster, deployment.harness.new_dir("lock") / "done"
    script = f"echo running; until [ -e {done} ]; do sleep 0.1; done"
    holder = deployment.harness.new_process("lock")
    command = [cluster.binary, "lock", "job", "--", "sh", "-c", script]
    holder.spawn(command, child_env(ROSTER_ENDPOINTS=cluster.endpoints))
    poll("the command runs", lambda: "running" in holder.output(), TIMEOUT_S)
    yield
    refused = run_cli(cluster.binary, cluster.endpoints, "lock", "other", "--", "true")
    assert refused.returncode != 0 and "disk space" in refused.stderr, refused.stderr
    done.touch()
    assert holder.wait(TIMEOUT_S) == 0, holder.output()
    assert not deployment.etcd.call("Range", key=b"job/", range_end=b"job0").kvs


def etcd(deployment):
    client = deployment.etcd
    lease = client.grant()
    lock = client.call("Lock", name=b"/lock", lease=lease).key
    client.call("Put", key=b"/color", value=b"blue")
    yield
    for key, value in [(b"/new", b""), (b"/color", b"yellow")]:
        assert error_of(client.call, "Put", key=key, value=value) == ("RESOURCE_EXHAUSTED", NO_SPACE)
    client.call("Put", key=b"/color", value=b"pink")
    assert client.call("LeaseKeepAlive", id=lease).ttl > 0
    client.call("Unlock", key=lock)
    assert client.call("DeleteRange", key=b"/color").deleted == 1
    client.call("LeaseRevoke", id=lease)

    for server in deployment.cluster:
        wait_for("/health", lambda server=server: deployment.health(server), (503, "ALARM NOSPACE"))
        assert deployment.health(server, "?exclude=NOSPACE&serializable=true") == (200, "")
    member = client.call("Status").header.member_id
    assert client.http("/v3/maintenance/alarm", {})["alarms"] == [{"memberID": str(member), "alarm": "NOSPACE"}]
    assert "alarms" not in client.http("/v3/maintenance/alarm", {"alarm": "CORRUPT"})
    assert deployment.etcdctl("alarm", "list").split() == [f"memberID:{member}", "alarm:NOSPACE"]
    assert f"memberID:{member} alarm:NOSPACE" in deployment.etcdctl("endpoint", "status")


def consul(deployment):
    client, large = ConsulClient(deployment.agent.address("consul")), "x" * 50_000
    session = client.session(TTL="600s", LockDelay="0s")
    assert client.put(f"small?acquire={session}", "held") and client.put(f"large?acquire={session}", large)
    assert client.put("semaphore", "two holders")
    yield
    refused = client.call("PUT", f"kv/new?acquire={session}")
    assert refused.status == 500 and NO_SPACE in refused.body.decode()
    assert client.call("PUT", f"session/renew/{session}").json()
    assert client.put(f"large?release={session}", large) and client.put(f"small?release={session}")
    assert client.call("GET", "kv/large?raw").body.decode() == large
    assert "Session" not in client.entry("large") | client.entry("small") and not client.entry("small")["Value"]
    assert client.put(f"semaphore?cas={client.entry('semaphore')['ModifyIndex']}", "one holder")
    assert client.call("DELETE", "kv/large").json()
    client.destroy(session)
    wait_for("the gauge", deployment.agent_gauge, 1)


def assert_resumes(agent, client):
    """Takes over the client's session, and waits until the client has taken it back."""
    session, password = client.client_id
    # The client may be so quick that the agent closes this connection before it has responded.
    with suppress(CheckFailed), closing(zookeeper.Connection(agent, id=session, password=password)):
        pass
    wait_for("states", lambda: client.states, ["SUSPENDED", "CONNECTED"])


def zookeeper_nodes(deployment):
    holder = deployment.enter_context(zookeeper.connect(deployment.agent, timeout_s=40))
    lock = holder.Lock("/app/lock")
    assert lock.acquire()
    for path in ("/app/tree/leaf", "/app/single", "/app/queue/item"):
        holder.create(path, makepath=True)
    zookeeper.register(holder, "zookeeper", A)
    mover = deployment.enter_context(zookeeper.connect(deployment.agent, timeout_s=40))
    yield
    assert_resumes(deployment.agent, mover)
    with zookeeper.connect(deployment.agent) as client:
        assert client.get_children("/services/zookeeper") == [A]
        with pytest.raises(BadArgumentsError):
            client.create("/app/new")
        with pytest.raises(NodeExistsError):
            client.create("/app/single", b"more")
        with pytest.raises(NoNodeError):
            client.create("/app/missing/new")
        with pytest.raises(NoNodeError):
            client.set("/app/missing", b"more")
        with pytest.raises(BadVersionError):
            client.set("/app/single", b"more", version=5)
        if deployment.are_disks_full:
            with pytest.raises(BadArgumentsError):
                zookeeper.register(client, "zookeeper", B)
        events = []
        for path in ("/app/tree", "/app/tree/leaf"):
            holder.exists(path, lambda event: events.append((event.type, event.path)))
        multi = client.transaction()
        multi.delete("/app/tree/leaf")
        multi.delete("/app/tree")
        assert multi.commit() == [True, True]
        wait_for("events", lambda: events, [("DELETED", "/app/tree/leaf"), ("DELETED", "/app/tree")])
        deployment.fill()
        client.delete("/app/queue/item")
        assert client.get_children("/app/queue") == [] and client.states == []

    # A session without a key can't move, and its old connection can't write afterwards.
    deployment.fill()
    other = Agent(deployment.harness, deployment.cluster.endpoints, "--keys", name="host2").start()
    deployment.callback(other.close)
    with closing(zookeeper.Connection(deployment.agent)) as old:
        with closing(zookeeper.Connection(other, id=old.session.session_id, password=old.session.passwd)) as new:
            assert new.session.time_out == 0
        with pytest.raises((CheckFailed, ConnectionError)):
            old.call(Delete("/app/single", -1))
    assert holder.exists("/app/single")
    assert lock.release() and holder.get_children("/app/lock") == [] and holder.states == []
    poll("isro reports it", deployment.is_read_only, TIMEOUT_S)


def redis_keys(deployment):
    client = deployment.enter_context(redis.connect(deployment.agent))

    def heartbeat():
        client.hset("service:hash", A, value_of(A))
        assert client.expire("service:hash", 600)
        assert client.set(f"service:string:{A}", value_of(A), ex=600)
        client.zadd("services:sorted", {A: time.time() + 600})

    heartbeat()
    yield
    heartbeat()
    if deployment.are_disks_full:
        with pytest.raises(OutOfMemoryError):
            client.hset("service:hash", B, value_of(B))
    assert client.hdel("service:hash", A) == client.delete(f"service:string:{A}") == 1
    assert client.zrem("services:sorted", A) == 1 and records(deployment.cluster, "hash") == {}
    wait_for("the gauge", deployment.agent_gauge, 1)
    assert client.info()["aof_last_write_status"] == ("err" if deployment.are_disks_full else "ok")


def eureka_instances(deployment):
    client = eureka.Client(deployment.agent.address("eureka"))
    path = client.register(eureka.instance("shop"))
    yield
    assert client.heartbeat(path) == 200
    client.register(eureka.instance("shop", status="DOWN", lastDirtyTimestamp=eureka.DIRTY_MS + 1))
    assert client.status(path) == "DOWN"
    assert client.try_register(eureka.instance("shop", "b"))[0] == (503 if deployment.are_disks_full else 204)
    client.write("DELETE", path)
    poll("the gauge is set", lambda: "\nroster_agent_cluster_full 1" in client.call("GET", "/metrics")[1], TIMEOUT_S)


def recovery(deployment):
    yield
    with zookeeper.connect(deployment.agent) as client:
        deployment.make_room()
        for server in deployment.cluster:
            wait_for("/health", lambda server=server: deployment.health(server), (200, ""))
        wait_for("the gauge", deployment.agent_gauge, 0)
        assert not deployment.is_read_only() and not deployment.etcdctl("alarm", "list")
        client.create("/late", ephemeral=True)
        assert_resumes(deployment.agent, client)


SCENARIOS = [native, roster_lock, etcd, consul, zookeeper_nodes, redis_keys, eureka_instances, recovery]


@pytest.fixture(scope="module", params=["quota", pytest.param("disks", marks=pytest.mark.full)])
def prepared(request, module_harness):
    with Deployment(module_harness, request.param) as deployment:
        try:
            deployment.start()
        except CheckSkipped as reason:
            pytest.skip(str(reason))
        waiting = {scenario: scenario(deployment) for scenario in SCENARIOS}
        for steps in waiting.values():
            next(steps)
        yield deployment, waiting


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_only_growth_fails(prepared, scenario):
    deployment, waiting = prepared
    deployment.fill()
    assert list(waiting[scenario]) == []
