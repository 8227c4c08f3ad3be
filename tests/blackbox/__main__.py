"""Runs the check and prints its verdict. scripts/black-box builds what it needs, and describes the options."""

import argparse
import logging
import random
import shutil
import sys
from collections import Counter
from contextlib import closing

from prove.checks import CheckFailed
from prove.runner import new_harness

from .compose import Compose
from .guarantees import check_fencing, check_leases, count_ended_leases, find_gaps
from .history import OK, REGISTER_OPS, SECOND_NS, UNKNOWN, by_key
from .linearizability import Judge, check_registers
from .nemesis import FAULTS, NODE_FAULTS, Nemesis
from .processes import Processes
from .real_etcd import RealEtcd
from .workload import Workload

MAX_PRINTED_VIOLATIONS = 3


def parse_arguments():
    parser = argparse.ArgumentParser(prog="scripts/black-box", allow_abbrev=False, usage="see %(prog)s --help")
    target = parser.add_mutually_exclusive_group()
    target.add_argument("--compose", metavar="IMAGE")
    target.add_argument("--etcd", metavar="BINARY")
    target.add_argument("--injected-bug")
    parser.add_argument("--minutes", type=float, default=0)
    parser.add_argument("--seed", type=int, default=random.randrange(10**9))
    parser.add_argument("--only", nargs="+", choices=FAULTS)
    parser.add_argument("--stale-reads", action="store_true")
    parser.add_argument("--keep", action="store_true")
    options = parser.parse_args()
    available = NODE_FAULTS if options.etcd else FAULTS
    options.only = sorted(set(options.only or (["isolate-leader"] if options.stale_reads else available)))
    if not set(options.only) <= set(available):
        parser.error(f"with --etcd, the faults are {', '.join(available)}")
    if options.stale_reads and not any(kind.startswith("isolate") for kind in options.only):
        parser.error("--stale-reads needs a partition among the faults")
    if not 0 <= options.minutes < float("inf"):
        parser.error(f"invalid --minutes {options.minutes}: expected a number that isn't negative")
    return options


def new_deployment(harness, options):
    if options.compose:
        return Compose(harness, options.compose)
    return RealEtcd(harness, options.etcd) if options.etcd else Processes(harness, options.injected_bug)


def exercise(workload, nemesis, options):
    """Runs the clients under faults. Returns the violations by watchers, and the reason if the run didn't finish."""
    try:
        workload.deployment.start()
        workload.start()
        try:
            nemesis.run(options.only, options.minutes * 60)
        finally:
            workload.stop()
        workload.read_all_keys()
        return workload.check_views(), []
    except CheckFailed as failure:
        return [], [f"the run didn't finish: {failure}"]


def print_activity(workload):
    calls = workload.history.calls
    protocols = [(call.client.partition("@")[0], call.result == UNKNOWN) for call in calls]
    counts = Counter(protocols)
    print()
    for protocol in sorted({protocol for protocol, _ in counts}):
        print(f"{protocol:<10} {counts[protocol, False]:>7} calls with a result, {counts[protocol, True]} unknown")
    tokens = {call.value for call in calls if call.op == "hold" and call.result == OK}
    print(
        f"checked: {len(by_key(calls, REGISTER_OPS))} keys, {count_ended_leases(calls)} ended leases, "
        f"{len(tokens)} fencing tokens, {len(workload.watchers)} watchers"
    )


def main():
    options = parse_arguments()
    # kazoo logs each lost connection.
    logging.disable(logging.CRITICAL)
    with closing(Judge()) as judge:
        harness = new_harness("black-box")
        with closing(new_deployment(harness, options)) as deployment:
            print(f"seed {options.seed}; {deployment.description}", flush=True)
            workload = Workload(deployment, options.seed)
            nemesis = Nemesis(deployment, workload, options.seed, options.stale_reads)
            view_violations, problems = exercise(workload, nemesis, options)
            minutes = workload.history.now_ns() / SECOND_NS / 60
        calls = workload.history.calls
        workload.history.save(harness.root / "history.jsonl")
        violations, undecided = check_registers(judge, calls)
    groups = [violations, check_leases(calls), check_fencing(calls), view_violations]
    problems += [f"the checker timed out on {key}" for key in undecided]
    problems += workload.crashes + find_gaps(calls, workload.required_calls)

    print_activity(workload)
    for group in groups:
        for violation in sorted(group, key=lambda it: len(it.evidence))[:MAX_PRINTED_VIOLATIONS]:
            print(f"\nviolation: {violation}")
    for problem in problems:
        print(f"\nno verdict: {problem}")
    count = sum(map(len, groups))
    has_passed = not count and not problems
    if options.keep or not has_passed:
        print(f"\nThe history and the logs are in {harness.root}")
    else:
        shutil.rmtree(harness.root)
    totals = f"{minutes:.1f} minutes, {len(calls)} calls, {nemesis.injected.total()} faults, {count} violations"
    print(f"\n{'PASS' if has_passed else 'FAIL'}: {totals}; seed {options.seed}")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
