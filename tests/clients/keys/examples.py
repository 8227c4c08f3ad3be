"""Runs the commands and programs of the pages on keys, locks and queues, and compares their output."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import closing

from libraries.drivers import LIBRARY
from manual.examples import example, read_pages
from prove.checks import assert_equal, check, poll, require

from .support import TIMEOUT_S, Holder, environment, kv, put, run, start, wait_for_contenders

PAGES = ("docs/use/keys.md", "docs/use/locks.md")


def matches(command: str, output: str, expected: str) -> bool:
    """Asserts that `output` is as expected. In that text, … stands for any word."""
    pattern = r"\w+".join(map(re.escape, expected.strip().split("…")))
    require(re.fullmatch(pattern, output.strip()), f"{command}: got {output!r}, want {expected!r}")
    return True


def run_session(harness, cluster, session: str) -> int:
    """Runs the commands of a console example, and returns their number. Standard error isn't compared."""
    variables, background = harness.new_dir("session") / "variables", []
    variables.touch()
    steps = re.findall(r"^\$ (.*\n(?:>.*\n)*)((?:(?!\$ ).*\n)*)", session, re.MULTILINE)
    for command, expected in steps:
        command = re.sub(r"^> ?", "", command, flags=re.MULTILINE).strip()
        if command.endswith("&"):
            background.append(process := harness.new_process("example"))
            process.stderr = subprocess.DEVNULL
            process.spawn(["bash", "-c", f"exec {command[:-1]}"], environment(cluster))
            poll(command, lambda: matches(command, process.output(), expected), TIMEOUT_S)  # noqa: B023
        else:
            script = f"set -ae; . {variables}\n{command}\nexport -p > {variables}"
            matches(command, run(cluster, "bash", "-c", script).stdout.decode(), expected)
    for process in background:
        process.kill()
    return len(steps)


def start_program(harness, cluster, use: str, *arguments):
    source = example(PAGES, f"{use}-python")
    return start(harness, cluster, "env", f"PYTHONPATH={LIBRARY}", sys.executable, "-c", source, *arguments)


def output_of(process) -> str:
    assert_equal(process.wait(TIMEOUT_S), 0, f"exit code ({process.output()[-300:]!r})")
    return process.output()


@check("examples")
def examples_print_what_they_show(harness):
    page = read_pages(*PAGES)
    # Those with a name need a cluster of their own.
    sessions = re.findall(r"(?<!-->\n)^```console\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    uses = re.findall(r"<!-- example: (\w+)-python -->", page)
    assert_equal(len(uses), page.count("```python"), "programs with a name")
    with closing(harness.new_cluster("examples", size=1).start()) as cluster:
        sessions.append(example("docs/use/cli.md", "coordination"))
        count = sum(run_session(harness, cluster, session) for session in sessions)
        for use in uses:
            matches(
                use, output_of(start_program(harness, cluster, use, "red", "green")), example(PAGES, f"{use}-output")
            )
    return f"{count} commands and {len(uses)} programs"


@check("examples-concurrent")
def programs_work_under_contention(harness):
    cluster = harness.healthy_cluster()
    for process in [start_program(harness, cluster, "lock") for _ in range(3)]:
        output_of(process)
    assert_equal(kv(cluster, "get", "counter")["keys"][0]["value"], "15", "counter")

    leader = Holder(harness, cluster, "billing", verb="elect")
    leader.wait_for_start()
    candidates = [start_program(harness, cluster, "election") for _ in range(2)]
    wait_for_contenders(cluster, "billing", 3)
    assert_equal(kv(cluster, "get", "--prefix", "invoices/")["keys"], [], "writes of candidates that don't lead")
    leader.finish()
    assert_equal([output_of(candidate) for candidate in candidates], ["host-c led and wrote\n"] * 2, "output")

    items = [f"q/{number}" for number in range(20)]
    for item in items:
        put(cluster, item, "x")
    put(cluster, "q/0/owner", "a worker that has died", "--ttl", "3s")
    workers = [start_program(harness, cluster, "queue") for _ in range(3)]
    completed = [row.split()[1] for worker in workers for row in output_of(worker).splitlines()]
    assert_equal(sorted(completed), sorted(items), "completed items")
