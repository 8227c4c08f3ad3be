"""The first part of `scripts/demo-clients`: programs for Consul, etcd, ZooKeeper and Redis share one registry.

The demo runs its Python lines and shell commands exactly as it prints them.
"""

from __future__ import annotations

from . import etcd  # noqa: F401 - it configures protobuf for python-etcd3, so it comes first

import json
import signal
import subprocess
import sys
import textwrap
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from io import StringIO

import consul
import etcd3
import grpc
from envoy.service.status.v3.csds_pb2_grpc import ClientStatusDiscoveryServiceStub
from kazoo.client import KazooClient
from prove.checks import assert_equal, poll, require
from prove.client import CHANNEL_OPTIONS
from prove.cluster import child_env, free_port

from .agent import Agent, start_cluster
from .demo import CALLS_PER_BAR_CELL, FIRST_PAUSE_S, PAUSE_S, SAMPLED_CALLS, SERVICE
from .demo import count_in_grpc_client, count_in_overview, explain, heading, pause, run_demo, styled
from .mesh import TIMEOUT_S, Mesh
from .readers import HOST, Readers
from .support import EventStream, request, url

POLL_INTERVAL_S = 0.01


class Demo:
    """Runs the steps of the demo."""

    def __init__(self, mesh: Mesh, node, agent: Agent):
        self.mesh, self.node, self.agent = mesh, node, agent
        self.ports = {"ada": free_port(), "bob": free_port()}
        self.greeters = {name: mesh.start_server(name, port) for name, port in self.ports.items()}
        self.names = {"consul": consul, "etcd3": etcd3, "KazooClient": KazooClient, "json": json}

    def python(self, code: str) -> str:
        """Prints and runs Python code, and returns its output."""
        code = textwrap.dedent(code).strip()
        for line in code.splitlines():
            print(f"   {'...' if line.startswith(' ') else '>>>'} {line}")
        with redirect_stdout(StringIO()) as output:
            exec(code, self.names)  # noqa: S102 - the code is part of this file
        return output.getvalue()

    def shell(self, command: str) -> str:
        """Prints and runs a shell command, and returns its output."""
        print(f"   $ {command}")
        env = child_env(ROSTER_ENDPOINTS=self.mesh.cluster.endpoints, no_proxy="*")
        script = f'roster() {{ "$0" "$@"; }}; {command}'
        arguments = ["sh", "-c", script, self.mesh.harness.binary]
        result = subprocess.run(arguments, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        require(result.returncode == 0, f"`{command}` failed: {result.stderr}")
        return result.stdout

    def register(self) -> None:
        ada, bob = self.ports.values()
        for name, greeter in self.greeters.items():
            poll(f"{name} has started", lambda greeter=greeter: "greeter pid" in greeter.output(), TIMEOUT_S)
        heading("2. Register the gRPC server ada with py-consul")
        self.python(f"""
            agent = consul.Consul("{HOST}", {self.agent.ports["consul"]}).agent
            check = consul.Check.tcp("{HOST}", {ada}, interval="1s")
            agent.service.register("{SERVICE}", "ada", address="{HOST}", port={ada}, check=check)
        """)
        explain("the agent now checks ada's port every second")
        heading("3. Register the gRPC server bob with python-etcd3")
        self.python(f"""
            etcd = etcd3.client("{HOST}", {self.node.client_port})
            lease = etcd.lease(ttl=30)
            etcd.put("/services/{SERVICE}/{HOST}:{bob}", json.dumps({{"host": "{HOST}", "port": {bob}}}), lease)
        """)
        threading.Thread(target=self.refresh, daemon=True).start()
        explain("a thread calls lease.refresh(). Neither library knows that it is talking to Roster")

    def refresh(self) -> None:
        while self.names["lease"].refresh()[0].TTL:
            time.sleep(10)

    def list_both(self) -> None:
        def show(output: str) -> None:
            print(textwrap.indent(styled("\n".join(filter(None, output.splitlines())), 32), "     ") + "\n")
            require(all(str(port) in output for port in self.ports.values()), f"a server is missing in {output!r}")

        ports, address = self.agent.ports, self.agent.address
        heading("4. Every client finds both servers")
        show(self.shell(f"etcdctl --endpoints {self.node.client_address} get --prefix --keys-only /services/"))
        show(self.shell(f"dig @{HOST} -p {ports['dns']} +short {SERVICE}.service.consul SRV"))
        show(self.shell(f"redis-cli -p {ports['redis']} hkeys service:{SERVICE}"))
        code = f'zk = KazooClient("{address("zookeeper")}"); zk.start(); print(zk.get_children("/services/{SERVICE}"))'
        show(self.python(code))
        self.names["zk"].stop()
        show(self.shell(f"""curl -s {address("consul")}/v1/health/service/{SERVICE} | grep -o '"Port":[0-9]*'"""))
        show(self.shell(f"""curl -s {self.node.client_address}/v1/services/{SERVICE} | grep -o '"number":[0-9]*'"""))
        show(self.shell(f"roster list {SERVICE}"))
        explain("nothing is copied between these systems: each protocol shows the same two records")

    def call_both(self, caller, overview: EventStream) -> None:
        heading("5. A gRPC client calls both, and the web UI shows them")
        caller.wait_for_greeters(*self.ports)
        answers = [call.greeter for call in caller.next_calls(SAMPLED_CALLS)]
        print(f'   {SAMPLED_CALLS} calls through grpc.insecure_channel("{caller.name}")')
        for (name, library), colour in zip({"ada": "py-consul", "bob": "python-etcd3"}.items(), (32, 33)):
            bar = styled("█" * (answers.count(name) // CALLS_PER_BAR_CELL), colour)
            print(f"     {name} {answers.count(name):3} {bar}  registered with {library}")
        assert_equal(count_in_overview(overview), 2, "instances in the web UI")
        print(f"   {styled(url(self.node, '/ui/'), 1)} shows {SERVICE} with 2 instances up")

    def run(self, readers: Readers) -> None:
        overview, status_port = EventStream(self.node, "/v1/services"), free_port()
        self.register()
        caller = self.mesh.start_xds_caller(SERVICE, "--csds-port", status_port)
        status = ClientStatusDiscoveryServiceStub(grpc.insecure_channel(f"{HOST}:{status_port}", CHANNEL_OPTIONS))
        counters = {name: lambda read=read: len(read(SERVICE)) for name, read in readers.by_protocol.items()}
        del counters["DNS over TCP"]
        counters |= {
            "HTTP": lambda: len(request(self.node, "GET", f"/v1/services/{SERVICE}?serving").ok()["instances"]),
            "web UI": lambda: count_in_overview(overview),
            caller.name: lambda: count_in_grpc_client(status),
        }
        measure(counters, lambda: None, 2)
        self.list_both()
        self.call_both(caller, overview)
        if "--keep" in sys.argv:
            caller.process.kill()  # Its log would fill the disk.
            print("\nEverything runs until Ctrl-C. Try the commands above in another terminal, after:")
            print(f"\n  export ROSTER_ENDPOINTS={self.mesh.cluster.endpoints}")
            print(f"  alias roster={self.mesh.harness.binary}")
            signal.pause()
        pause(FIRST_PAUSE_S)

        heading("6. Kill ada")
        print(f"   $ kill -9 {self.greeters['ada'].pid}")
        killed = measure(counters, self.greeters["ada"].kill, 1)
        for protocol, read in readers.by_protocol.items():
            assert_equal(read(SERVICE), [self.ports["bob"]], f"ports in {protocol}")
        caller.wait_for_greeters("bob")
        explain("two health checks in a row failed, so ada is DOWN. All calls go to bob")
        pause(PAUSE_S)

        heading("7. Deregister bob")
        deregistered = measure(counters, lambda: self.python("lease.revoke()"), 0)
        explain("bob's record ended with its lease")

        heading("Time until the client saw the change")
        print(f"   {'':<18}{'kill ada':>18}{'deregister bob':>18}")
        for name in counters:
            print(f"   {name:<18}" + "".join(f"{1000 * step[name]:15.0f} ms" for step in (killed, deregistered)))
        print(styled(f"\n   Each client is polled every {1000 * POLL_INTERVAL_S:.0f} ms. See docs/use/mounts.md.", 2))


def measure(counters: dict, action, count: int) -> dict[str, float]:
    """Performs an action, and returns the seconds until each client counted `count` serving instances."""

    def wait(name: str) -> float:
        poll(f"{name} shows {count} instances", lambda: counters[name]() == count, TIMEOUT_S, POLL_INTERVAL_S)
        return time.monotonic()

    with ThreadPoolExecutor(len(counters)) as pool:
        seen_at = pool.map(wait, counters)
        started_at = time.monotonic()
        action()
        return {name: at - started_at for name, at in zip(counters, seen_at)}


def demonstrate(harness) -> None:
    heading("1. Start a cluster of three nodes, and an agent")
    cluster = start_cluster(harness, "cluster")
    node, agent = cluster.follower(), Agent(harness, cluster.endpoints).start()
    print(f"   nodes   {cluster.endpoints}: Roster's own API, the web UI, xDS and etcd")
    names = {"consul": "Consul", "dns": "DNS", "redis": "Redis", "zookeeper": "ZooKeeper"}
    print("   agent   " + ", ".join(f"{name} on port {agent.ports[protocol]}" for protocol, name in names.items()))
    explain("`roster dev --agent` starts the same on the usual ports")
    with Mesh(harness, cluster, node.client_address) as mesh, Readers(agent, [node]) as readers:
        Demo(mesh, node, agent).run(readers)


if __name__ == "__main__":
    sys.exit(run_demo(demonstrate))
