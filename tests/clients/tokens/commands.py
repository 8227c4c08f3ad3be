"""Checks tokens in the commands `kv`, `lock`, `run` and `bench`."""

from __future__ import annotations

import json
import re
import signal
from contextlib import closing

from prove.checks import assert_equal, check, poll, require
from prove.client import new_instance, register
from prove.cluster import run_cli
from prove.logs import OPEN_CLUSTER_LOGS, REJECTED_CALL_LOGS

from ..mesh import kill_group
from .support import TIMEOUT_S, records, revoke, token_check, token_file


def expect(cluster, token: str | None, code: int, text: str, *arguments) -> str:
    """Runs `roster` with ROSTER_TOKEN, and asserts its exit code and a part of its output. Returns standard output."""
    result = run_cli(cluster.binary, cluster.endpoints, *arguments, token=token, timeout_s=60)
    is_expected = result.returncode == code and text in result.stdout + result.stderr
    require(is_expected, f"want exit code {code} and {text!r}: {result}")
    return result.stdout


@token_check("commands-kv")
def kv_and_lock_need_grants_for_keys(harness, cluster):
    token = cluster.create_token("kv", "--write-keys", "kv/*")
    expect(cluster, token, 0, "kv: write keys kv/*", "auth", "whoami")
    expect(cluster, token, 0, "", "kv", "put", "kv/a", "blue")
    expect(cluster, token, 0, "blue", "kv", "get", "kv/a")
    expect(cluster, token, 0, "held", "lock", "kv/lock", "--", "echo", "held")
    for command in (["kv", "put", "x", "1"], ["kv", "get", "x"], ["kv", "watch", "x"], ["lock", "x", "--", "true"]):
        expect(cluster, token, 1, "its grants are: write keys kv/*", *command)
        expect(cluster, None, 1, "requires a token", *command)
    for command in (["kv", "put", "x", "1"], ["kv", "delete", "x"]):
        expect(cluster, token, 1, 'may not write the key "x"', *command)


@token_check("commands-cluster")
def cluster_commands_explain_mistakes(harness, cluster):
    expect(cluster, None, 1, "The nodes rejected the request", "cluster", "status")
    expect(cluster, None, 2, "prod:instances=N", "-n", "prod", "cluster", "settings", "instances=10")
    expect(cluster, None, 2, "--token-file: no such file; to pass the token", "list", "--token-file", "roster_a_9f")


@token_check("commands-mistyped-scope")
def settings_warn_about_names_without_instances(harness, cluster):
    register(cluster.nodes[0], new_instance("web", "a", namespace="spelled"), ttl=60)
    scopes = ["spelled", "spelled/web", "spelled/wbe", "speled"]
    changes = [f"{scope}:expiry-guard=30%" for scope in scopes] + ["spellde:instances=5"]
    turn_off = [change.split("=")[0] + "=off" for change in changes]
    for arguments, expected in [(changes, ["speled", "spellde", "spelled/wbe"]), (turn_off, [])]:
        result = run_cli(cluster.binary, cluster.endpoints, "cluster", "settings", *arguments, token=cluster.token)
        assert_equal(result.returncode, 0, "exit code")
        assert_equal(re.findall(r"(\S+) has no instances yet", result.stderr), expected, "names with a warning")


@check("commands-anonymous-streams", expected_logs={**OPEN_CLUSTER_LOGS, **REJECTED_CALL_LOGS})
def restricting_anonymous_access_warns_about_open_streams(harness):
    with closing(harness.new_cluster("streams", size=1).start()) as cluster:
        cluster.create_admin_token()

        def warning(role: str) -> str:
            result = run_cli(cluster.binary, cluster.endpoints, "auth", "anonymous", role, token=cluster.token)
            assert_equal(result.returncode, 0, "exit code")
            return result.stderr

        assert_equal(warning("read"), "", "warning without an open stream")
        cluster.cli("auth", "anonymous", "write")
        run = harness.new_process("anonymous-run")
        try:
            flags = ["--address", "10.0.0.1", "--endpoints", cluster.endpoints, "--ttl", "3s"]
            run.spawn([harness.binary, "run", "open/a", *flags, "--", "sleep", "600"])
            callers = lambda: json.loads(cluster.cli("-o", "json", "auth", "status")).get("anonymousCallers", [])
            poll("a stream is open", lambda: any(int(it.get("openStreams", 0)) for it in callers()), TIMEOUT_S)
            assert_equal(warning("write"), "", "warning while renewals remain allowed")
            text = warning("read")
            parts = ["such as 127.0.0.1", "instances will expire", "run `roster auth anonymous write`"]
            require(all(part in text for part in parts) and "watches" not in text, f"unexpected warning: {text!r}")
        finally:
            kill_group(run)


@token_check("commands-rotation")
def run_and_lock_survive_the_replacement_of_their_token(harness, cluster):
    grants = ("--write", "rotated", "--write-keys", "rotated/*")
    file = token_file(cluster, "rotated-1", *grants)
    common = ["--endpoints", cluster.endpoints, "--token-file", file, "--ttl", "4s"]
    run, lock = harness.new_process("run"), harness.new_process("lock")
    try:
        run.spawn([harness.binary, "run", "rotated/a", "--address", "10.0.0.1", *common, "--", "sleep", "600"])
        lock.spawn([harness.binary, "lock", "rotated", *common, "--", "sh", "-c", "echo held; exec sleep 600"])
        before = poll("the instance is registered", lambda: records(cluster, "rotated").get("a"), TIMEOUT_S)
        poll("the lock is held", lambda: "held" in lock.output(), TIMEOUT_S)
        token_file(cluster, "rotated-2", *grants, replacing=file)
        revoke(cluster, "rotated-1")
        # This instance is a timer. If the commands stopped renewing, their leases would expire before it does.
        register(cluster.nodes[0], new_instance("timer", "a"), ttl=5)
        poll("more than a TTL passes", lambda: not records(cluster, "timer"), TIMEOUT_S)
        assert_equal(records(cluster, "rotated"), {"a": before}, "instances")
        require(lock.alive, f"the lock was lost: {lock.output()[-300:]}")
        run.signal(signal.SIGTERM)
        run.wait(TIMEOUT_S)
        assert_equal(records(cluster, "rotated"), {}, "instances after `roster run` has stopped")
    finally:
        kill_group(run)
        kill_group(lock)


@token_check("commands-wrong-successor")
def run_recovers_from_a_successor_without_the_grant(harness, cluster):
    cluster.create_token("typo-template", "--write", "typo")
    file, run = token_file(cluster, "typo-1", "--like", "typo-template"), harness.new_process("run")
    flags = ["--address", "10.0.0.1", "--endpoints", cluster.endpoints, "--token-file", file, "--ttl", "2s"]
    try:
        run.spawn([harness.binary, "run", "typo/a", *flags, "--", "sleep", "600"])
        poll("the instance is registered", lambda: records(cluster, "typo"), TIMEOUT_S)
        token_file(cluster, "typo-2", "--write", "tpyo", replacing=file)
        revoke(cluster, "typo-1")
        poll("the instance expires", lambda: not records(cluster, "typo"), TIMEOUT_S)
        poll("`roster run` names the cause", lambda: "token typo-2 may not write" in run.output(), TIMEOUT_S)
        token_file(cluster, "typo-3", "--like", "typo-template", replacing=file)
        poll("the instance is registered again", lambda: records(cluster, "typo"), TIMEOUT_S)
    finally:
        kill_group(run)


@token_check("commands-brief-wrong-token")
def brief_loss_of_the_grant_keeps_the_operators_changes(harness, cluster):
    file, holder = token_file(cluster, "brief-1", "--write", "brief"), harness.new_process("holder")
    flags = ["--address", "10.0.0.1", "--endpoints", cluster.endpoints, "--token-file", file, "--ttl", "20s"]
    try:
        holder.spawn([harness.binary, "register", "brief", "--id", "a", "--hold", *flags])
        poll("the instance is registered", lambda: records(cluster, "brief"), TIMEOUT_S)
        operator = cluster.create_token("brief-operator", "--write", "brief")
        expect(cluster, operator, 0, "", "update", "brief/a", "--weight", "1")
        edited = records(cluster, "brief")
        token_file(cluster, "brief-2", "--write", "other", replacing=file)
        revoke(cluster, "brief-1")
        poll("a renewal is rejected", lambda: "token brief-2 may not write" in holder.output(), TIMEOUT_S)
        token_file(cluster, "brief-3", "--write", "brief", replacing=file)
        poll("the holder recovers", lambda: "is registered" in holder.output().split("may not write")[-1], TIMEOUT_S)
        assert_equal(records(cluster, "brief"), edited, "instances")
    finally:
        kill_group(holder)


@token_check("commands-run")
def run_reports_a_missing_grant(harness, cluster):
    """As with any failed registration, the program keeps running."""
    reader = ["--token-file", token_file(cluster, "run", "--read", "*")]
    for flags, text in ((reader, "may not write default/forbidden"), ([], "requires a token")):
        run = harness.new_process("run")
        command = [harness.binary, "run", "forbidden/a", "--address", "10.0.0.1", "--endpoints", cluster.endpoints]
        try:
            run.spawn([*command, *flags, "--", "sleep", "600"])
            poll(f"`roster run` prints {text!r}", lambda: text in run.output(), TIMEOUT_S)
            require(run.alive, f"`roster run` has exited: {run.output()}")
        finally:
            kill_group(run)


@token_check("commands-bench")
def bench_sends_its_token(harness, cluster):
    token = cluster.create_token("bench", "--write", "bench/*")
    common = ["--namespace", "bench", "--seconds", "1", "--warmup", "0", "-o", "json"]
    for workload in (["register-shared"], ["keepalive", "--leases", "16"], ["watch", "--watchers", "2"]):
        report = json.loads(expect(cluster, token, 0, "", "bench", *workload, *common))
        require(report["operations"] > 0 and not report["errors"], f"report of {workload[0]}: {report}")
    expect(cluster, None, 1, "requires a token", "bench", "list", *common)
