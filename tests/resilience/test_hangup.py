"""SIGHUP, which operators send by habit."""

import re
import shlex
import signal

from prove.checks import poll
from prove.cluster import START_TIMEOUT_S


def test_node_stops_with_a_log_line_and_a_failure(harness):
    server = harness.new_cluster("hangup", size=1)["n1"]
    # The tests themselves may run under nohup.
    server.spawn(["env", "--default-signal=HUP", *server.command()])
    server.connect()
    server.cluster.wait_ready()
    server.signal(signal.SIGHUP)
    assert server.wait(START_TIMEOUT_S) == 129
    assert 'shutting down signal="SIGHUP"' in server.output()


def test_node_keeps_running_with_the_command_of_its_unit(harness):
    unit = (harness.repo_root / "cluster/roster.service").read_text()
    wrapper = shlex.split(re.search(r"^ExecStart=(.*?)roster server", unit, re.MULTILINE)[1])
    server = harness.new_cluster("hangup", size=1)["n1"]
    server.spawn(["env", "--default-signal=HUP", *wrapper, *server.command()])
    server.connect()
    server.cluster.wait_ready()
    server.signal(signal.SIGHUP)
    poll("the node logs the signal", lambda: "ignoring SIGHUP" in server.output(), START_TIMEOUT_S)
    server.cluster.wait_ready()
    assert server.terminate()[0] == 0
