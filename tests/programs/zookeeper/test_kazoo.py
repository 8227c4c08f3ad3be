"""Runs kazoo's recipes outside the mounts, while the leader and an agent are killed."""

import threading
from contextlib import closing

import pytest
from kazoo.recipe.cache import TreeCache

from clients.mounted import OUTAGE_LOGS, TIMEOUT_S, wait_for

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]


def test_lock_is_granted_in_order(deployment):
    first, second, third = (deployment.connect(0).Lock("/app/lock", name) for name in "abc")
    other = deployment.connect(1).Lock("/app/lock", "other")
    assert first.acquire(timeout=TIMEOUT_S)
    for lock, contenders in ((second, ["a", "b"]), (third, ["a", "b", "c"])):
        threading.Thread(target=lock.acquire, daemon=True).start()
        wait_for("contenders", other.contenders, contenders)

    deployment.kill_leader_and_first_agent()
    assert not other.acquire(blocking=False)
    assert other.contenders() == ["a", "b", "c"]
    assert not second.is_acquired
    first.release()
    wait_for("holders", lambda: (second.is_acquired, third.is_acquired), (True, False))
    second.client.stop()
    wait_for("the last contender holds the lock", lambda: third.is_acquired, True)
    assert other.contenders() == ["c"]


def test_elected_client_leads_until_it_resigns(deployment):
    leaders, resignations = [], threading.Semaphore(0)

    def lead(name):
        leaders.append(name)
        resignations.acquire()

    for agent, contenders in enumerate((["a"], ["a", "b"])):
        name = contenders[-1]
        election = deployment.connect(agent).Election("/app/election", name)
        threading.Thread(target=election.run, args=(lead, name), daemon=True).start()
        wait_for("contenders", election.contenders, contenders)
        wait_for("leaders", lambda: leaders, ["a"])

    deployment.kill_leader_and_first_agent()
    assert (election.contenders(), leaders) == (["a", "b"], ["a"])
    resignations.release()
    wait_for("leaders", lambda: leaders, ["a", "b"])
    resignations.release()
    wait_for("contenders", election.contenders, [])


def test_queues_deliver_each_item_once_in_order(deployment):
    first, second = deployment.connect(0), deployment.connect(1)
    items = [b"%d" % number for number in range(12)]
    producer, locking = first.Queue("/app/queue"), first.LockingQueue("/app/locking")
    for item in items[:6]:
        producer.put(item)
    assert producer.get() == items[0]
    locking.put_all(items)
    assert locking.get(TIMEOUT_S) == items[0]

    deployment.kill_leader_and_first_agent()
    for item in items[6:]:
        producer.put(item)
    producer.put(b"urgent", priority=1)
    assert list(iter(second.Queue("/app/queue").get, None)) == [b"urgent", *items[1:]]
    assert second.LockingQueue("/app/locking").get(TIMEOUT_S) == items[1]
    assert locking.consume()
    assert len(locking) == len(items) - 1


def test_party_lists_members_with_live_sessions(deployment):
    first, second = (deployment.connect(agent).Party("/app/party", f"worker-{agent}") for agent in (0, 1))
    first.join()
    second.join()
    wait_for("members", lambda: sorted(first), ["worker-0", "worker-1"])

    deployment.kill_leader_and_first_agent()
    assert sorted(first) == sorted(second) == ["worker-0", "worker-1"]
    second.leave()
    assert list(first) == ["worker-0"]
    first.client.stop()
    wait_for("members", lambda: list(second), [])


def cached_tree(cache, path):
    node = cache.get_data(path)
    tree = {path: node.data} if node else {}
    for child in cache.get_children(path, ()):
        tree |= cached_tree(cache, f"{path}/{child}")
    return tree


def test_tree_cache_follows_all_changes(deployment):
    reader, writer = deployment.connect(0), deployment.connect(1)
    with closing(TreeCache(reader, "/app")) as cache:
        cache.start()
        writer.create("/app/a/b", b"1", makepath=True)
        writer.create("/app/c", b"2", ephemeral=True)
        expected = {"/app": b"", "/app/a": b"", "/app/a/b": b"1", "/app/c": b"2"}
        wait_for("the cache", lambda: cached_tree(cache, "/app"), expected)

        deployment.kill_leader_and_first_agent()
        writer.delete("/app/a", recursive=True)
        writer.set("/app/c", b"3")
        writer.create("/app/d", b"4")
        wait_for("the cache", lambda: cached_tree(cache, "/app"), {"/app": b"", "/app/c": b"3", "/app/d": b"4"})
        writer.stop()
        wait_for("the cache", lambda: cached_tree(cache, "/app"), {"/app": b"", "/app/d": b"4"})
