"""Moves from a real etcd to three nodes, and back."""

import os
import signal
import subprocess

import pytest

from programs.importing import LARGE_TIMEOUT_S, EtcdClient, Import, differences, kill_leader, repeating, until
from programs.outside import program
from prove.cluster import child_env, free_port
from prove.logs import NO_QUORUM_LOGS

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(NO_QUORUM_LOGS)]

KEYS = int(os.environ.get("IMPORT_KEYS", "100000"))
TTL_S = 8


class Etcd(EtcdClient):
    """A real etcd, which keeps its data across restarts."""

    def __init__(self, harness, *flags, tls_url=None):
        super().__init__(f"127.0.0.1:{free_port()}")
        urls = ",".join(filter(None, [f"http://{self.address}", tls_url]))
        peer = f"http://127.0.0.1:{free_port()}"
        self.command = [program("etcd"), "--data-dir", harness.new_dir("etcd"), *flags]
        self.command += ["--listen-client-urls", urls, "--advertise-client-urls", urls, "--listen-peer-urls", peer]
        self.command += ["--initial-advertise-peer-urls", peer, "--initial-cluster", f"default={peer}"]
        self.process = harness.new_process("etcd")
        self.start()

    def start(self):
        self.process.spawn(self.command, child_env())
        self.revision()

    def etcdctl(self, *arguments):
        subprocess.run(["etcdctl", "--endpoints", self.address, *arguments], check=True, timeout=60)


@pytest.fixture
def etcd(harness):
    return Etcd(harness)


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("target").start()


@pytest.fixture
def roster(cluster):
    return EtcdClient(cluster.follower().client_address)


@pytest.fixture
def job(harness, cluster, etcd):
    return Import(harness, cluster, "etcd", etcd.address)


def test_large_import_under_writes_ends_equal(harness, etcd, cluster, roster, job):
    def write():
        etcd.put(f"k/{harness.rng.randrange(KEYS * 2)}", str(harness.rng.random()))
        etcd.delete(f"k/{harness.rng.randrange(KEYS)}")
        etcd.put("k/hot", str(harness.rng.random()))

    etcd.fill("k/", KEYS)
    with repeating(write, 0.05):
        job.start()
        until("the copy has begun", lambda: roster.count("k/") > KEYS // 20, LARGE_TIMEOUT_S)
        job.process.kill()
        job.start()
        until("the copy continues", lambda: roster.count("k/") > KEYS // 4, LARGE_TIMEOUT_S)
        kill_leader(cluster)
        job.wait_for("following", LARGE_TIMEOUT_S)
        etcd.put("k/marker")
        until("the import has caught up", lambda: roster.get("k/marker"), LARGE_TIMEOUT_S)
    report = job.finish(LARGE_TIMEOUT_S)
    expected = etcd.dump("k/")
    assert report["keys"] == {"equal": len(expected)}
    assert roster.dump("k/") == expected
    assert roster.revision() > etcd.revision()


def test_client_that_moves_keeps_its_lease_and_lock(etcd, cluster, roster, job):
    holder, dying, keyless = etcd.grant(TTL_S, 2**62 + 7), etcd.grant(TTL_S), etcd.grant(TTL_S)
    created = etcd.put("lock/z", lease=holder)
    etcd.put("lock/a", lease=dying)

    def renew(server, *leases):
        assert [server.renew(lease) for lease in leases] == [TTL_S] * len(leases)

    with repeating(lambda: renew(etcd, holder, dying, keyless), 1):
        job.follow()
        copy = roster.get("lock/z")
        kill_leader(cluster)
        roster.outwait(TTL_S + 1)
        assert roster.dump("lock/") == etcd.dump("lock/")
    with repeating(lambda: renew(roster, holder, keyless), 1):
        until("the leases expire in etcd", lambda: not etcd.count("lock/"))
        until("the dead client's key expires in Roster", lambda: not roster.get("lock/a"))
        assert differences(job.finish()) == {"lock/z": "left to the owner"}
        assert roster.get("lock/z") == copy
        assert (copy.lease, copy.create_revision) == (holder, created)
    until("the lease expires without its owner", lambda: not roster.get("lock/z"))


def test_watcher_that_moves_misses_nothing(etcd, cluster, roster, job):
    etcd.put("w/old")
    early = etcd.delete("w/old")
    job.follow()
    for number in range(200):
        seen = etcd.put("other", str(number))
    for number in range(30):
        etcd.put(f"w/{number % 3}", str(number))
        lease = etcd.grant(60)
        etcd.put("w/lock", str(number), lease)
        etcd.revoke(lease)
        if number == 10:
            kill_leader(cluster)
        if number == 20:
            job.process.kill()
    etcd.put("w/last")
    assert differences(job.run()) == {}
    roster.put("w/after")

    expected = [*etcd.events("w/", seen + 1, "w/last"), (0, "w/after", "")]
    assert len(expected) == 92
    # An import that is killed may repeat events, but keeps their order.
    received = iter(roster.events("w/", seen + 1, "w/after"))
    assert [event for event in expected if event not in received] == []
    assert roster.events("w/", early, "w/after") is None


def test_import_survives_restart_and_compaction_of_etcd(etcd, roster, job):
    etcd.fill("k/", 10)
    job.follow()
    etcd.process.kill()
    job.wait_for("trying again")
    job.process.signal(signal.SIGSTOP)
    etcd.start()
    missed = etcd.delete("k/1")
    etcd.put("k/2", "changed")
    etcd.compact()
    job.process.signal(signal.SIGCONT)
    job.wait_for("compacted")
    etcd.put("k/new")
    until("both sides are equal", lambda: roster.dump("k/") == etcd.dump("k/"))
    assert job.finish()["keys"] == {"equal": 10}
    assert roster.events("k/", missed, "k/new") is None


def test_emptied_source_deletes_nothing(harness, etcd, roster, job):
    etcd.put("k/1")
    job.run()
    etcd.process.kill()
    etcd.command += ["--data-dir", harness.new_dir("empty")]
    etcd.start()
    assert "has gone back" in job.error()
    assert roster.get("k/1")


def test_source_with_certificates_and_password(harness, cluster, roster, tmp_path):
    cluster.cli("cert", tmp_path, "etcd=127.0.0.1")
    ca, certificate, key = tmp_path / "ca.crt", tmp_path / "etcd/tls.crt", tmp_path / "etcd/tls.key"
    url = f"https://127.0.0.1:{free_port()}"
    flags = ["--client-cert-auth", "--trusted-ca-file", ca, "--cert-file", certificate, "--key-file", key]
    etcd = Etcd(harness, *flags, tls_url=url)
    etcd.put("k/1")
    etcd.put("k/" + "long" * 2000)
    etcd.etcdctl("user", "add", "root:se:cret")
    etcd.etcdctl("auth", "enable")
    (tmp_path / "password").write_text("se:cret\r\n")

    job = Import(harness, cluster, "etcd", f"https://127.0.0.1:{free_port()},{url}", "--drop-acls")
    assert "trusted CA" in job.error(code=3)
    job.command += ["--source-ca", ca]
    assert "--source-cert" in job.error(code=3)
    job.command += ["--source-cert", certificate, "--source-key", key]
    assert "authentication failed" in job.error("--source-user", "root:wrong")
    assert job.run("--source-user", "root:se:cret", code=1)["keys"] == {"equal": 1, "rejected": 1}

    job.command += ["--source-user", "root", "--source-password-file", tmp_path / "password"]
    job.follow()
    # A new password ends all of the user's tokens, even if it is the same.
    passwd = ["etcdctl", "--endpoints", etcd.address, "--user", "root:se:cret", "user", "passwd", "root"]
    subprocess.run([*passwd, "--interactive=false"], input=b"se:cret\n", check=True, timeout=60)
    etcd.etcdctl("--user", "root:se:cret", "del", "--prefix", "k/long")
    etcd.etcdctl("--user", "root:se:cret", "put", "k/2", "new")
    assert job.finish()["keys"] == {"equal": 2}
    assert roster.get("k/2").value == b"new"


def test_way_back_with_make_mirror(harness, etcd, roster, job):
    etcd.fill("config/", 3)
    job.run()
    roster.put("config/0", "changed")
    roster.put("config/new", "1")
    roster.delete("config/1")
    assert job.run("--dry-run", code=1)["keys"] == {"equal": 1, "changed in Roster": 2, "only in Roster": 1}

    etcd.etcdctl("del", "--prefix", "config/")
    prefixes = ["--prefix", "config/", "--dest-prefix", "config/"]
    harness.new_process("mirror").spawn(
        ["etcdctl", "--endpoints", roster.address, "make-mirror", *prefixes, etcd.address]
    )
    until("etcd has the keys", lambda: etcd.values("config/") == roster.values("config/"))
    roster.delete("config/2")
    until("etcd follows", lambda: etcd.values("config/") == roster.values("config/"))
