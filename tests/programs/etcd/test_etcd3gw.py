"""OpenStack's client for the gateway."""

import queue

import etcd3gw
import pytest
from etcd3gw.watch import Watcher

from prove.logs import NO_QUORUM_LOGS

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(NO_QUORUM_LOGS)]


def test_etcd3gw_outlasts_the_leader(harness):
    cluster = harness.new_cluster("etcd3gw").start()
    leader = cluster.leader()
    followers = cluster.others(leader.name)
    first, second = (etcd3gw.client("127.0.0.1", server.client_port) for server in followers)
    assert len(first.members()) == 3
    events = queue.SimpleQueue()
    watcher = Watcher(second, "/app/a", events.put)
    lease = first.lease(600)
    assert first.create("/app/a", "1", lease) and not second.create("/app/a", "2")
    lock = first.lock("job", 600)
    assert lock.acquire()

    leader.kill()
    cluster.wait_ready([server.name for server in followers])
    assert (lease.refresh(), lease.keys()) == (600, [b"/app/a"])
    assert lock.is_acquired() and not second.lock("job").acquire()
    assert lock.release() and second.lock("job").acquire()
    large = b"x" * 300_000
    first.put("/app/a", large, lease)
    assert [value for value, _ in second.get_prefix("/app/")] == [large]
    lease.revoke()
    assert lease.refresh() == -1
    assert [events.get(timeout=30)["kv"].get("value") for _ in range(3)] == [b"1", large, None]
    watcher.stop()
