"""No process of a command outlasts the lock of `roster lock` or `roster elect`."""

import os
import signal
from contextlib import suppress

import pytest

from clients.keys.support import LOST, TIMEOUT_S, is_running, kv, run, start, wait_for_text
from prove.checks import poll

# Each worker notes SIGTERM, but goes on.
WORKER = """trap 'echo $1 >>terminated' TERM; echo $$ >$1.new; mv $1.new $1.pid; while :; do sleep 0.1; done"""
JOB = """
cd "$1"
setsid sh worker session &
(sh worker orphan &)
(setsid sh worker daemon &)
timeout 1h sh worker step &
until [ -e finish ]; do sleep 0.1; done
"""
WORKERS = {"session", "orphan", "daemon", "step"}


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("locks", size=1).start()


class Job:
    def __init__(self, harness, cluster, directory):
        self.harness, self.cluster, self.directory, self.name = harness, cluster, directory, directory.name
        (directory / "worker").write_text(WORKER)

    def start(self, verb="lock", ttl="5m", prefix=()):
        command = ["roster", verb, self.name, "--ttl", ttl, "--grace", "1s", "--", "sh", "-c", JOB, "sh"]
        self.process = start(self.harness, self.cluster, *prefix, *command, self.directory)
        poll("the workers run", lambda: set(self.running()) >= WORKERS, TIMEOUT_S)

    def running(self):
        pids = {path.stem: int(path.read_text()) for path in self.directory.glob("*.pid")}
        return {name: pid for name, pid in pids.items() if is_running(pid)}


@pytest.fixture
def job(harness, cluster, tmp_path):
    job = Job(harness, cluster, tmp_path)
    yield job
    for pid in job.running().values():
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("verb", ["lock", pytest.param("elect", marks=pytest.mark.full)])
def test_lost_lock_stops_all_descendants(cluster, job, verb):
    job.start(verb)
    kv(cluster, "delete", "--prefix", f"{job.name}/")
    assert job.process.wait(TIMEOUT_S) == LOST
    assert job.running() == {}
    assert set((job.directory / "terminated").read_text().split()) == WORKERS


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM], ids=lambda it: it.name)
def test_descendants_end_whatever_happens_to_roster(job, number):
    job.start(ttl="6s" if number == signal.SIGSTOP else "5m")
    job.process.signal(number)
    poll("the workers are gone", lambda: not job.running(), TIMEOUT_S)


@pytest.mark.full
def test_killed_watchdog_costs_only_the_commands_processes(job):
    job.start(prefix=["sh", "-c", 'sleep 300 & echo $! >"$0/unrelated.pid"; exec "$@"', job.directory])
    os.kill(os.getpgid(job.running()["orphan"]), signal.SIGKILL)
    assert job.process.wait(TIMEOUT_S) == LOST
    assert list(job.running()) == ["unrelated"]


@pytest.mark.full
def test_only_daemons_outlast_a_completed_command(job):
    job.start()
    (job.directory / "finish").touch()
    assert job.process.wait(TIMEOUT_S) == 0
    assert set(job.running()) == {"session", "daemon"}


@pytest.mark.full
def test_orphans_leave_no_zombies(harness, cluster):
    holder = start(harness, cluster, "roster", "lock", "z", "--", "sh", "-c", "(true & echo $! exited); sleep 300")
    wait_for_text(holder, "exited")
    poll("the orphan is reaped", lambda: not os.path.exists(f"/proc/{holder.output().split()[0]}"), TIMEOUT_S)


def test_command_starts_as_from_a_shell(cluster, tmp_path):
    script = tmp_path / "without-interpreter"
    script.write_text('printf "[%s]" "$@"; cat; env | grep WATCHDOG; ls /proc/self/fd')
    script.chmod(0o755)
    result = run(cluster, "roster", "lock", "plain", "--", script, "", "a b", input=b"input\n")
    assert result.stdout.split(b"\n") == [b"[][a b]input", b"0", b"1", b"2", b"3", b""]
