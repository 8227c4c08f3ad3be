"""Runs zkCli, and the ZooKeeper program in tests/clients/programs, while nodes, agents and programs are killed."""

from __future__ import annotations

import signal
import subprocess
import time
from contextlib import ExitStack, closing

from prove.checks import assert_equal, check, poll, require

from ..agent import Agent
from ..mounted import OUTAGE_LOGS, PROGRAMS, TIMEOUT_S, A, B, C, Program, add_instance, call, kill_each_node, pythons
from ..mounted import records, value_of, wait_for_ids

ZKCLI = "/usr/share/zookeeper/bin/zkCli.sh"
SESSION_TIMEOUT_S = 6


@check("zkcli")
def zkcli_keeps_its_session_and_watches(harness):
    cluster, parent = harness.healthy_cluster(), "/services/cli"
    log = harness.new_dir("zkcli") / "output"
    with ExitStack() as stack:
        agent = stack.enter_context(closing(Agent(harness, cluster.endpoints).start()))
        command, output = [ZKCLI, "-server", agent.address("zookeeper")], stack.enter_context(log.open("w"))
        # Closing the input ends zkCli.
        cli = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output))

        def expect(text):
            poll("zkCli's output", lambda: require(text in log.read_text(), f"no {text!r} in {log}") or True, TIMEOUT_S)

        def run(line, text):
            cli.stdin.write(f"{line}\n".encode())
            cli.stdin.flush()
            expect(text)

        run(f"create -e {parent}/{A} '{value_of(A)}'", f"Created {parent}/{A}")
        run(f"get -s {parent}/{A}", f"ephemeralOwner = {int(records(cluster, 'cli')[A]['leaseId']):#x}")
        expect(value_of(A))
        run(f"create -c {parent}", f"Node already exists: {parent}")
        run(f"addWatch /services/cli-later\nls -w {parent}", f"[{A}]")

        # Unlike kazoo, the Java client sends its watches again when it reconnects.
        agent.close()
        add_instance(cluster, "cli", "b", B)
        agent.start()
        expect(f"type:NodeChildrenChanged path:{parent}")
        run(f"ls {parent}", f"[{A}, {B}]")
        add_instance(cluster, "cli-later", "c", C)
        expect(f"type:NodeCreated path:/services/cli-later/{C}")
        run(f"delete {parent}/{B}\nget {parent}/{B}", f"Node does not exist: {parent}/{B}")
        assert_equal(list(records(cluster, "cli")), [A], "instances")
        run("quit", "state:Closed")
        assert_equal(records(cluster, "cli"), {}, "instances after quit")


@check("programs", expected_logs=OUTAGE_LOGS)
def programs_survive_lost_connections_and_sessions(harness):
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(harness.new_cluster("programs").start()))
        agent = stack.enter_context(closing(Agent(harness, cluster.endpoints).start()))

        def start(python, address):
            arguments = [agent.address("zookeeper"), "web", address, SESSION_TIMEOUT_S]
            program = Program(harness, address, python, PROGRAMS / "zookeeper_registry.py", *arguments)
            stack.callback(program.process.kill)
            return program

        def wait_for_peers(programs, *others):
            for program in programs:
                program.wait_for_peers(*(peer.name for peer in programs), *others)

        steady = [start(python, f"10.0.1.{number}:80") for number, python in enumerate(pythons())]
        paused = [start(python, f"10.0.2.{number}:80") for number, python in enumerate(pythons())]
        add_instance(cluster, "web", "native", A)
        wait_for_peers(steady + paused, A)
        before = records(cluster, "web")

        kill_each_node(cluster)
        agent.close()
        call(cluster, "DELETE", "/v1/services/web/native")
        del before["native"]
        agent.start()
        wait_for_peers(steady + paused)
        assert_equal(records(cluster, "web"), before, "instances after each node and the agent were killed")

        paused_at = time.monotonic()
        for program in paused:
            program.process.signal(signal.SIGSTOP)
        wait_for_peers(steady)
        expired_after_s = time.monotonic() - paused_at
        for program in paused:
            program.process.signal(signal.SIGCONT)
        wait_for_ids(cluster, "web", *before)
        add_instance(cluster, "web", "native", B)
        wait_for_peers(steady + paused, B)

        lost = [program.printed("state").count("LOST") for program in steady + paused]
        assert_equal(lost, [0, 0, 1, 1], "lost sessions of each program")
        for program in steady + paused:
            program.stop()
        assert_equal(list(records(cluster, "web")), ["native"], "instances after the programs have stopped")
    return f"paused programs expired after {expired_after_s:.1f} s (timeout {SESSION_TIMEOUT_S} s) and registered again"
