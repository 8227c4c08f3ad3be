"""Runs `consul kv`, `consul lock` and `consul watch` while the leader is killed."""

import base64
import json
import subprocess

import pytest

from clients.mounted import OUTAGE_LOGS
from prove.checks import poll
from prove.cluster import child_env

from ..outside import program
from .client import start_agent

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]


class Commands:
    def __init__(self, harness):
        self.harness, self.cluster = harness, harness.new_cluster("commands").start()
        _, self.client = start_agent(harness, self.cluster)
        self.env = child_env(CONSUL_HTTP_ADDR=self.client.address, CHECKPOINT_DISABLE="1")

    def run(self, *arguments, code=0, input=""):
        command = [program("consul"), *arguments]
        result = subprocess.run(command, env=self.env, input=input, capture_output=True, text=True, timeout=60)
        assert result.returncode == code, result.stderr
        return result.stdout.strip()

    def start(self, *arguments):
        process = self.harness.new_process("consul")
        process.spawn([program("consul"), *arguments], self.env)
        return process


@pytest.fixture
def consul(harness):
    return Commands(harness)


def test_kv(consul):
    consul.run("kv", "put", "-flags=42", "app/color", "blue")
    consul.run("kv", "put", "app/db/url", "-", input="two\nlines")
    exported = consul.run("kv", "export")
    assert [(entry["key"], entry["flags"]) for entry in json.loads(exported)] == [("app/color", 42), ("app/db/url", 0)]
    consul.cluster.leader().kill()
    assert consul.run("kv", "get", "-keys", "app/").split() == ["app/color", "app/db/"]
    index = consul.client.entry("app/color")["ModifyIndex"]
    for value, code in [("green", 0), ("red", 1)]:
        consul.run("kv", "put", "-cas", f"-modify-index={index}", "app/color", value, code=code)
    assert consul.run("kv", "get", "app/color") == "green"
    consul.run("kv", "delete", "-recurse", "app/")
    consul.run("kv", "get", "app/color", code=1)
    consul.run("kv", "import", "-", input=exported)
    assert consul.run("kv", "export") == exported


def test_watch(consul):
    targets = [("-type=key", "-key=app/color"), ("-type=keyprefix", "-prefix=app/")]
    watches = [consul.start("watch", *target, "cat") for target in targets]

    def put_and_see(value):
        consul.run("kv", "put", "app/color", value)
        encoded = base64.b64encode(value.encode()).decode()
        poll(f"the watches show {value}", lambda: all(encoded in watch.output() for watch in watches), 60)

    put_and_see("first")
    # Killing each node in turn hits the leader, and the node that serves the watches.
    for server in consul.cluster:
        server.kill()
        put_and_see(f"without {server.name}")
        consul.cluster.heal()


@pytest.mark.parametrize("limit", [1, 2])
def test_lock(consul, tmp_path, limit):
    script = f"echo running; for _ in $(seq 1200); do [ -e {tmp_path}/done ] && break; sleep 0.1; done; echo finished"
    holders = [consul.start("lock", f"-n={limit}", "job", script) for _ in range(limit)]
    poll("the commands run", lambda: all("running" in holder.output() for holder in holders), 60)
    waiter = consul.start("lock", f"-n={limit}", "job", script)
    poll("the waiter has a session", lambda: len(consul.client.call("GET", "session/list").json()) > limit, 60)
    consul.cluster.leader().kill()
    consul.run("lock", f"-n={limit}", "-timeout=9s", "job", "true", code=1)
    assert "running" not in waiter.output()
    (tmp_path / "done").touch()
    for process in (*holders, waiter):
        assert process.wait(60) == 0 and "finished" in process.output(), process.output()


def test_go_client_sees_the_error_for_a_body_that_is_not_read_to_its_end(consul, tmp_path):
    (tmp_path / "state").write_bytes(bytes(30_000_000))
    command = [program("consul"), "kv", "put", "state", f"@{tmp_path / 'state'}"]
    for _ in range(20):
        assert "too large" in subprocess.run(command, env=consul.env, capture_output=True, text=True, timeout=60).stderr
