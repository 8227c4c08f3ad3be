"""An import from a real etcd never harms the clients that already use Roster."""

import grpc
import pytest

from clients.agent import start_cluster
from clients.mounted import records
from programs.importing import TIMEOUT_S, EtcdClient, Import, repeating, until
from programs.test_import_etcd import Etcd

from .registries import path_of, value_of

pytestmark = pytest.mark.full


@pytest.fixture
def etcd(harness):
    return Etcd(harness)


@pytest.fixture
def cluster(harness):
    return start_cluster(harness, "target", size=1)


@pytest.fixture
def roster(cluster):
    return EtcdClient(cluster.leader().client_address)


@pytest.fixture
def job(harness, cluster, etcd):
    return Import(harness, cluster, "etcd", etcd.address)


def catch_up(etcd, roster):
    marker = f"marker/{etcd.revision()}"
    etcd.put(marker)
    until("the import has caught up", lambda: roster.get(marker))


def test_revoked_lease_stays_revoked_after_a_restart(etcd, roster, job):
    job.follow()
    lease = etcd.grant(6)
    with repeating(lambda: etcd.renew(lease), 1):
        etcd.put("leader", "old", lease)
        catch_up(etcd, roster)
        roster.revoke(lease)
        roster.outwait(7)
        job.process.kill()
        job.follow()
        assert not roster.get("leader")


@pytest.mark.parametrize("has_locked_before", [False, True])
def test_contender_at_the_source_waits_for_the_holder(etcd, roster, job, has_locked_before):
    holder, contender = etcd.grant(600), etcd.grant(600)
    if has_locked_before:
        etcd.put(f"job/{holder:x}", lease=holder)
    job.follow()
    roster.delete(f"job/{holder:x}")
    roster.put(f"job/{holder:x}", lease=holder)
    etcd.put(f"job/{contender:x}", lease=contender)
    job.wait_for("in conflict")
    assert [kv.lease for kv in roster.scan("job/")] == [holder]
    roster.revoke(holder)
    until("the contender is copied", lambda: [kv.lease for kv in roster.scan("job/")] == [contender])


def test_standby_only_replaces_a_dead_leader(etcd, roster, job):
    job.follow()
    leases = {name: etcd.grant(6) for name in ("k/moved", "k/dead")}
    for name, lease in leases.items():
        etcd.put(name, "leader", lease)
    catch_up(etcd, roster)
    with repeating(lambda: roster.renew(leases["k/moved"]), 1):
        until("the leases expire in etcd", lambda: not etcd.count("k/"))
        standby = etcd.grant(600)
        for name in leases:
            etcd.put(name, "standby", standby)
        job.wait_for("in conflict: key k/moved")
        until("the standby takes over", lambda: roster.values("k/") == {"k/moved": "leader", "k/dead": "standby"})
        etcd.revoke(standby)
        job.finish()
        assert roster.values("k/") == {"k/moved": "leader"}


def test_only_watches_that_would_miss_a_change_fail(etcd, cluster, roster, job):
    own_start = roster.put("other/a")
    etcd.put("k/quiet/a")
    start = etcd.put("k/deleted/a") + 1
    etcd.delete("k/deleted/a")
    for number in range(20):
        end = etcd.put("k/busy/a", str(number))
    job.run("--prefix", "k/")
    cluster.leader().kill()
    cluster.heal()
    assert roster.values("/") == {}
    assert roster.events("other/", own_start, "other/a")
    resumes = {name: bool(roster.events(f"k/{name}/", start, f"k/{name}/a")) for name in ("quiet", "deleted", "busy")}
    assert resumes == {"quiet": True, "deleted": False, "busy": False}
    assert roster.events("k/busy/", end, "k/busy/a") == [(0, "k/busy/a", "19")]
    with pytest.raises(grpc.RpcError, match="compacted"):
        roster.range(key=b"k/quiet/a", revision=end)


def test_cache_learns_the_new_revision_of_each_key(etcd, roster, job):
    etcd.put("object")
    job.follow()
    for _ in range(10):
        catch_up(etcd, roster)
    request = roster.pb.WatchRequest(create_request={"key": b"object", "start_revision": etcd.revision() + 1})
    event = next(it.events[0] for it in roster.watches.Watch(iter([request]), TIMEOUT_S) if it.events)
    assert event.kv.mod_revision == roster.get("object").mod_revision


def test_deletion_reaches_a_drained_copy_but_no_drained_owner(etcd, cluster, roster, job):
    for port in 81, 82:
        etcd.put(path_of("web", port), value_of(port))
    job.follow()
    roster.put(path_of("web", 82), value_of(82), roster.grant(600))
    for port in 81, 82:
        cluster.cli("drain", f"web/127.0.0.1:{port}")
        etcd.delete(path_of("web", port))
    job.finish()
    assert list(records(cluster, "web")) == ["127.0.0.1:82"]
