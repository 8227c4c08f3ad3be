"""Checks `roster lock`, `roster elect` and their counterparts in etcdctl on a healthy cluster."""

from __future__ import annotations

import fcntl
import json
import os
import pty
import select
import signal
import subprocess
import sys
from contextlib import closing

from prove.checks import assert_equal, check, poll, require

from .support import (
    BUSY,
    LOST,
    TIMEOUT_S,
    Holder,
    environment,
    fails,
    is_running,
    kv,
    line,
    run,
    start,
    wait_for_contenders,
    wait_for_text,
)

CTRL_C, CTRL_Z = b"\x03", b"\x1a"
SHORT_TTL = ("--ttl", "4s")
# With this TTL, nothing that a check waits for can be the result of an expiry or a renewal.
LONG_TTL = ("--ttl", "5m", "--grace", "500ms")


@check("lock-exit-codes")
def exit_code_is_the_commands(harness):
    cluster = harness.healthy_cluster()
    for code, *command in [(0, "true"), (9, "sh", "-c", "exit 9"), (137, "sh", "-c", "kill -9 $$"), (127, "/missing")]:
        run(cluster, "roster", "lock", "codes", "--no-wait", "--", *command, code=code)
    assert_equal(run(cluster, "roster", "elect", "codes", "--", "cat", input=b"in").stdout, b"in", "output")
    assert_equal(line(cluster, "codes"), [], "keys")


@check("lock-waiters")
def waiters_take_turns_or_give_up(harness):
    cluster = harness.healthy_cluster()
    first = Holder(harness, cluster, "turns", *LONG_TTL)
    token = first.wait_for_start()
    assert_equal(int(line(cluster, "turns")[0]["createRevision"]), token, "create_revision of the holder's key")
    for flags in (["--no-wait"], ["--wait", "300ms"]):
        fails(cluster, BUSY, "held by another process", "lock", "turns", *flags, "--", "echo", "started")
    leaver, second, third = (
        Holder(harness, cluster, "turns", *LONG_TTL, "--wait", "1m").wait_until_waiting() for _ in range(3)
    )
    leaver.process.signal(signal.SIGINT)
    leaver.expect_exit(128 + signal.SIGINT)
    assert_equal(len(line(cluster, "turns")), 3, "keys")
    first.finish()
    token = second.take_over_from(token)
    second.finish()
    third.take_over_from(token)
    third.finish()
    assert_equal(leaver.starts(), [], "starts of the waiter that left")


@check("lock-with-etcdctl")
def roster_and_etcdctl_exclude_each_other(harness):
    cluster, counter = harness.healthy_cluster(), harness.new_dir("counter") / "counter"
    counter.write_text("0")
    # `mkdir` fails if another holder is between the same two commands.
    increment = f"n=$(cat {counter}) && roster kv put sum $n && echo $((n + 1)) > {counter}"
    add = f"mkdir {counter}.d && {increment} && rmdir {counter}.d"
    loop = f"for i in 1 2 3 4 5; do \"$@\" lock both -- sh -c '{add}' || exit 1; done"
    workers = [start(harness, cluster, "sh", "-c", loop, "sh", tool) for tool in ["roster", "etcdctl"] * 2]
    for worker in workers:
        assert_equal(worker.wait(60), 0, f"exit code ({worker.output()[-200:]!r})")
    assert_equal(int(counter.read_text()), 20, "counter")


@check("elect-with-etcdctl")
def leadership_passes_between_roster_and_etcdctl(harness):
    cluster = harness.healthy_cluster()
    first = start(harness, cluster, "etcdctl", "elect", "mixed", "first")
    wait_for_text(first, "first")
    observer = start(harness, cluster, "etcdctl", "elect", "--listen", "mixed")
    wait_for_text(observer, "first")
    second = Holder(harness, cluster, "mixed", "--value", "second", verb="elect").wait_until_waiting()
    third = start(harness, cluster, "etcdctl", "elect", "mixed", "third")
    wait_for_contenders(cluster, "mixed", 3)
    assert_equal(second.starts(), [], "starts before the leader has resigned")
    first.signal(signal.SIGINT)
    second.wait_for_start()
    wait_for_text(observer, "second")
    assert_equal(third.output(), "", "output of the last candidate")
    second.finish()
    wait_for_text(third, "third")
    wait_for_text(observer, "third")
    third.kill(), observer.kill()


def removals(cluster):
    """Returns the two ways to remove a key of a lock, by name."""
    return {
        "deleted": lambda key: kv(cluster, "delete", key["key"]),
        "revoked": lambda key: cluster.cli("lease", "revoke", key["leaseId"]),
    }.items()


@check("lock-removed-holder")
def command_stops_when_its_key_is_removed(harness):
    cluster = harness.healthy_cluster()
    for name, remove in removals(cluster):
        holder = Holder(harness, cluster, name, *LONG_TTL)
        token, (key,) = holder.wait_for_start(), line(cluster, name)
        fenced = [
            "env",
            f"ROSTER_LOCK_KEY={key['key']}",
            f"ROSTER_FENCING_TOKEN={token}",
            "roster",
            "kv",
            "put",
            "--fenced",
        ]
        run(cluster, *fenced, "fenced", "held")
        remove(key)
        holder.expect_exit(LOST, "got SIGTERM")
        require(b"no longer held" in run(cluster, *fenced, "fenced", "lost", code=1).stderr, "the error has no reason")


@check("lock-removed-waiter")
def waiter_without_its_key_never_starts(harness):
    cluster = harness.healthy_cluster()
    for name, remove in removals(cluster):
        holder = Holder(harness, cluster, name, *LONG_TTL)
        holder.wait_for_start()
        awake, paused = (Holder(harness, cluster, name, *LONG_TTL).wait_until_waiting() for _ in range(2))
        # The paused waiter learns of its removal and of the free lock at the same time.
        paused.process.signal(signal.SIGSTOP)
        for key in line(cluster, name)[1:]:
            remove(key)
        awake.expect_exit(LOST)
        holder.finish()
        paused.process.signal(signal.SIGCONT)
        paused.expect_exit(LOST)
        assert_equal(awake.starts() + paused.starts(), [], "starts")


@check("lock-killed-holder")
def command_dies_with_roster(harness):
    cluster = harness.healthy_cluster()
    lasting, holder = Holder(harness, cluster, "lasting", *LONG_TTL), Holder(harness, cluster, "killed", *SHORT_TTL)
    lasting.wait_for_start()
    token = holder.wait_for_start()
    waiter = Holder(harness, cluster, "killed").wait_until_waiting()
    lasting.process.kill(), holder.process.kill()
    lasting.wait_until_stopped(2)
    waiter.take_over_from(token)
    # Without its watchdog, roster couldn't guarantee that the command stops in time.
    os.kill(os.getpgid(waiter.running[0]), signal.SIGKILL)
    waiter.expect_exit(LOST, "watchdog")


@check("lock-paused-holder")
def command_of_paused_roster_dies_before_expiry(harness):
    cluster = harness.healthy_cluster()
    holder = Holder(harness, cluster, "paused", *SHORT_TTL)
    token = holder.wait_for_start()
    expired = Holder(harness, cluster, "paused", *SHORT_TTL).wait_until_waiting()
    waiter = Holder(harness, cluster, "paused").wait_until_waiting()
    expired.process.signal(signal.SIGSTOP)
    wait_for_contenders(cluster, "paused", 2)
    require(holder.running, "the command didn't outlast its first TTL")
    holder.process.signal(signal.SIGSTOP)
    waiter.take_over_from(token)
    waiter.finish()
    for paused in (holder, expired):
        paused.process.signal(signal.SIGCONT)
        paused.expect_exit(LOST)
    assert_equal(expired.starts(), [], "starts of the waiter whose lease has expired")


@check("elect-rejoin")
def deposed_leader_rejoins(harness):
    cluster = harness.healthy_cluster()
    leader = Holder(harness, cluster, "rejoin", *LONG_TTL, "--rejoin", verb="elect")
    token = leader.wait_for_start()
    kv(cluster, "delete", "--prefix", "rejoin/")
    leader.wait_for_start(2)
    leader.take_over_from(token)
    leader.finish()


def run_on_terminal(cluster, script: str, *steps: tuple[bytes, bytes]) -> None:
    """Runs a shell script on a terminal. Each step types some keys, and waits until the terminal shows a text."""
    terminal, device = pty.openpty()
    # Don't use `preexec_fn`: it makes Python call fork(), after which grpcio restarts its threads in the child, and
    # sometimes aborts.
    command = ["setsid", "--ctty", "bash", "-c", script]
    shell = subprocess.Popen(command, stdin=device, stdout=device, stderr=device, env=environment(cluster))
    output = bytearray()

    def shows(text: bytes) -> bool:
        output.extend(os.read(terminal, 4096) if select.select([terminal], [], [], 0)[0] else b"")
        require(text in output, f"the terminal shows {bytes(output)!r}")
        return True

    try:
        for typed, text in steps:
            os.write(terminal, typed)
            poll(f"{text!r} appears", lambda: shows(text), TIMEOUT_S)  # noqa: B023 - called at once
    finally:
        os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()
        os.close(terminal), os.close(device)


@check("lock-terminal")
def command_can_use_the_terminal(harness):
    command = "echo ready; read a; echo got $a; read b; echo got $b; exec sleep 300"
    run_on_terminal(
        harness.healthy_cluster(),
        f"roster lock terminal -- sh -c '{command}'; echo code $?; read c; echo got $c",
        (b"", b"ready"),
        (b"1\n", b"got 1"),
        (CTRL_Z + b"2\n", b"got 2"),
        (CTRL_C, b"code 130"),
        (b"3\n", b"got 3"),
    )


@check("lock-terminal-stays-usable")
def terminal_survives_stops_and_kills(harness):
    cluster = harness.healthy_cluster()
    # A handler might never run, because SIGCONT discards a pending SIGTSTP.
    stops_late = 'trap "" TSTP; echo ready; read line; sleep 0.05; kill -STOP $$; echo resumed'
    steps = (b"", b"ready"), (CTRL_Z + b"\n", b"resumed")
    run_on_terminal(cluster, f"roster lock late -- sh -c '{stops_late}'; read", *steps)
    dies_in_raw_mode = "stty raw -echo; kill -TERM $$"
    run_on_terminal(cluster, f"roster lock raw -- sh -c '{dies_in_raw_mode}'; stty -a; read", (b"", b" echo "))
    in_background = "roster lock fg -- sh -c 'echo ready; read a; echo got $a' &"
    run_on_terminal(cluster, f"set -m; {in_background} read; fg; read", (b"", b"ready"), (b"\n1\n", b"got 1"))


@check("lock-blocked-output")
def waiter_with_full_pipe_takes_its_turn(harness):
    cluster, (reader, writer) = harness.healthy_cluster(), os.pipe()
    os.write(writer, bytes(fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)))
    holder = Holder(harness, cluster, "blocked", *LONG_TTL)
    holder.wait_for_start()
    waiter = subprocess.Popen(["roster", "lock", "blocked", "--", "true"], stderr=writer, env=environment(cluster))
    try:
        wait_for_contenders(cluster, "blocked", 2)
        holder.finish()
        assert_equal(waiter.wait(TIMEOUT_S), 0, "exit code")
    finally:
        waiter.kill()
        os.close(reader), os.close(writer)


@check("lock-blocked-by-plain-key")
def error_names_the_key_without_a_lease(harness):
    cluster = harness.healthy_cluster()
    kv(cluster, "put", "plain/version", "1")
    fails(cluster, BUSY, "key plain/version, which has no lease", "lock", "plain", "--no-wait", "--", "true")


@check("lock-key-keeps-lease")
def command_can_write_its_own_key(harness):
    script = 'roster kv put "$ROSTER_LOCK_KEY" ready --fenced >&2; roster kv get --prefix own/ -o json'
    cluster, lock = harness.healthy_cluster(), ["lock", "own", "--", "sh", "-c"]
    (key,) = json.loads(run(cluster, "roster", *lock, script).stdout)["keys"]
    require(key["value"] == "ready" and key["leaseId"], f"want the new value and a lease: {key}")
    fails(cluster, 2, "change the lease", *lock, 'roster kv put "$ROSTER_LOCK_KEY" ready --ttl 1s')


@check("lock-own-group")
def command_with_its_own_group_is_stopped(harness):
    cluster = harness.healthy_cluster()
    for name in ("deleted", "killed"):
        script = "trap 'sleep 0.5; echo cleaned up; exit' TERM; echo pid $$; while :; do sleep 0.1; done"
        # `timeout` starts a process group, and the outer shell exits before the inner one.
        command = ["timeout", "1h", "sh", "-c", 'sh -c "$1"; true', "sh", script]
        holder = start(harness, cluster, "roster", "lock", name, "--ttl", "5m", "--grace", "10s", "--", *command)
        wait_for_text(holder, "pid ")
        pid = int(holder.output().split("pid ")[1].split()[0])
        if name == "deleted":
            kv(cluster, "delete", "--prefix", f"{name}/")
            assert_equal(holder.wait(TIMEOUT_S), LOST, "exit code")
            require("cleaned up" in holder.output(), f"the worker had no grace period: {holder.output()!r}")
        else:
            holder.signal(signal.SIGKILL)
        poll("the worker is gone", lambda pid=pid: not is_running(pid), TIMEOUT_S)


@check("lock-leftovers")
def next_holder_finds_nothing_left(harness):
    cluster = harness.healthy_cluster()
    lock, file = ["roster", "lock", "left", "--no-wait", "--ttl", "5m", "--"], harness.new_dir("left") / "file"
    # A process that uses a lot of memory takes a while to exit, and keeps its file lock until then.
    large = "import os, time; data = b'x' * (300 << 20); os.fork() and os._exit(0); time.sleep(300)"
    run(cluster, *lock, "flock", file, sys.executable, "-c", large)
    run(cluster, *lock, "flock", "--nonblock", file, "true")
    # A put without a lease detaches the lock's key from its lease.
    run(cluster, *lock, "sh", "-c", 'etcdctl put "$ROSTER_LOCK_KEY" ready')
    # systemd sends SIGTERM to all processes of a unit.
    for _ in range(5):
        run(cluster, *lock, "sh", "-c", "kill -TERM $PPID $$", code=128 + signal.SIGTERM)
    run(cluster, *lock, "true")


@check("lock-nohup")
def hangup_stays_ignored_under_nohup(harness):
    run(harness.healthy_cluster(), "nohup", "roster", "lock", "nohup", "--", "sh", "-c", "kill -HUP $PPID $$")


@check("lock-new-cluster")
def token_of_another_cluster_is_rejected(harness):
    variables = []
    for name in ("old", "new"):
        with closing(harness.new_cluster(name, size=1).start()) as cluster:
            holder = start(harness, cluster, "roster", "lock", "a", "--", "sleep", "300")
            (key,) = wait_for_contenders(cluster, "a", 1)
            variables = variables or [f"ROSTER_LOCK_KEY={key['key']}", f"ROSTER_FENCING_TOKEN={key['createRevision']}"]
            run(cluster, "env", *variables, "roster", "kv", "put", "b", "", "--fenced", code=int(name == "new"))
            holder.kill()


@check("keys-without-namespaces")
def namespace_flag_is_rejected(harness):
    cluster = harness.healthy_cluster()
    fails(cluster, 2, "no namespace", "-n", "prod", "kv", "delete", "--prefix", "config/")
    fails(cluster, 2, "no namespace", "-n", "prod", "lock", "a", "--", "true")
    run(cluster, "env", "ROSTER_NAMESPACE=prod", "sh", "-c", "roster kv put unprinted x >/dev/full")
