"""`roster register --hold` checks and drains a program that it hasn't started."""

import signal
import socket

import pytest

from prove.client import WatchStream, select_services
from prove.cluster import child_env, free_port, run_cli
from prove.logs import REJECTED_CALL_LOGS
from prove.operations import Authority
from prove.stubs import pb

from .support import Service, eventually


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_held_instance_follows_its_check_and_drains(harness):
    cluster = Authority(harness.new_dir("ca")).secure(harness.new_cluster("secured")).start()
    token = cluster.create_token("db", "--write", "db")
    cluster["n3"].kill()
    db, port = Service(cluster, "db"), free_port()

    def hold(name, *flags):
        command = [harness.binary, "register", name, "--port", port, "--hold", "--ca", cluster.client_ca, *flags]
        process = harness.new_process("companion")
        process.spawn(command, child_env(ROSTER_ENDPOINTS=cluster.endpoints, ROSTER_TOKEN=token))
        return process

    check = ["--check", "tcp", "--check-interval", "50ms"]
    companion = hold("db/a", *check)
    eventually(db.statuses, {"a": "STARTING"})
    with socket.create_server(("127.0.0.1", port), backlog=4096):
        eventually(db.statuses, {"a": "UP"})
    eventually(db.statuses, {"a": "DOWN"})
    assert hold("web/a", *check).wait(60) == 1

    successor = hold("db/a", "--drain", "--ttl", "3s")
    assert companion.wait(60) == 1, "a newer process has taken the id"
    eventually(db.statuses, {"a": "UP"})
    with WatchStream(db.server.node, select_services("db"), now=True) as watch:
        watch.next()
        successor.signal(signal.SIGTERM)
        changes = []
        while not changes or changes[-1].kind != pb.Change.REMOVE:
            changes += watch.next(60).changes
    assert changes[-2].instance.status == pb.Instance.DRAINING
    assert successor.wait(60) == 0, successor.output()


@pytest.mark.parametrize("flags", [["--check", "tcp"], ["--drain"], ["--stop-delay", "1s"], ["--drain", "--permanent"]])
def test_check_and_drain_need_hold(harness, flags):
    result = run_cli(harness.binary, "127.0.0.1:1", "register", "db", "--port", "1", *flags)
    assert (result.returncode, "--hold" in result.stderr) == (2, True), result.stderr
