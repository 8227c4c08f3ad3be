"""The Lock and Election services."""

from prove.checks import poll
from prove.cluster import run_cli

from .client import error_of, under


def start_waiting(client, method, name, **fields):
    """Starts a Lock or Campaign, and returns the call once it has written its key."""
    before = client.call("Range", **under(name)).kvs
    call = client.stream(method, [{"name": name, **fields}])
    poll("the candidate has a key", lambda: client.call("Range", **under(name)).kvs != before, 30)
    return call


def test_lock_passes_in_order(etcd, key):
    leases = [etcd.grant() for _ in range(3)][::-1]
    held = etcd.call("Lock", name=key, lease=leases[0])
    assert held.key == b"%s/%x" % (key, leases[0])
    second, third = (start_waiting(etcd, "Lock", key, lease=lease) for lease in leases[1:])
    assert etcd.call("Lock", name=key, lease=leases[0]).key == held.key
    released = etcd.call("Unlock", key=held.key)
    assert next(second).header.revision == released.header.revision
    released = etcd.call("LeaseRevoke", id=leases[1])
    assert next(third).header.revision == released.header.revision


def test_canceled_waiter_leaves_without_passing_the_lock_on(etcd, key):
    held = etcd.call("Lock", name=key)
    second, third = (start_waiting(etcd, "Lock", key) for _ in range(2))
    second.cancel()
    poll("the waiter has left", lambda: etcd.call("Range", **under(key)).count == 2, 30)
    released = etcd.call("Unlock", key=held.key)
    assert next(third).header.revision == released.header.revision


def test_lock_needs_a_live_lease(etcd, key):
    assert error_of(etcd.call, "Lock", name=key, lease=5) == ("UNKNOWN", "etcdserver: requested lease not found")
    held = etcd.call("Lock", name=key)
    assert etcd.call("LeaseTimeToLive", id=etcd.call("Range", key=held.key).kvs[0].lease).granted_ttl == 60


def test_waiter_fails_when_its_lease_ends(roster, key):
    """etcd 3.4 is no control for this: it grants the lock to such a waiter."""
    roster.call("Lock", name=key)
    for method in ("Lock", "Campaign"):
        lease = roster.grant()
        waiter = start_waiting(roster, method, key, lease=lease)
        roster.call("LeaseRevoke", id=lease)
        assert error_of(next, waiter) == ("UNKNOWN", "mutex: session is expired")


def test_election(etcd, key):
    assert error_of(etcd.call, "Leader", name=key) == ("UNKNOWN", "election: no leader")
    assert error_of(etcd.call, "Resign") == ("UNKNOWN", '"leader" field must be provided')
    observer = etcd.stream("Observe", [{"name": key}])
    lease = etcd.grant()
    won = etcd.call("Campaign", name=key, lease=lease, value=b"a")
    assert (won.leader.name, won.leader.lease, won.leader.rev) == (key, lease, won.header.revision)
    assert next(observer).kv.value == b"a"
    second = start_waiting(etcd, "Campaign", key, value=b"b")
    etcd.call("Proclaim", leader=won.leader, value=b"a2")
    assert etcd.call("Campaign", name=key, lease=lease, value=b"a3").leader == won.leader
    etcd.call("Resign", leader=won.leader)
    assert next(second).leader.key == etcd.call("Leader", name=key).kv.key
    assert [next(observer).kv.value for _ in range(3)] == [b"a2", b"a3", b"b"]
    assert error_of(etcd.call, "Proclaim", leader=won.leader) == ("UNKNOWN", "election: not leader")


def test_canceled_call_leaves_the_key_of_its_repetition(roster, key):
    held, lease = roster.call("Lock", name=key), roster.grant()
    first, repeated = (start_waiting(roster, "Lock", key, lease=lease) for _ in range(2))
    index = roster.call("Status").raft_applied_index
    first.cancel()
    poll("the withdrawal is applied", lambda: roster.call("Status").raft_applied_index > index, 30)
    roster.call("Unlock", key=held.key)
    assert roster.call("Range", key=next(repeated).key).count == 1


def test_lock_excludes_the_command(module_harness, roster, key):
    roster.call("Lock", name=key)
    result = run_cli(module_harness.binary, roster.address, "lock", key.decode(), "--no-wait", "--", "true")
    assert result.returncode == 5, result.stderr


def test_invalid_names(roster):
    assert "overlap a mount" in error_of(roster.call, "Lock", name=b"/roster/default/web")[1]
    assert "name too long" in error_of(roster.call, "Lock", name=b"x" * 5000)[1]
