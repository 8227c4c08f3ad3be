"""Tests `roster import etcd`, with a second Roster as the source. Each test has its own prefix."""

import pytest

from clients.agent import start_cluster
from programs.importing import EtcdClient, Import, differences, repeating, until
from prove.cluster import free_port
from prove.logs import REJECTED_CALL_LOGS


@pytest.fixture(scope="module")
def source(module_harness):
    return EtcdClient(module_harness.new_cluster("source", size=1).start().endpoints)


@pytest.fixture(scope="module")
def cluster(module_harness):
    return start_cluster(module_harness, "target", size=1)


@pytest.fixture
def roster(cluster):
    return EtcdClient(cluster.endpoints)


@pytest.fixture
def new_import(harness, cluster, source):
    return lambda prefix: Import(harness, cluster, "etcd", source.address, "--prefix", prefix)


def test_keys_keep_their_origin_and_lease(source, roster, new_import):
    source.fill("a/", 300)
    source.put("a/0", "x" * 1_200_000)
    source.put("a/\udcff\n", "\udcfe")
    lease = source.grant(3 * 86400)
    source.put("a/lock", lease=lease)
    source.put("a0")
    job = new_import("a/")

    before = roster.revision()
    assert job.run("--dry-run")["keys"] == {"to create": 302}
    assert roster.revision() == before
    assert not list(job.state_dir.iterdir())

    assert job.run()["keys"] == {"equal": 302}
    assert roster.dump("a") == source.dump("a/")
    assert roster.granted_ttl(lease) == 3 * 86400
    assert min(kv.mod_revision for kv in roster.scan("a/")) > source.revision()
    assert job.run()["writes"] == 0


def test_writes_of_others_stay_without_overwrite(source, roster, new_import):
    source.fill("b/", 5)
    roster.put("b/0", "mine")
    roster.put("b/extra", "mine")
    job = new_import("b/")
    assert differences(job.run(code=1)) == {"b/0": "in conflict", "b/extra": "only in Roster"}

    for key in ("b/1", "b/2", "b/3"):
        roster.put(key, "mine")
    roster.delete("b/4")
    source.put("b/1", "theirs")
    source.delete("b/2")
    before = roster.dump("b/")
    assert job.run(code=1)["keys"] == {"in conflict": 3, "changed in Roster": 2, "only in Roster": 1}
    assert roster.dump("b/") == before

    assert job.run("--overwrite")["keys"] == {"equal": 4, "only in Roster": 1}
    assert job.run("--prune")["keys"] == {"equal": 4}
    assert roster.dump("b/") == source.dump("b/")


def test_killed_import_continues_with_a_torn_journal(source, roster, new_import):
    source.fill("c/", 3)
    lease = source.grant(600)
    source.put("c/lock", lease=lease)
    job = new_import("c/").follow()
    assert "another import is using it" in job.error()
    source.put("c/new", "1")
    until("the key is copied", lambda: roster.get("c/new"))
    job.process.kill()
    (lock,) = job.state_dir.glob("roster/*.lock")
    with lock.with_suffix("").open("ab") as journal:
        journal.write(b"\x30\x12")

    source.put("c/new", "2")
    source.delete("c/1")
    source.revoke(lease)
    assert job.run()["keys"] == {"equal": 3}
    assert roster.dump("c/") == source.dump("c/")


@pytest.mark.full
def test_keys_return_if_their_copied_lease_has_expired(source, roster, new_import):
    lease = source.grant(3)
    with repeating(lambda: source.renew(lease), 0.2):
        source.put("d/lock", lease=lease)
        job = new_import("d/")
        job.run()
        until("the copy expires", lambda: not roster.get("d/lock"))
        assert job.run("--dry-run")["keys"] == {"to create": 1}
        assert job.run()["keys"] == {"equal": 1}


def test_revocations_and_deletions_in_roster_stay(source, roster, new_import):
    lease = source.grant(600)
    source.put("r/lock", lease=lease)
    source.put("r/config")
    job = new_import("r/")
    job.run()
    roster.revoke(lease)
    roster.delete("r/config")
    source.put("r/config", "changed")
    assert differences(job.run(code=1)) == {"r/lock": "changed in Roster", "r/config": "in conflict"}
    assert roster.dump("r/") == {}
    job.run("--overwrite")
    assert roster.dump("r/") == source.dump("r/")


def test_mounted_keys_become_instances(source, cluster, roster, new_import):
    for host in ("10.0.0.1", "10.0.0.2"):
        source.put(f"/services/web/{host}:80", f'{{"port": 80, "host": "{host}", "timestamp": 1}}', source.grant(600))
    source.put("/services/web/10.0.0.3:80", "not JSON")
    source.put("/settings", "1")
    job = new_import("/se")
    assert differences(job.run(code=1)) == {"/services/web/10.0.0.3:80": "rejected"}
    assert roster.get("/settings")

    source.delete("/services/web/10.0.0.3:80")
    source.delete("/services/web/10.0.0.2:80")
    assert job.run()["keys"] == {"equal": 2}
    assert cluster.cli("resolve", "web") == "10.0.0.1:80"


def test_errors_name_their_cause(harness, cluster, new_import, tmp_path):
    for arguments, code, cause in [
        (["etcd", cluster.endpoints], 2, "the Roster cluster itself"),
        (["etcd", f"127.0.0.1:{free_port()}"], 3, "Connection refused"),
        (["etcd", f"ftp://{cluster.endpoints}"], 2, "http or https"),
        (["etcd", f"http://root:secret@{cluster.endpoints}"], 2, "must not contain credentials"),
        (["etcd", cluster.endpoints, "--source-user", "root"], 2, "needs a password"),
        (["consul", cluster.endpoints], 1, "cannot read Consul"),
    ]:
        assert cause in Import(harness, cluster, *arguments).error(code=code)

    notes = tmp_path / "notes"
    notes.write_text("keep this\n")
    assert "another kind of file" in new_import("e/").error("--journal", notes)
    assert notes.read_text() == "keep this\n"
    new_import("e/").run("--journal", tmp_path / "journal")
    assert "belongs to the import of" in new_import("f/").error("--journal", tmp_path / "journal")


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_import_needs_an_admin_token(harness, source):
    cluster = harness.new_cluster("tokens", size=1).start()
    cluster.create_admin_token()
    cluster.cli("auth", "anonymous", "none")
    source.put("g/1")
    job = Import(harness, cluster, "etcd", source.address, "--prefix", "g/")
    job.env["ROSTER_TOKEN"] = cluster.create_token("writer", "--write", "*", "--write-keys", "*")
    assert "admin" in job.error()
    job.env["ROSTER_TOKEN"] = cluster.token
    assert job.run()["writes"] == 1
