"""Measures the costs of mirrors and agents. See `scripts/bench-datacenters`."""

import argparse
import os
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from statistics import median

from clients.agent import PROTOCOLS
from libraries.support import eventually
from programs.consul_support import Api
from prove.client import batch_register, new_instance, stale_read
from prove.cluster import child_env
from prove.ports import free_port
from prove.runner import REPO_ROOT, Harness
from prove.stubs import generate_stubs, pb

from .sites import Site, select

GROUPS = 100
SERVICE_INSTANCES = 100
BATCH_INSTANCES = 1_000
LIST_ROUNDS = 10
CONCURRENT_LISTS = 32
STARTS = 3

MIRROR = "Mirror: KiB per instance"
LIST_RATIO = "List: remote / local"
TARGETS = {MIRROR: 1.2, LIST_RATIO: 1.2, "Agent, `--all`, importing 1 %: MiB": 40}
AGENTS = {
    "`--all`": (PROTOCOLS, ["--no-remotes"]),
    "Consul and DNS": (("consul", "dns"), ["--no-remotes"]),
    "Consul and DNS, with a remote": (("consul", "dns"), []),
    "`--all`, importing 1 %": (PROTOCOLS, ["--no-remotes", "--import", "group00-*"]),
}


def service_of(number: int) -> str:
    """Each group has 1 % of the instances."""
    return f"group{number % GROUPS:02}-service{number // (GROUPS * SERVICE_INSTANCES)}"


def instance(number: int) -> "pb.Instance":
    return new_instance(
        service_of(number),
        f"instance-{number:07}",
        address=f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}",
        region="eu-west",
        zone=f"eu-west-{number % 3}",
        version="1.24.3",
        tags=["blue", "public"],
        metadata={"team": "payments", "commit": f"{number:012x}"},
    )


def fill(site: Site, count: int) -> None:
    for start in range(0, count, BATCH_INSTANCES):
        batch_register(site.node, map(instance, range(start, min(count, start + BATCH_INSTANCES))), timeout=60)


def node_mib(site: Site, remote: Site) -> float:
    """Returns the memory of a node that has just started and loaded its mirror."""
    samples = []
    for _ in range(STARTS):
        site.kill()
        site.start()
        site.wait_for(remote)
        samples.append(site.server.resident_mib())
    return median(samples)


def list_costs_us(site: Site, seconds: float) -> list[float]:
    """Returns the node's CPU time for a local and a remote list. They alternate, so that other load affects both."""
    requests = [pb.ListRequest(selector=select(service_of(0), name), read=stale_read()) for name in (None, "west")]
    local, remote = (site.node.registry.List(request) for request in requests)
    assert len(local.instances) == len(remote.instances) > 0
    cpu_s, calls = [0.0, 0.0], [0, 0]
    for kind in [0, 1] * LIST_ROUNDS:
        before = site.server.cpu_seconds()
        deadline = time.monotonic() + seconds / LIST_ROUNDS / 2
        while time.monotonic() < deadline:
            for call in [site.node.registry.List.future(requests[kind]) for _ in range(CONCURRENT_LISTS)]:
                call.result()
            calls[kind] += CONCURRENT_LISTS
        cpu_s[kind] += site.server.cpu_seconds() - before
    return [1e6 * spent / count for spent, count in zip(cpu_s, calls, strict=True)]


def agent_costs(harness: Harness, site: Site, protocols: tuple[str, ...], flags: list[str]) -> tuple[float, float]:
    """Returns the peak memory of an agent in MiB, and the seconds until it serves all its datacenters."""
    addresses = {protocol: f"127.0.0.1:{free_port()}" for protocol in protocols}
    command = [harness.binary, "agent", "--name", "bench", "--endpoints", site.cluster.endpoints, *flags]
    api = Api(addresses["consul"], addresses["dns"])
    path = f"health/service/{service_of(0)}?dc={'east' if '--no-remotes' in flags else 'west'}"
    process = harness.new_process("agent")
    process.spawn(command + [f"--{protocol}={address}" for protocol, address in addresses.items()], child_env())
    seconds = eventually(lambda: ": ready" in process.output() and api.call("GET", path).status == 200)
    mib = process.resident_mib(peak=True)
    assert api.get(path)
    process.kill()
    return mib, seconds


def measure(harness: Harness, count: int, seconds: float) -> dict[str, float]:
    east, west = (Site(harness, name, size=1, secure=False) for name in ("east", "west"))
    east.remotes["west"] = {"endpoints": [west.cluster.endpoints]}
    west.start()
    east.start()
    empty_mib = node_mib(east, west)
    fill(west, count)
    figures = {"Encoded instance: bytes": west.page(service_of(0), None).instances[0].ByteSize()}
    figures[MIRROR] = (node_mib(east, west) - empty_mib) * 1024 / count
    assert east.mirror("west").instances == count
    fill(east, count)
    for name, (protocols, flags) in AGENTS.items():
        mib, start_s = zip(*(agent_costs(harness, east, protocols, flags) for _ in range(STARTS)), strict=True)
        figures |= {f"Agent, {name}: MiB": median(mib), f"Agent, {name}: seconds to start": median(start_s)}
    local, remote = list_costs_us(east, seconds)
    figures |= {"List, local and stale: µs of CPU": local, "List, remote: µs of CPU": remote}
    return figures | {LIST_RATIO: remote / local}


def print_table(results: dict[int, dict[str, float]]) -> None:
    print("| Figure |", " | ".join(f"{count:,} instances" for count in results), "|")
    print("|---" * (len(results) + 1) + "|")
    for name in next(iter(results.values())):
        cells = [f"{figures[name]:.{2 if figures[name] < 10 else 0}f}" for figures in results.values()]
        print("|", " | ".join([name, *cells]), "|")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench-datacenters")
    parser.add_argument("--instances", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument("--seconds", type=int, default=20)
    options = parser.parse_args()
    if options.seconds < 1 or any(count < GROUPS or count % GROUPS for count in options.instances):
        parser.error(f"--seconds must be positive, and --instances positive multiples of {GROUPS}")
    results = {}
    with tempfile.TemporaryDirectory() as stubs:
        generate_stubs(REPO_ROOT / "proto", Path(stubs))
        for count in options.instances:
            print(f"measuring {count:,} instances", file=sys.stderr)
            with tempfile.TemporaryDirectory() as root:
                with closing(Harness(os.environ["ROSTER_BIN"], Path(root), seed=1)) as harness:
                    results[count] = measure(harness, count, options.seconds)
    print_table(results)
    if missed := [name for name, limit in TARGETS.items() if any(it[name] > limit for it in results.values())]:
        sys.exit(f"missed targets: {'; '.join(missed)}")


if __name__ == "__main__":
    main()
