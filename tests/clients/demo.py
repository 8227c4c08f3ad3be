"""The second part of `scripts/demo-clients`: gRPC and Envoy follow a service while servers and the leader fail."""

from __future__ import annotations

import select
import shutil
import signal
import sys
import time
from collections import Counter
from dataclasses import dataclass
from typing import Callable

import grpc
from envoy.config.core.v3.health_check_pb2 import HEALTHY
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.status.v3.csds_pb2 import ClientStatusRequest
from envoy.service.status.v3.csds_pb2_grpc import ClientStatusDiscoveryServiceStub
from prove.checks import CheckFailed, poll, require
from prove.client import CHANNEL_OPTIONS
from prove.cluster import Process, Server, free_port
from prove.runner import Harness, new_harness

from .mesh import TIMEOUT_S, Caller, Mesh
from .support import CURL, EventStream, parse_events, url

SERVICE = "greeter"
GREETERS = ("ada", "bob", "cyd")
TTL_S = 3
POLL_INTERVAL_S = 0.005
SAMPLED_CALLS = 150
CALLS_PER_BAR_CELL = 5
# On a terminal, the demo waits this long before each failure, so that the user can follow it in the web UI.
PAUSE_S = 4
FIRST_PAUSE_S = 15


@dataclass
class Observer:
    """A client that follows the service. `count_up` returns how many instances it currently believes to be UP."""

    name: str
    count_up: Callable[[], int]


@dataclass
class Result:
    """The outcome of one step: the seconds until each observer saw it, and each caller's failed and total calls."""

    step: str
    delays_s: dict[str, float]
    calls: dict[str, tuple[int, int]]


def count_in_overview(stream: EventStream) -> int:
    """Returns the count that the UI's list of services shows."""
    counts = [service["up"] for event in list(stream.events) for service in event.data.get("services", [])]
    return counts[-1] if counts else 0


def count_in_curl_output(curl: Process) -> int:
    """Returns the count according to the events that curl has printed."""
    statuses = {}
    for event in parse_events(curl.log.read_bytes().splitlines(keepends=True)):
        for change in event.data.get("changes", []):
            if instance := change["instance"]:
                statuses[instance["key"]["id"]] = instance["status"]
            else:
                del statuses[change["removed"]["id"]]
    return Counter(statuses.values())["UP"]


def count_in_grpc_client(status: ClientStatusDiscoveryServiceStub) -> int:
    """Returns the count in the xDS resources that a gRPC client has accepted."""
    assignment = ClusterLoadAssignment()
    for client in status.FetchClientStatus(ClientStatusRequest(), timeout=TIMEOUT_S, wait_for_ready=True).config:
        for resource in client.generic_xds_configs:
            resource.xds_config.Unpack(assignment)
    return sum(endpoint.health_status == HEALTHY for group in assignment.endpoints for endpoint in group.lb_endpoints)


def styled(text: str, code: int) -> str:
    """Applies an ANSI style if the output is a terminal."""
    return f"\033[{code}m{text}\033[0m" if sys.stdout.isatty() else text


def heading(text: str) -> None:
    print("\n" + styled(text, 1))


def explain(text: str) -> None:
    print(styled(f"   -> {text}", 2))


def pause(seconds: int) -> None:
    """Gives a user at a terminal time to look."""
    if sys.stdin.isatty() and sys.stdout.isatty():
        print(styled(f"   (continuing in {seconds} s, or press Enter)", 2))
        if select.select([sys.stdin], [], [], seconds)[0]:
            sys.stdin.readline()


class Demo:
    """Runs the steps of the demo, and collects their results."""

    def __init__(self, mesh: Mesh, node: Server):
        self.mesh = mesh
        self.node = node
        self.observers: list[Observer] = []
        self.callers: list[Caller] = []
        self.results: list[Result] = []

    def run(self) -> None:
        heading("2. Start three gRPC servers")
        greeters = {name: self.mesh.start_greeter(SERVICE, name, "--ttl", f"{TTL_S}s") for name in GREETERS}
        for name, greeter in greeters.items():
            options = f"--port grpc={greeter.port} --check grpc --ttl {TTL_S}s"
            print(f"   $ roster run {SERVICE}/{name} {options} -- ./greeter")
        self.mesh.wait_for_statuses(SERVICE, **dict.fromkeys(GREETERS, "UP"))
        explain("the servers know nothing about Roster; roster run registers them and checks their health")

        heading("3. Start four clients")
        self.start_clients()
        self.show_traffic(*GREETERS)
        pause(FIRST_PAUSE_S)

        heading("4. Drain ada, as before an upgrade")
        self.measure("drain a server", lambda: self.set_status("ada", "draining"), "bob", "cyd")
        explain("ada is still running, but gets no new calls")
        pause(PAUSE_S)

        heading("5. Simulate the loss of bob's machine: kill -9 both the server and roster run")
        self.measure("kill a server", greeters["bob"].kill, "cyd")
        explain(f"calls avoided bob as soon as its connection broke; it was listed until its {TTL_S} s lease expired")
        pause(PAUSE_S)

        leader = self.mesh.cluster.leader()
        require(leader is not self.node, f"{leader.name}, which the clients use, has unexpectedly become the leader")
        heading(f"6. Kill the leader, {leader.name}, with kill -9, and immediately put ada back into service")

        def kill_leader():
            leader.kill()
            self.set_status("ada", "up")

        self.measure("kill the leader", kill_leader, "ada", "cyd")
        explain(f"calls continued while {self.mesh.cluster.leader().name} was elected and applied the change")

    def start_clients(self) -> None:
        overview = EventStream(self.node, "/v1/services")
        curl = self.mesh.harness.new_process("curl")
        curl.spawn([*CURL, "-N", "-H", "accept: text/event-stream", url(self.node, f"/v1/services/{SERVICE}")])
        status_port = free_port()
        direct = self.mesh.start_xds_caller(SERVICE, "--csds-port", status_port)
        status = ClientStatusDiscoveryServiceStub(grpc.insecure_channel(f"127.0.0.1:{status_port}", CHANNEL_OPTIONS))
        envoy = self.mesh.start_envoy(SERVICE)
        self.callers = [direct, self.mesh.start_envoy_caller(envoy)]
        self.observers = [
            Observer("web UI", lambda: count_in_overview(overview)),
            Observer("curl", lambda: count_in_curl_output(curl)),
            Observer(direct.name, lambda: count_in_grpc_client(status)),
            Observer("Envoy", lambda: len(envoy.healthy_ports(SERVICE))),
        ]
        self.wait_for_observers(len(GREETERS))
        print(f"   web UI   {styled(url(self.node, '/ui/'), 1)}   <- run with --keep to have time for it")
        print(f"   curl     curl -N -H 'accept: text/event-stream' {url(self.node, f'/v1/services/{SERVICE}')}")
        print(f'   gRPC     grpc.insecure_channel("xds:///{SERVICE}"), calling in a loop')
        print(f"   Envoy    forwarding a second loop of calls; see http://127.0.0.1:{envoy.admin_port}/clusters\n")

    def set_status(self, name: str, status: str) -> None:
        """Starts `roster update` without waiting for it, so that the observers are timed while it runs."""
        arguments = ["update", f"{SERVICE}/{name}", "--status", status]
        print(f"   $ roster {' '.join(arguments)}")
        command = [self.mesh.harness.binary, *arguments, "--endpoints", self.mesh.cluster.endpoints]
        self.mesh.harness.new_process("update").spawn(command)

    def wait_for_observers(self, count: int) -> dict[str, float]:
        """Waits until all observers see `count` instances that are UP. Returns the time at which each one did."""
        seen_at: dict[str, float] = {}

        def all_have_seen():
            for observer in self.observers:
                if observer.name not in seen_at and observer.count_up() == count:
                    seen_at[observer.name] = time.monotonic()
            require(len(seen_at) == len(self.observers), f"seen only by {list(seen_at)}")
            return seen_at

        return poll(f"all clients see {count} instances that are UP", all_have_seen, TIMEOUT_S, POLL_INTERVAL_S)

    def measure(self, step: str, action: Callable, *remaining: str) -> None:
        """Performs an action, after which only the greeters in `remaining` must be UP and get calls."""
        first_calls = [len(caller.calls()) for caller in self.callers]
        started_at = time.monotonic()
        action()
        delays_s = {name: at - started_at for name, at in self.wait_for_observers(len(remaining)).items()}
        self.show_traffic(*remaining)
        calls = {caller.name: caller.calls()[first:] for caller, first in zip(self.callers, first_calls)}
        counts = {name: (sum(bool(call.error) for call in made), len(made)) for name, made in calls.items()}
        self.results.append(Result(step, delays_s, counts))

    def show_traffic(self, *expected: str) -> None:
        """Waits until calls go to the expected greeters, and draws the distribution of the next calls."""
        for caller in self.callers:
            caller.wait_for_greeters(*expected)
            counts = Counter(call.greeter for call in caller.next_calls(SAMPLED_CALLS))
            bars = [
                f"{name} {counts[name]:3} " + styled("█" * (counts[name] // CALLS_PER_BAR_CELL), colour)
                for name, colour in zip(GREETERS, (32, 33, 34))
            ]
            print(f"   {SAMPLED_CALLS} calls through {caller.name:<15} {'  '.join(bars)}")

    def show_results(self) -> None:
        def row(label, cells):
            print(f"   {label:<18}" + "".join(f"{cell:>18}" for cell in cells))

        steps = [result.step for result in self.results]
        heading("Time until the client saw the change")
        row("", steps)
        for observer in self.observers:
            row(observer.name, [f"{1000 * result.delays_s[observer.name]:.0f} ms" for result in self.results])
        heading("Failed calls")
        row("", steps)
        for caller in self.callers:
            row(caller.name, ["{} of {}".format(*result.calls[caller.name]) for result in self.results])
        print(styled("\n   The web UI is timed by its event stream. A kill fails the call that is in flight.", 2))
        for result in (self.results[0], self.results[2]):
            require(not any(failed for failed, _ in result.calls.values()), f"calls failed in the step: {result.step}")


def demonstrate(harness: Harness) -> None:
    heading("1. Start a cluster of three nodes")
    cluster = harness.new_cluster("cluster").start()
    node = cluster.follower()
    print(f"   {cluster.endpoints}")
    explain(f"{cluster.leader().name} is the leader; the clients will use {node.name}")
    with Mesh(harness, cluster, node.client_address) as mesh:
        demo = Demo(mesh, node)
        demo.run()
        demo.show_results()
        if "--keep" in sys.argv:
            cluster.heal()
            for caller in demo.callers:
                caller.process.kill()  # Its log would fill the disk.
            print(f"\nThe nodes and servers run until Ctrl-C. Open {url(node, '/ui/')}, or in another terminal:")
            print(f"\n  export ROSTER_ENDPOINTS={cluster.endpoints}\n  {harness.binary} list {SERVICE}")
            signal.pause()
    print("\nNext: scripts/demo-clients --keep leaves the web UI running; docs/use/xds.md shows how to set this up.")


def run_demo(steps: Callable[[Harness], None]) -> int:
    """Runs the steps of a demo, cleans up, and returns the exit code."""
    harness = new_harness("clients")
    signal.signal(signal.SIGHUP, lambda *_: sys.exit(129))
    keep_logs = False
    try:
        steps(harness)
        return 0
    except CheckFailed as failed:
        keep_logs = True
        print(f"\nThe demo failed: {failed}\nLogs: {harness.root}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        harness.close()
        if not keep_logs:
            shutil.rmtree(harness.root, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(run_demo(demonstrate))
