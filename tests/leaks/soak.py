"""Makes all calls of the tables with ever new names, and checks that the memory of each process stops growing."""

import argparse
import itertools
import re
import shutil
import statistics
import sys
import time
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from programs.etcd.client import under
from prove.client import batch_register, grant_lease, new_instance
from prove.runner import new_harness
from prove.stubs import pb

from . import agent_calls, node_calls
from .deployment import Deployment

GROWTH_MAX = 0.05
# A call may fail on a busy machine, but a soak whose calls fail proves nothing.
FAILED_SHARE_MAX = 0.01
# The histories fill within 5 minutes, but the memory of a node rises once more after about 10.
WARM_UP_MINUTES = 12
# Memory rises and falls with write buffers and snapshots, so the median of this many seconds counts.
WINDOW_S = 180
CALLS_PER_SECOND = 6
OPEN_CALLS_MAX = 64
HOLD_S = 0.2
BATCH_SIZE = 100
SMALL_HISTORIES = {"history_changes": 1_000, "log_kept_entries": 1_000, "snapshot_after_bytes": 1 << 20}
SMALL_SETTINGS = ("tombstones=1000",)


def private_mib(process):
    """Returns the resident memory without the pages of the binary, which the kernel loads and drops at will."""
    return int(re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) / 1024


def hold(deployment, case):
    with case.open(deployment):
        time.sleep(HOLD_S)


def write_batch(deployment):
    """Adds and removes many services and keys, so that even a few bytes for each name add up."""
    name = deployment.new_name()
    lease = grant_lease(deployment.node, node_calls.TTL_S).lease.lease_id
    instances = [new_instance(f"{name}-{number}", "a", incarnation=1) for number in range(BATCH_SIZE)]
    batch_register(deployment.node, instances, lease=lease)
    puts = [{"request_put": {"key": f"{name}/{it}".encode(), "value": bytes(200)}} for it in range(BATCH_SIZE)]
    deployment.etcd.call("Txn", success=puts)
    # The agent's catalog for Eureka only looks once a second.
    time.sleep(1)
    deployment.etcd.call("DeleteRange", **under(name.encode()))
    deployment.node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease))


class Load:
    """Starts calls at a fixed rate, and counts their results."""

    def __init__(self, deployment):
        self.deployment = deployment
        self.cases = itertools.cycle(node_calls.CASES + agent_calls.CASES)
        self.pool = ThreadPoolExecutor(OPEN_CALLS_MAX)
        self.running = {}
        self.ended = 0
        self.failures = Counter()

    def run_for_a_second(self):
        self.start("batch", write_batch)
        for case in itertools.islice(self.cases, CALLS_PER_SECOND):
            self.start(str(case), hold, case)
            time.sleep(1 / CALLS_PER_SECOND)
        for future in [future for future in self.running if future.done()]:
            self.record(self.running.pop(future), future.exception())

    def start(self, name, function, *arguments):
        if len(self.running) < OPEN_CALLS_MAX:
            self.running[self.pool.submit(function, self.deployment, *arguments)] = name
        else:
            self.record(name, "too many earlier calls are still open")

    def record(self, name, error):
        self.ended += 1
        if error is not None:
            self.failures[name] += 1
            if self.failures[name] == 1:
                print(f"{name} failed: {error!r:.300}")


def run(load, processes, label, minutes):
    """Returns the median memory of each process at the end. Prints it once a minute."""
    samples = deque(maxlen=WINDOW_S)
    started_at = time.monotonic()
    for minute in itertools.count(1):
        while time.monotonic() < started_at + 60 * min(minute, minutes):
            load.run_for_a_second()
            for name, process in processes.items():
                if not process.alive:
                    sys.exit(f"FAIL: {name} has exited; see {process.log}")
            samples.append({name: private_mib(process) for name, process in processes.items()})
        usage = {name: statistics.median(sample[name] for sample in samples) for name in processes}
        print(f"{label} {min(minute, minutes):4g} min:", "  ".join(f"{it} {mib:.1f} MiB" for it, mib in usage.items()))
        if minute >= minutes:
            return usage


def positive(text):
    if not 0 < float(text) <= 7 * 24 * 60:
        raise argparse.ArgumentTypeError("expected more than 0 minutes, and at most a week")
    return float(text)


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak")
    parser.add_argument("--minutes", type=positive, default=30)
    parser.add_argument("--warm-up-minutes", type=positive, default=WARM_UP_MINUTES)
    arguments = parser.parse_args()
    harness = new_harness("soak")
    print(f"# binary {harness.binary}, data and logs in {harness.root}")
    deployment = Deployment(harness, **SMALL_HISTORIES)
    deployment.cluster.cli("cluster", "settings", *SMALL_SETTINGS)
    processes = {server.name: server for server in deployment.cluster}
    processes |= {"mirror": deployment.start_mirror(harness), "agent": deployment.agent.process}

    load = Load(deployment)
    before = run(load, processes, "warm-up", arguments.warm_up_minutes)
    after = run(load, processes, "soak", arguments.minutes)
    load.pool.shutdown()

    growth = {name: after[name] / before[name] - 1 for name in processes}
    for name, share in growth.items():
        print(f"{name}: {before[name]:.1f} to {after[name]:.1f} MiB, {share:+.1%}")
    print(f"{load.failures.total()} of {load.ended} calls failed {dict(load.failures) or ''}")
    if growing := [name for name, share in growth.items() if share >= GROWTH_MAX]:
        sys.exit(f"FAIL: the memory of {', '.join(growing)} grew by {GROWTH_MAX:.0%} or more")
    if load.failures.total() > FAILED_SHARE_MAX * load.ended:
        sys.exit(f"FAIL: more than {FAILED_SHARE_MAX:.0%} of the calls failed")
    harness.close()
    shutil.rmtree(harness.root)
    print(f"PASS: no process grew by {GROWTH_MAX:.0%} in {arguments.minutes:g} minutes")


if __name__ == "__main__":
    main()
