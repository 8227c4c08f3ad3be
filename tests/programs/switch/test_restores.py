"""An import continues after Roster has been restored from a backup."""

import re
import shutil
import signal
from contextlib import ExitStack

import pytest

from clients.mounted import OUTAGE_LOGS
from programs.consul_support import Api, eventually
from programs.importing import TIMEOUT_S, EtcdClient, Import, differences, until
from programs.outside import start_consul
from programs.test_import_etcd import Etcd
from releases.last_release import RELEASE, release_binary

from .registries import SYSTEMS, Switch
from .secured import RESTORE_LOGS, back_up, restore

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | RESTORE_LOGS)]


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("target", size=1).start()


@pytest.fixture
def consul(harness):
    return Api(*start_consul(harness))


def copies(consul):
    return [entry["Node"]["Node"] for entry in consul.get("health/service/web?passing")]


def restore_and_wait(cluster, job):
    before = job.process.output().count("following")
    restore(cluster)
    until("the import follows again", lambda: job.process.output().count("following") > before)


def register(cluster):
    cluster.cli("register", "web/a", "--permanent", "--address", "127.0.0.1", "--port", "80")


@pytest.mark.parametrize("run", ["same", "next", "next with --journal"])
def test_lost_writes_are_repeated_and_those_of_moved_programs_stay(harness, cluster, tmp_path, run):
    etcd, roster = Etcd(harness), EtcdClient(cluster["n1"].client_address)
    job = Import(harness, cluster, "etcd", etcd.address, *["--journal", tmp_path / "journal"] * ("journal" in run))
    for name in "kept", "changed", "deleted", "changed-in-roster", "deleted-in-roster":
        etcd.put(f"k/{name}", "old")
    job.follow()
    roster.put("k/changed-in-roster", "moved")
    roster.delete("k/deleted-in-roster")
    roster.put("k/own", "moved")
    back_up(cluster)

    etcd.put("k/changed", "new")
    etcd.delete("k/deleted")
    etcd.put("k/created", "new")
    etcd.put("k/leased", "new", etcd.grant(600))
    expected = {"k/kept": "old", "k/changed-in-roster": "moved", "k/own": "moved"}
    expected |= dict.fromkeys(["k/changed", "k/created", "k/leased"], "new")
    eventually(lambda: roster.values("k/"), expected)
    if run != "same":
        job.process.kill()
    restore(cluster)
    if run != "same":
        found = differences(job.run("--dry-run", code=1))
        assert [found[f"k/{name}"] for name in ("changed", "created", "deleted")] == [
            "to update",
            "to create",
            "to delete",
        ]
        job.follow()
    eventually(lambda: roster.values("k/"), expected, TIMEOUT_S)
    assert set(differences(job.finish())) == {"k/changed-in-roster", "k/deleted-in-roster", "k/own"}


def test_released_lock_and_deleted_secret_stay_gone(harness, cluster):
    etcd, roster = Etcd(harness), EtcdClient(cluster["n1"].client_address)
    etcd.put("k/lock", "held", etcd.grant(600))
    job = Import(harness, cluster, "etcd", etcd.address).follow()
    etcd.put("k/secret", "old")
    until("the key is copied", lambda: roster.get("k/secret"))
    roster.delete("k/secret")
    roster.put("k/own", "moved")
    back_up(cluster)
    etcd.delete("k/lock")
    eventually(lambda: roster.values("k/"), {"k/own": "moved"})
    restore_and_wait(cluster, job)
    assert roster.values("k/") == {"k/own": "moved"}


def test_restore_of_a_later_backup_keeps_the_write_of_a_moved_program(harness, cluster):
    etcd, roster = Etcd(harness), EtcdClient(cluster["n1"].client_address)
    job = Import(harness, cluster, "etcd", etcd.address).follow()
    back_up(cluster)
    for name in "moved", "copied":
        etcd.put(f"k/{name}", "source")
    until("the keys are copied", lambda: roster.count("k/") == 2)
    roster.put("k/moved", "program")
    cluster.cli("snapshot", "save", cluster.root / "later")
    restore_and_wait(cluster, job)
    assert roster.values("k/") == {"k/moved": "source", "k/copied": "source"}
    (cluster.root / "later").replace(cluster.root / "backup")
    restore_and_wait(cluster, job)
    etcd.put("k/copied", "new")
    eventually(lambda: roster.values("k/"), {"k/moved": "program", "k/copied": "new"})


@pytest.mark.parametrize("system", SYSTEMS)
def test_instances_agree_again(harness, system):
    with ExitStack() as stack:
        switch = Switch(harness, system, stack)
        switch.source.register("old", 80)
        switch.roster.register("web", 81)
        switch.job.follow()
        eventually(lambda: [switch.both("old"), switch.both("web")], [([80], [80]), ([81], [81])])
        back_up(switch.cluster)
        switch.source.deregister("old", 80)
        switch.source.register("new", 82)
        expected = [([], []), ([81], [81]), ([82], [82])]
        eventually(lambda: [switch.both(name) for name in ("old", "web", "new")], expected)
        restore_and_wait(switch.cluster, switch.job)
        eventually(lambda: sorted(switch.cluster.cli("resolve", "new").split()), ["127.0.0.1:82"], TIMEOUT_S)
        switch.job.finish()
        assert "old" not in switch.cluster.cli("list")
        assert switch.source.ports("web") == []


@pytest.mark.parametrize(("release", "keeps_journal"), [(None, False), (RELEASE, True)])
def test_next_run_adopts_the_copies(harness, cluster, consul, release, keeps_journal):
    register(cluster)
    job = Import(harness, cluster, "consul", consul.client_address, "--copy-back")
    if release:
        job.command[0] = release_binary()
    job.follow().process.kill()
    before, job.command[0] = copies(consul), harness.binary
    if not keeps_journal:
        shutil.rmtree(job.state_dir)
    for _ in range(2):
        back_up(cluster)
        restore(cluster)
        job.follow().wait_for("copied back: 1").process.kill()
        assert (copies(consul), len(before)) == (before, 1)
    job.follow().finish()
    assert copies(consul) == []


def test_unrelated_cluster_ends_the_import_and_can_adopt_its_copies(harness, cluster, consul):
    register(cluster)
    consul.put("kv/secret", "1")
    job = Import(harness, cluster, "consul", consul.client_address, "--copy-back").follow()
    restore(cluster, is_empty=True)
    assert job.process.wait(TIMEOUT_S) == 1
    assert not EtcdClient(cluster["n1"].client_address).get("secret")
    flag = re.search(r"--adopt-copies \w+", job.process.output())[0]

    job.follow().wait_for(flag).process.signal(signal.SIGINT)
    assert (job.process.wait(TIMEOUT_S), len(copies(consul))) == (0, 1)
    job.command += flag.split()
    job.follow()
    until("the copy is removed", lambda: not copies(consul))
