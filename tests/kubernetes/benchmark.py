"""Measures the latency and the idle cost of `roster sync kubernetes`. See `scripts/bench-sync`."""

import os
import random
import tempfile
import time
from contextlib import closing
from pathlib import Path

from libraries.support import eventually
from prove.client import WatchStream, select_all
from prove.runner import REPO_ROOT, Harness
from prove.stubs import generate_stubs, pb

from .control_plane import ControlPlane
from .sync import Sync, create_service, endpoint, put_slice

SLICES = 50
SLICE_SIZE = 100
CHANGES = 300
IDLE_SECONDS = 30


def write_slice(api, services, number, down=None):
    pods = range(SLICE_SIZE)
    endpoints = [endpoint(f"pod-{number}-{it}", f"10.0.{number}.{it + 1}", ready=it != down) for it in pods]
    put_slice(api, f"web-{number % services}", endpoints, name=f"slice-{number}")


def measure(harness, services):
    api, cluster = ControlPlane(harness, controllers=None), harness.new_cluster("nodes").start()
    for number in range(services):
        create_service(api, f"web-{number}")
    for number in range(SLICES):
        write_slice(api, services, number)
    sync = Sync(harness, api, cluster).start()
    start = eventually(lambda: sync.metric("instances"), SLICES * SLICE_SIZE)

    latencies, choice = [], random.Random(1)
    with WatchStream(cluster.follower().node, select_all(), now=True) as watch:
        watch.next()
        for pod in range(CHANGES // SLICES):
            for number in choice.sample(range(SLICES), SLICES):
                id, started_at = f"pod-{number}-{pod}.default.east", time.perf_counter()
                write_slice(api, services, number, down=pod)
                wait_until_down(watch, id)
                latencies.append(time.perf_counter() - started_at)
    latencies.sort()
    before = sync.process.cpu_seconds()
    time.sleep(IDLE_SECONDS)
    idle = (sync.process.cpu_seconds() - before) / IDLE_SECONDS
    median, p99 = (latencies[int(CHANGES * quantile)] * 1000 for quantile in (0.5, 0.99))
    memory = sync.process.resident_mib(peak=True)
    print(f"| {services} | {start:.1f} s | {median:.0f} ms | {p99:.0f} ms | {100 * idle:.2f} % | {memory:.0f} MiB |")


def wait_until_down(watch, id):
    while not any(it.instance.key.id == id and it.instance.status == pb.Instance.DOWN for it in watch.next().changes):
        pass


def main():
    binary = os.environ["ROSTER_BIN"]
    print("| Services | First sync | Median | p99 | Idle, of one core | Peak memory |\n|---|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as stubs:
        generate_stubs(REPO_ROOT / "proto", Path(stubs))
        for services in (SLICES, 1):
            with tempfile.TemporaryDirectory() as root, closing(Harness(binary, Path(root), seed=1)) as harness:
                measure(harness, services)


if __name__ == "__main__":
    main()
