"""Checks for disk faults: corrupt, swapped and wiped data directories, power cuts, and slow fsyncs."""

from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
import time
from pathlib import Path

import grpc

from .checks import CheckFailed, CheckSkipped, assert_equal, check, poll, require
from .client import list_all, new_instance, parse_error, register, select_services, stale_read
from .cluster import call_in_parallel, is_unavailable
from .load import BackgroundWriter, register_many
from .logs import NO_QUORUM_LOGS

# RocksDB's WAL consists of 32 KiB blocks. Each record starts with a 4-byte checksum, a 2-byte length and a 1-byte type.
WAL_BLOCK_BYTES = 32 << 10
WAL_HEADER_BYTES = 7
WAL_FULL_RECORD_TYPE = 1
DISK_IMAGE_MIB = 160
SYNC_SYSCALLS = "fsync,fdatasync"
# The delay injected into each fsync on the leader.
SYNC_DELAY_S = 1.5
# The maximum time between killing the leader and restarting it.
MAX_RESTART_DELAY_S = 0.1


def disk_cluster(harness):
    """Heals and returns the cluster shared by the disk fault checks."""
    cluster = harness.fixture("disk", lambda: harness.new_cluster("disk").start())
    cluster.heal()
    return cluster


def wal_files(data_dir: Path) -> list:
    """Returns RocksDB's write-ahead logs in a data directory, oldest first."""
    found = [path for path in data_dir.rglob("*.log") if path.stem.isdigit()]
    require(found, f"no write-ahead log under {data_dir}: {[str(p) for p in data_dir.rglob('*')][:20]}")
    return sorted(found, key=lambda path: int(path.stem))


def populate_and_kill_follower(cluster, service: str, count: int):
    """Registers `count` instances, waits until a follower has them, and kills it."""
    follower = cluster.follower()
    register_many(cluster.leader().node, [new_instance(service, f"{i}") for i in range(count)])
    list_all(follower.node, select_services(service))
    follower.kill()
    return follower


@check("flipped-byte-in-log-is-detected")
def flipped_byte_in_log_is_detected(harness):
    """A node doesn't start with a flipped byte in the middle of its log. The error names the file or the directory."""
    cluster = disk_cluster(harness)
    server = populate_and_kill_follower(cluster, "flipped", 1500)
    log = max(wal_files(server.data_dir), key=lambda path: path.stat().st_size)
    size = log.stat().st_size
    require(size > 20_000, f"the log has only {size} bytes")
    offset = size // 2
    flip_byte(log, offset)
    line = server.expect_start_failure("corrupt", "checksum")
    mentions_path = str(server.data_dir) in server.output() or log.name in server.output()
    require(mentions_path, f"the error mentions neither the directory nor {log.name}: {line}")
    flip_byte(log, offset)
    server.start()
    cluster.wait_ready()
    cluster.assert_same_state()
    return f"byte {offset} of {size}: {line}"


def flip_byte(path: Path, offset: int) -> None:
    """Flips all bits of one byte."""
    with open(path, "r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 0xFF]))
        file.flush()
        os.fsync(file.fileno())


@check("torn-tail-of-log-is-recovered")
def torn_tail_of_log_is_recovered(harness):
    """A node recovers from a torn write at the end of its log without losing any instances."""
    cluster = disk_cluster(harness)
    server = populate_and_kill_follower(cluster, "torn", 300)
    log = wal_files(server.data_dir)[-1]
    torn_bytes = append_torn_record(log)
    server.start()
    cluster.wait_ready()
    assert_equal(len(list_all(server.node, select_services("torn"))[1]), 300, "instances on the restarted node")
    cluster.assert_same_state()
    return f"{torn_bytes} bytes of a 1,000-byte record at the end of {log.name}: recovered"


def append_torn_record(log: Path) -> int:
    """Simulates a torn write by appending an incomplete record. Returns the number of record bytes written."""
    remaining = WAL_BLOCK_BYTES - log.stat().st_size % WAL_BLOCK_BYTES
    # Like RocksDB, pad the block with zeros if it has no room left for a header.
    padding = b"\0" * remaining if remaining < WAL_HEADER_BYTES else b""
    header = b"\x12\x34\x56\x78" + (1000).to_bytes(2, "little") + bytes([WAL_FULL_RECORD_TYPE])
    with open(log, "ab") as file:
        file.write(padding + header + b"t" * 50)
        file.flush()
        os.fsync(file.fileno())
    return WAL_HEADER_BYTES + 50


@check("swapped-data-directory-is-rejected")
def swapped_data_directory_is_rejected(harness):
    """A node doesn't start with another node's data directory, but recovers with its own."""
    cluster = disk_cluster(harness)
    server, other = cluster.others(cluster.leader().name)
    server.kill()
    other.kill()
    line = server.expect_start_failure("belongs to", "another node", "other node", other.name, data_dir=other.data_dir)
    cluster.heal()
    cluster.assert_same_state()
    return line


@check("wiped-node-casts-no-vote", timeout_s=150, expected_logs=NO_QUORUM_LOGS)
def wiped_node_casts_no_vote(harness):
    """A node that has lost its data exits, even if its vote is needed for a quorum. Two wiped nodes don't bootstrap a
    new cluster."""
    cluster = disk_cluster(harness)
    register(cluster.nodes[0], new_instance("wiped", "x"), permanent=True)
    leader = cluster.leader()
    wiped, other = cluster.others(leader.name)
    cluster_id = other.node.status().header.cluster_id
    wiped.kill()
    wiped_backup = wiped.data_dir.with_name(f"{wiped.name}-backup")
    wiped.data_dir.rename(wiped_backup)
    leader.kill()  # now the wiped node's vote would make a quorum
    line = wiped.expect_start_failure("this node has no data", timeout_s=20)
    require("--join" in line, f"the error doesn't say how to recover: {line}")
    responses = call_in_parallel([other], lambda s: register(s.node, new_instance("wiped", "y"), timeout=6))
    require(
        is_unavailable(responses[0], "NO_LEADER", "NO_QUORUM"),
        f"expected UNAVAILABLE while a voter is wiped, got {responses[0]}",
    )

    # Two wiped nodes must not bootstrap a new cluster, with or without the third node.
    other.kill()
    other_backup = other.data_dir.with_name(f"{other.name}-backup")
    other.data_dir.rename(other_backup)
    shutil.rmtree(wiped.data_dir, ignore_errors=True)
    leader.start()
    started_at = time.monotonic()
    wiped.start()
    other.start()

    def wiped_nodes_exited():
        for server in (wiped, other, leader):
            if server.alive:
                response = call_in_parallel(
                    [server], lambda s: register(s.node, new_instance("wiped", "z"), timeout=2)
                )[0]
                if hasattr(response, "header"):
                    raise RuntimeError(f"{server.name} serves cluster {response.header.cluster_id}")
        return not wiped.alive and not other.alive or time.monotonic() > started_at + 15

    poll("the wiped nodes exit", wiped_nodes_exited, 30)
    exited = [server.name for server in (wiped, other) if not server.alive]
    assert_equal(sorted(exited), sorted([wiped.name, other.name]), "wiped nodes that exited")
    for server, backup in ((wiped, wiped_backup), (other, other_backup)):
        shutil.rmtree(server.data_dir, ignore_errors=True)
        backup.rename(server.data_dir)
    cluster.heal()
    assert_equal(cluster.nodes[0].status().header.cluster_id, cluster_id, "cluster id")
    require(
        ("default", "wiped", "x") in list_all(cluster.nodes[1], select_services("wiped"))[1], "the record is missing"
    )
    cluster.assert_same_state()
    return line


@check("data-directory-is-locked")
def data_directory_is_locked(harness):
    """Two processes can't use the same data directory."""
    cluster = disk_cluster(harness)
    server, other = cluster.others(cluster.leader().name)
    other.kill()
    advertised = f"127.0.0.1:{server.peer_port}"
    line = other.expect_start_failure(
        "in use", "lock", data_dir=server.data_dir, name=server.name, peer_advertise_addr=advertised
    )
    cluster.heal()
    return line


@check("admin-socket-survives-kill")
def admin_socket_survives_kill(harness):
    """Only the owner can reach the admin socket. A node replaces the socket that a killed process has left behind."""
    cluster = disk_cluster(harness)
    server = cluster.follower()
    server.kill()
    require((server.data_dir / "admin.sock").is_socket(), "the data directory holds no admin socket")
    assert_equal(oct(stat.S_IMODE(server.data_dir.stat().st_mode)), "0o700", "mode of the data directory")
    cluster.heal()
    process = harness.new_process("admin")
    process.spawn([harness.binary, "cluster", "members", "--data-dir", server.data_dir])
    require(process.wait(20) == 0 and server.peer_address in process.output(), f"the CLI prints {process.output()!r}")
    return "the CLI reaches the restarted node through its data directory"


class DiskImage:
    """A loop-mounted ext4 image that holds a node's data. Copying the image after `kill -9` simulates a power cut,
    because the copy contains only data that was synced."""

    def __init__(self, file: Path, mountpoint: Path):
        self.file, self.mountpoint = file, mountpoint
        self.device = ""

    def create(self) -> "DiskImage":
        """Creates the file system and mounts it."""
        with open(self.file, "wb") as file:
            file.truncate(DISK_IMAGE_MIB << 20)
        run_command("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", self.file)
        return self.mount()

    def mount(self) -> "DiskImage":
        """Mounts the file system. The kernel replays the journal, as after a power cut."""
        self.mountpoint.mkdir(parents=True, exist_ok=True)
        self.device = run_command("losetup", "-f", "--show", self.file).strip()
        run_command("mount", "-o", "commit=300", self.device, self.mountpoint)
        return self

    def cut_power(self, copy: Path) -> "DiskImage":
        """Copies the image as it is on disk and unmounts the original. Returns the copy, which isn't mounted yet."""
        run_command("cp", "--sparse=always", self.file, copy)
        self.unmount()
        return DiskImage(copy, self.mountpoint)

    def unmount(self) -> None:
        """Unmounts the file system."""
        if self.device:
            run_command("umount", self.mountpoint)
            run_command("losetup", "-d", self.device)
            self.device = ""


def run_command(*args) -> str:
    """Runs a program that must succeed, and returns its output."""
    result = subprocess.run([str(arg) for arg in args], capture_output=True, text=True, timeout=60, check=False)
    if result.returncode != 0:
        raise CheckFailed(f"{' '.join(str(arg) for arg in args)}: {result.stderr.strip()}")
    return result.stdout


class PowerCutCluster:
    """A cluster whose nodes store their data on disk images."""

    def __init__(self, harness):
        needed = ["losetup", "mkfs.ext4", "mount", "umount"]
        if os.geteuid() != 0:
            raise CheckSkipped("needs root for loop-mounted file systems")
        missing = [name for name in needed if not shutil.which(name)]
        if missing:
            raise CheckSkipped(f"needs {', '.join(missing)}")
        self.cluster = harness.new_cluster("power")
        self.images: dict = {}
        self.power_cut_count = 0
        try:
            self._create_images()
            self.cluster.start()
        except BaseException:
            self.close()
            raise

    def _create_images(self) -> None:
        try:
            for server in self.cluster:
                image = DiskImage(self.cluster.root / f"{server.name}.img", self.cluster.root / f"{server.name}-disk")
                self.images[server.name] = image.create()
                server.data_dir = image.mountpoint / "data"
        except CheckFailed as failed:
            raise CheckSkipped(f"can't mount a file system from a file: {failed}") from None

    def cut_power(self, server) -> None:
        """Simulates a power cut on a killed node, discarding all unsynced data."""
        self.power_cut_count += 1
        image = self.images[server.name].cut_power(self.cluster.root / f"{server.name}-cut{self.power_cut_count}.img")
        self.images[server.name] = image.mount()

    def close(self) -> None:
        """Stops the nodes and unmounts their disks."""
        self.cluster.close()
        for image in self.images.values():
            image.unmount()


def power_cut_cluster(harness) -> PowerCutCluster:
    """Heals and returns the cluster shared by the power cut checks."""
    fixture = harness.fixture("power", lambda: PowerCutCluster(harness))
    fixture.cluster.heal()
    return fixture


@check("vote-survives-power-cut")
def vote_survives_power_cut(harness):
    """A vote survives a power cut: after restarting without its peers, the voter reports the term it voted in."""
    fixture = power_cut_cluster(harness)
    cluster = fixture.cluster
    terms = []
    for _ in range(3):
        leader = cluster.leader()
        leader.kill()
        survivors = [server.name for server in cluster.others(leader.name)]
        elected = cluster.leader(among=survivors)
        voter = next(server for server in cluster.others(leader.name) if server.name != elected.name)
        # With one of three nodes down, `voter` must have voted for the new leader in this term.
        term = elected.node.status().header.term
        voter.kill()
        fixture.cut_power(voter)
        elected.kill()
        voter.start()
        poll(
            "the voter reports its term",
            lambda v=voter: hasattr(call_in_parallel([v], lambda s: s.node.status())[0], "header"),
            15,
        )
        status = voter.node.status()
        require(status.header.term >= term, f"voter is in term {status.header.term} after voting in term {term}")
        terms.append(term)
        cluster.heal()
    cluster.assert_same_state()
    return f"3 power cuts right after votes in terms {'/'.join(map(str, terms))}"


@check("writes-survive-power-cut-of-all-nodes", timeout_s=150)
def writes_survive_power_cut_of_all_nodes(harness):
    """After a power cut of all nodes under load, no acknowledged write is missing."""
    fixture = power_cut_cluster(harness)
    cluster = fixture.cluster
    max_revision = total = 0
    for iteration in range(3):
        writers = [BackgroundWriter(cluster.nodes[i:], "power", f"{iteration}-{i}", pause_s=0) for i in range(3)]
        for writer in writers:
            writer.start()
        poll(
            "the initial writes are acknowledged",
            lambda w=writers: sum(len(writer.acknowledged) for writer in w) >= 300,
            30,
        )
        for server in cluster:
            server.signal(9)
        for server in cluster:
            server.kill()
        for server in cluster:
            fixture.cut_power(server)
        for writer in writers:
            writer.stop()
        max_revision = max(max_revision, *(writer.highest_revision for writer in writers))
        for server in cluster:
            server.start()
        cluster.wait_ready()
        revision, records = list_all(cluster.nodes[iteration])
        require(revision >= max_revision, f"revision went back from {max_revision} to {revision}")
        for writer in writers:
            writer.assert_none_missing(records)
        total += sum(len(writer.acknowledged) for writer in writers)
        cluster.assert_same_state()
    harness.close_fixture("power")
    return f"3 power cuts, {total} acknowledged, 0 missing"


@check("revisions-survive-kill-of-all-nodes")
def revisions_survive_kill_of_all_nodes(harness):
    """All nodes are killed 100 ms after a write. Each node must still serve the write's revision when it is restarted
    without its peers."""
    cluster = disk_cluster(harness)

    def revision_of(server) -> int:
        try:
            return list_all(server.node, select_services("revisions"), stale_read())[0]
        except grpc.RpcError as error:
            raise CheckFailed(str(parse_error(error))) from None

    iterations = 3
    for iteration in range(iterations):
        revision = register(
            cluster.nodes[iteration], new_instance("revisions", f"{iteration}"), permanent=True
        ).header.revision
        poll("all nodes have the write", lambda r=revision: min(revision_of(server) for server in cluster) >= r, 10)
        time.sleep(0.1)  # a crash may lose the commit index updates of the last 50 ms
        for server in cluster:
            server.signal(9)
        for server in cluster:
            server.kill()
        for server in cluster:
            server.start()
            (seen,) = poll(f"{server.name} responds", lambda s=server: [revision_of(s)], 15)
            require(seen >= revision, f"{server.name} is at revision {seen}, want at least {revision}")
            server.kill()
        cluster.heal()
    return f"{iterations} rounds, revision {revision}"


@check("writes-survive-delayed-sync-of-leader", timeout_s=150)
def writes_survive_delayed_sync_of_leader(harness):
    """The leader's fsyncs are delayed, so writes commit on the followers' disks alone. The leader is then killed and
    restarted within 100 ms. No acknowledged write may be lost, and all nodes must end up with the same state."""
    cluster = disk_cluster(harness)
    acknowledged: dict = {}
    restarts, acked_during_delay = [], 0
    for iteration in range(3):
        leader = cluster.leader()
        register(leader.node, new_instance("slow-sync", f"before-{iteration}"), permanent=True)
        tracer = delay_syscalls(harness, leader, SYNC_SYSCALLS, SYNC_DELAY_S)
        writers = [BackgroundWriter(cluster.nodes, "slow-sync", f"{iteration}-{i}", pause_s=0) for i in range(4)]
        for writer in writers:
            writer.start()
        delayed_at = time.monotonic()
        while time.monotonic() < delayed_at + SYNC_DELAY_S * 0.6 and leader.alive:
            time.sleep(0.01)
        leader.kill()
        killed_at = time.monotonic()
        leader.start()
        restarts.append((time.monotonic() - killed_at) * 1000)
        tracer.wait(10)
        acked_during_delay += sum(
            1 for w in writers for timestamp in w.acknowledged_at if delayed_at < timestamp < killed_at
        )
        poll(
            "writes continue",
            lambda w=writers, k=killed_at: all(a.acknowledged_at and a.acknowledged_at[-1] > k + 1 for a in w),
            20,
        )
        for writer in writers:
            writer.stop()
            require(not writer.unexpected_errors, f"unexpected errors: {writer.unexpected_errors[:3]}")
            acknowledged.update(writer.acknowledged)
        cluster.wait_ready()
        records = list_all(leader.node, select_services("slow-sync"))[1]
        for instance_id, revision in acknowledged.items():
            seen = records.get(("default", "slow-sync", instance_id))
            require(seen is not None, f"{instance_id}, acknowledged at revision {revision}, is missing")
            assert_equal(seen.mod_revision, revision, f"revision of {instance_id}")
        cluster.assert_same_lists()
        cluster.assert_same_state()
    require(acked_during_delay > 0, "inconclusive: no write was acknowledged while the leader's fsync was delayed")
    require(
        max(restarts) <= MAX_RESTART_DELAY_S * 1000, f"inconclusive: restarting the leader took {max(restarts):.0f} ms"
    )
    times = "/".join(f"{ms:.0f}" for ms in restarts)
    return (
        f"{acked_during_delay} acknowledged while the leader's fsync was delayed, "
        f"restarted after {times} ms, 0 of {len(acknowledged)} lost"
    )


def delay_syscalls(harness, server, syscalls: str, delay_s: float, thread: str = ""):
    """Uses strace to delay the given system calls in a server, or only in its threads named `thread`. Returns the
    strace process once it has attached."""
    strace = shutil.which("strace")
    if not strace:
        raise CheckSkipped("needs strace")
    tasks = [task for task in Path(f"/proc/{server.pid}/task").iterdir() if thread in ("", thread_name(task))]
    require(tasks, f"{server.name} has no thread {thread!r}")
    traced = [arg for task in tasks for arg in ("-p", task.name)] if thread else ["-f", "-p", server.pid]
    tracer = harness.new_process("strace")
    delay = f"inject={syscalls}:delay_enter={int(delay_s * 1_000_000)}"
    tracer.spawn([strace, "-o", "/dev/null", "-e", f"trace={syscalls}", "-e", delay, *traced])

    def is_attached():
        if not tracer.alive:
            raise CheckSkipped(f"strace cannot attach here: {tracer.output().strip()[-200:]}")
        return {tracer_pid(task) for task in tasks} - {None} == {tracer.pid}

    try:
        poll("strace is attached to the threads", is_attached, 10, interval_s=0.01)
    except BaseException:
        tracer.kill()
        raise
    return tracer


def thread_name(task: Path) -> str | None:
    """Returns a thread's name, or None if it has exited."""
    try:
        return (task / "comm").read_text().strip()
    except OSError:
        return None


def tracer_pid(task: Path) -> int | None:
    """Returns the pid of a thread's tracer, 0 if the thread isn't being traced, or None if it has exited."""
    try:
        return int(re.search(r"^TracerPid:\s*(\d+)", (task / "status").read_text(), re.MULTILINE).group(1))
    except OSError:
        return None
