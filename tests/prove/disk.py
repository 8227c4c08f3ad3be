"""Damaged, swapped and empty data directories, power cuts, and delayed syncs."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import time
from pathlib import Path

import grpc

from .checks import Failed, Skipped, check, equal, poll, require
from .client import list_all, record, refusal_of, register, select, stale
from .cluster import call_all, is_unavailable
from .load import Registrar, register_many

# RocksDB's log: blocks of 32 KiB, records with a header of checksum (4), length (2), type (1).
BLOCK_BYTES = 32 << 10
HEADER_BYTES = 7
FULL_RECORD = 1
IMAGE_MIB = 160
SYNC_SYSCALLS = "fsync,fdatasync"
# The delay injected into each fsync on the leader, and the maximum time between killing and restarting the leader.
SYNC_DELAY_S = 1.5
MAX_RESTART_DELAY_S = 0.1


def disk_cluster(world):
    """Heals and returns the cluster shared by the disk fault checks."""
    cluster = world.shared("disk", lambda: world.cluster("disk").start())
    cluster.heal()
    return cluster


def log_files(data: Path) -> list:
    """Returns RocksDB's write-ahead logs in a data directory, oldest first."""
    found = [path for path in data.rglob("*.log") if path.stem.isdigit()]
    require(found, f"no write-ahead log under {data}: {[str(p) for p in data.rglob('*')][:20]}")
    return sorted(found, key=lambda path: int(path.stem))


def populate_and_kill_follower(cluster, service: str, count: int):
    """Registers `count` instances, waits until a follower has them, and kills it."""
    follower = cluster.follower()
    register_many(cluster.leader().node, [record(service, f"{i}") for i in range(count)])
    list_all(follower.node, select(service))
    follower.kill()
    return follower


@check("flipped-byte-in-log-is-detected")
def flipped_byte_in_log_is_detected(world):
    """A node doesn't start with a flipped byte in the middle of its log. The error names the file or the directory."""
    cluster = disk_cluster(world)
    server = populate_and_kill_follower(cluster, "flipped", 1500)
    log = max(log_files(server.data), key=lambda path: path.stat().st_size)
    size = log.stat().st_size
    require(size > 20_000, f"the log has only {size} bytes")
    offset = size // 2
    flip(log, offset)
    line = server.expect_start_failure("corrupt", "checksum")
    mentions_path = str(server.data) in server.output() or log.name in server.output()
    require(mentions_path, f"the error mentions neither the directory nor {log.name}: {line}")
    flip(log, offset)
    server.start()
    cluster.wait_ready()
    cluster.assert_same_state()
    return f"byte {offset} of {size}: {line}"


def flip(path: Path, offset: int) -> None:
    """Flips all bits of one byte."""
    with open(path, "r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 0xFF]))
        file.flush()
        os.fsync(file.fileno())


@check("torn-tail-of-log-is-recovered")
def torn_tail_of_log_is_recovered(world):
    """A node recovers from a torn write at the end of its log without losing any instances."""
    cluster = disk_cluster(world)
    server = populate_and_kill_follower(cluster, "torn", 300)
    log = log_files(server.data)[-1]
    torn_bytes = tear(log)
    server.start()
    cluster.wait_ready()
    equal(len(list_all(server.node, select("torn"))[1]), 300, "instances on the restarted node")
    cluster.assert_same_state()
    return f"{torn_bytes} bytes of a 1,000-byte record at the end of {log.name}: recovered"


def tear(log: Path) -> int:
    """Appends an incomplete record, like a crash during a write. Returns the number of bytes."""
    remaining = BLOCK_BYTES - log.stat().st_size % BLOCK_BYTES
    # Like RocksDB, this fills the rest of a block with zeros if no header fits.
    padding = b"\0" * remaining if remaining < HEADER_BYTES else b""
    header = b"\x12\x34\x56\x78" + (1000).to_bytes(2, "little") + bytes([FULL_RECORD])
    with open(log, "ab") as file:
        file.write(padding + header + b"t" * 50)
        file.flush()
        os.fsync(file.fileno())
    return HEADER_BYTES + 50


@check("swapped-data-directory-is-rejected")
def swapped_data_directory_is_rejected(world):
    """A node doesn't start with another node's data directory, but recovers with its own."""
    cluster = disk_cluster(world)
    server, other = cluster.others(cluster.leader().name)
    server.kill()
    other.kill()
    line = server.expect_start_failure("belongs to", "another node", "other node", other.name, data_dir=other.data)
    cluster.heal()
    cluster.assert_same_state()
    return line


@check("wiped-node-casts-no-vote", limit_s=150)
def wiped_node_casts_no_vote(world):
    """A node that has lost its data exits, even if its vote would be needed. Two such nodes don't create a new
    cluster."""
    cluster = disk_cluster(world)
    register(cluster.nodes[0], record("wiped", "x"), permanent=True)
    leader = cluster.leader()
    wiped, other = cluster.others(leader.name)
    cluster_id = other.node.status().header.cluster_id
    wiped.kill()
    wiped_backup = wiped.data.with_name(f"{wiped.name}-kept")
    wiped.data.rename(wiped_backup)
    leader.kill()  # now the wiped node's vote would make a quorum
    line = wiped.expect_start_failure("can't replace a member", within_s=20)
    responses = call_all([other], lambda s: register(s.node, record("wiped", "y"), timeout=6))
    require(is_unavailable(responses[0], "NO_LEADER", "NO_QUORUM"), f"a write with a wiped voter: {responses[0]}")

    # Two wiped nodes must not create a new cluster, neither alone nor with the third node.
    other.kill()
    other_backup = other.data.with_name(f"{other.name}-kept")
    other.data.rename(other_backup)
    shutil.rmtree(wiped.data, ignore_errors=True)
    leader.start()
    started_at = time.monotonic()
    wiped.start()
    other.start()

    def none_serves():
        for server in (wiped, other, leader):
            if server.alive:
                response = call_all([server], lambda s: register(s.node, record("wiped", "z"), timeout=2))[0]
                if hasattr(response, "header"):
                    raise RuntimeError(f"{server.name} serves cluster {response.header.cluster_id}")
        return not wiped.alive and not other.alive or time.monotonic() > started_at + 15

    poll("the wiped nodes exit", none_serves, 30)
    exited = [server.name for server in (wiped, other) if not server.alive]
    equal(sorted(exited), sorted([wiped.name, other.name]), "wiped nodes that exited")
    for server, backup in ((wiped, wiped_backup), (other, other_backup)):
        shutil.rmtree(server.data, ignore_errors=True)
        backup.rename(server.data)
    cluster.heal()
    equal(cluster.nodes[0].status().header.cluster_id, cluster_id, "cluster id")
    require(("default", "wiped", "x") in list_all(cluster.nodes[1], select("wiped"))[1], "the record is missing")
    cluster.assert_same_state()
    return line


@check("data-directory-is-locked")
def data_directory_is_locked(world):
    """Two processes can't use the same data directory."""
    cluster = disk_cluster(world)
    server, other = cluster.others(cluster.leader().name)
    other.kill()
    advertised = f"127.0.0.1:{server.peer_port}"
    line = other.expect_start_failure(
        "in use", "lock", data_dir=server.data, name=server.name, peer_advertise_addr=advertised
    )
    cluster.heal()
    return line


class Image:
    """A loop-mounted ext4 image that holds a node's data. Copying the image after `kill -9` simulates a power cut,
    because the copy contains only data that was synced."""

    def __init__(self, file: Path, mountpoint: Path):
        self.file, self.mountpoint = file, mountpoint
        self.device = ""

    def make(self) -> "Image":
        """Creates the file system and mounts it."""
        with open(self.file, "wb") as file:
            file.truncate(IMAGE_MIB << 20)
        command("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", self.file)
        return self.mount()

    def mount(self) -> "Image":
        """Mounts the file system. The kernel replays the journal, as after a power cut."""
        self.mountpoint.mkdir(parents=True, exist_ok=True)
        self.device = command("losetup", "-f", "--show", self.file).strip()
        command("mount", "-o", "commit=300", self.device, self.mountpoint)
        return self

    def cut(self, copy: Path) -> "Image":
        """Copies the image in its current state. The copy uses the same mount point."""
        command("cp", "--sparse=always", self.file, copy)
        self.unmount()
        return Image(copy, self.mountpoint)

    def unmount(self) -> None:
        """Unmounts the file system."""
        if self.device:
            command("umount", self.mountpoint)
            command("losetup", "-d", self.device)
            self.device = ""


def command(*args) -> str:
    """Runs a program that must succeed, and returns its output."""
    result = subprocess.run([str(arg) for arg in args], capture_output=True, text=True, timeout=60, check=False)
    if result.returncode != 0:
        raise Failed(f"{' '.join(str(arg) for arg in args)}: {result.stderr.strip()}")
    return result.stdout


class PowerCutCluster:
    """A cluster whose nodes store their data on disk images."""

    def __init__(self, world):
        needed = ["losetup", "mkfs.ext4", "mount", "umount"]
        if os.geteuid() != 0:
            raise Skipped("needs root for loop-mounted file systems")
        missing = [name for name in needed if not shutil.which(name)]
        if missing:
            raise Skipped(f"needs {', '.join(missing)}")
        self.cluster = world.cluster("power")
        self.images: dict = {}
        self.cuts = 0
        try:
            self._make_images()
            self.cluster.start()
        except BaseException:
            self.close()
            raise

    def _make_images(self) -> None:
        try:
            for server in self.cluster:
                image = Image(self.cluster.root / f"{server.name}.img", self.cluster.root / f"{server.name}-disk")
                self.images[server.name] = image.make()
                server.data = image.mountpoint / "data"
        except Failed as failed:
            raise Skipped(f"can't mount a file system from a file: {failed}") from None

    def cut(self, server) -> None:
        """Simulates a power cut on a killed node, discarding all unsynced data."""
        self.cuts += 1
        image = self.images[server.name].cut(self.cluster.root / f"{server.name}-cut{self.cuts}.img")
        self.images[server.name] = image.mount()

    def close(self) -> None:
        """Stops the nodes and unmounts their disks."""
        self.cluster.close()
        for image in self.images.values():
            image.unmount()


def power_cut_cluster(world) -> PowerCutCluster:
    """Heals and returns the cluster shared by the power cut checks."""
    shared = world.shared("power", lambda: PowerCutCluster(world))
    shared.cluster.heal()
    return shared


@check("vote-survives-power-cut")
def vote_survives_power_cut(world):
    """A granted vote survives a power cut: restarted without its peers, the voter still reports that term."""
    shared = power_cut_cluster(world)
    cluster = shared.cluster
    terms = []
    for _ in range(3):
        leader = cluster.leader()
        leader.kill()
        survivors = [server.name for server in cluster.others(leader.name)]
        elected = cluster.leader(among=survivors)
        voter = next(server for server in cluster.others(leader.name) if server.name != elected.name)
        # One of three nodes is down, so the new leader needed this vote.
        term = elected.node.status().header.term
        voter.kill()
        shared.cut(voter)
        elected.kill()
        voter.start()
        poll(
            "the voter reports its term",
            lambda v=voter: hasattr(call_all([v], lambda s: s.node.status())[0], "header"),
            15,
        )
        status = voter.node.status()
        require(status.header.term >= term, f"term {status.header.term} after a vote in term {term}")
        terms.append(term)
        cluster.heal()
    cluster.assert_same_state()
    return f"3 power cuts right after votes in terms {'/'.join(map(str, terms))}"


@check("writes-survive-power-cut-of-all-nodes", limit_s=150)
def writes_survive_power_cut_of_all_nodes(world):
    """After a power cut of all nodes under load, no acknowledged write is missing."""
    shared = power_cut_cluster(world)
    cluster = shared.cluster
    max_revision = total = 0
    for iteration in range(3):
        writers = [Registrar(cluster.nodes[i:], "power", f"{iteration}-{i}", pause_s=0) for i in range(3)]
        for writer in writers:
            writer.start()
        poll("load", lambda w=writers: sum(len(writer.acknowledged) for writer in w) >= 300, 30)
        for server in cluster:
            server.signal(9)
        for server in cluster:
            server.kill()
        for server in cluster:
            shared.cut(server)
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
    world.forget("power")
    return f"3 cuts, {total} acknowledged, 0 missing"


@check("revisions-survive-kill-of-all-nodes")
def revisions_survive_kill_of_all_nodes(world):
    """All nodes are killed 100 ms after a write. Each must still have its revision when restarted without peers."""
    cluster = disk_cluster(world)

    def revision_of(server) -> int:
        try:
            return list_all(server.node, select("revisions"), stale())[0]
        except grpc.RpcError as error:
            raise Failed(str(refusal_of(error))) from None

    iterations = 3
    for iteration in range(iterations):
        revision = register(
            cluster.nodes[iteration], record("revisions", f"{iteration}"), permanent=True
        ).header.revision
        poll("all nodes have the write", lambda r=revision: min(revision_of(server) for server in cluster) >= r, 10)
        time.sleep(0.1)  # a node may forget the commits of the last 50 ms
        for server in cluster:
            server.signal(9)
        for server in cluster:
            server.kill()
        for server in cluster:
            server.start()
            (seen,) = poll(f"{server.name} responds", lambda s=server: [revision_of(s)], 15)
            require(seen >= revision, f"{server.name} has revision {seen} instead of {revision}")
            server.kill()
        cluster.heal()
    return f"{iterations} times, revision {revision}"


@check("writes-survive-delayed-sync-of-leader", limit_s=150)
def writes_survive_delayed_sync_of_leader(world):
    """The leader's fsyncs are delayed, so writes commit on the followers' disks alone. The leader is then killed and
    restarted within 100 ms. No acknowledged write may be lost, and all nodes must end up with the same state."""
    cluster = disk_cluster(world)
    acknowledged: dict = {}
    restarts, acked_during_delay = [], 0
    for iteration in range(3):
        leader = cluster.leader()
        register(leader.node, record("held", f"before-{iteration}"), permanent=True)
        tracer = delay_syscalls(world, leader, SYNC_SYSCALLS, SYNC_DELAY_S)
        writers = [Registrar(cluster.nodes, "held", f"{iteration}-{i}", pause_s=0) for i in range(4)]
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
            require(not writer.unexpected, f"unexpected errors: {writer.unexpected[:3]}")
            acknowledged.update(writer.acknowledged)
        cluster.wait_ready()
        records = list_all(leader.node, select("held"))[1]
        for instance_id, revision in acknowledged.items():
            seen = records.get(("default", "held", instance_id))
            require(seen is not None, f"{instance_id}, acknowledged at revision {revision}, is missing")
            equal(seen.mod_revision, revision, f"revision of {instance_id}")
        cluster.assert_same_lists()
        cluster.assert_same_state()
    require(acked_during_delay > 0, "inconclusive: no write was acknowledged while the leader's fsync was delayed")
    require(max(restarts) <= MAX_RESTART_DELAY_S * 1000, f"the leader was restarted after {max(restarts):.0f} ms")
    times = "/".join(f"{ms:.0f}" for ms in restarts)
    return (
        f"{acked_during_delay} acknowledged without the leader's disk, "
        f"restarted after {times} ms, 0 of {len(acknowledged)} lost"
    )


def delay_syscalls(world, server, calls: str, delay_s: float, thread: str = ""):
    """Uses strace to delay the given system calls in a server, or only in its threads named `thread`. Returns the
    strace process once it has attached."""
    strace = shutil.which("strace")
    if not strace:
        raise Skipped("needs strace")
    tasks = [task for task in Path(f"/proc/{server.pid}/task").iterdir() if thread in ("", thread_name(task))]
    require(tasks, f"{server.name} has no thread {thread!r}")
    traced = [arg for task in tasks for arg in ("-p", task.name)] if thread else ["-f", "-p", server.pid]
    tracer = world.process("strace")
    delay = f"inject={calls}:delay_enter={int(delay_s * 1_000_000)}"
    tracer.spawn([strace, "-o", "/dev/null", "-e", f"trace={calls}", "-e", delay, *traced])

    def attached():
        if not tracer.alive:
            raise Skipped(f"strace cannot attach here: {tracer.output().strip()[-200:]}")
        return {tracer_of(task) for task in tasks} - {None} == {tracer.pid}

    try:
        poll("strace is attached to the threads", attached, 10, every_s=0.01)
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


def tracer_of(task: Path) -> int | None:
    """Returns the id of the process that traces a thread: 0 if there is none, None if the thread has exited."""
    try:
        return int(re.search(r"^TracerPid:\s*(\d+)", (task / "status").read_text(), re.MULTILINE).group(1))
    except OSError:
        return None
