"""Measures the servers' CPU time for a write, alone and beside idle watchers. See scripts/bench-bystanders."""

import argparse
import math
import os
import subprocess
import tempfile
import time
from contextlib import closing
from pathlib import Path

from prove.runner import REPO_ROOT, Harness
from prove.stubs import generate_stubs

from .cases import CASES
from .site import Site

NAMES_PER_WATCHER = 10
# A process is assumed to have 20,000 file descriptors.
CONNECTIONS_PER_PROCESS = 15_000
WRITES = 1_000
# A multiple of the period of the watches' progress messages.
DURATION_S = 5


def measure(site, case):
    """Returns the CPU time of a write, and the share of a core that the servers take without any."""
    site.close_clients()
    case.write(site, "busy")
    start, before = time.monotonic(), site.cpu_s()
    for number in range(WRITES):
        case.write(site, "busy")
        time.sleep(max(0, start + DURATION_S * (number + 1) / WRITES - time.monotonic()))
    duration_s, between = time.monotonic() - start, site.cpu_s()
    time.sleep(duration_s)
    idle_s = site.cpu_s() - between
    site.close_clients()
    return (between - before - idle_s) / WRITES, idle_s / duration_s


def hand_over(site, sockets):
    """Lets another process keep the sockets open."""
    site.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[it.fileno() for it in sockets]))
    while sockets:
        sockets.pop().close()


def run_case(harness, case, count):
    names = [f"idle{number}" for number in range(count)]
    step = NAMES_PER_WATCHER if case.takes_many_names else 1
    agents = math.ceil(count / step / CONNECTIONS_PER_PROCESS)
    with Site(harness, case, agents, [f"--max-connections={CONNECTIONS_PER_PROCESS + 100}"], False) as site:
        # The first watcher starts what all share, such as the relay of Redis's messages.
        case.watch(site, ["idle"])
        alone, _ = measure(site, case)
        oldest, watchers = case.watch(site, names[:step]), []
        for start in range(step, count, step):
            watchers.append(case.watch(site, names[start : start + step]))
            if case.protocol and len(watchers) == CONNECTIONS_PER_PROCESS:
                hand_over(site, watchers)
        time.sleep(2)
        beside, idle = measure(site, case)
        case.check_delivery(site, oldest, names[0])
    print(f"| {case.name} | {alone * 1e6:.0f} µs | {beside * 1e6:.0f} µs | {beside / alone:.2f} | {idle:.1%} |")


def main():
    parser = argparse.ArgumentParser(prog="bench-bystanders")
    parser.add_argument("--watches", type=int, default=3_000)
    parser.add_argument("--only", nargs="+", choices=[case.name for case in CASES])
    arguments = parser.parse_args()
    if arguments.watches < 1:
        parser.error("--watches must be positive")
    print("| Watchers | Write alone | Beside them | Ratio | Idle load |\n|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as root:
        generate_stubs(REPO_ROOT / "proto", Path(root) / "stubs")
        with closing(Harness(os.environ["ROSTER_BIN"], Path(root), seed=1)) as harness:
            for case in CASES:
                if case.name in (arguments.only or [case.name]):
                    run_case(harness, case, arguments.watches)


if __name__ == "__main__":
    main()
