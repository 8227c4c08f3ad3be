"""A host whose IP address can change: a network namespace, linked to a second one that has the node."""

import ctypes
import json
import os
import subprocess
from contextlib import ExitStack, contextmanager

import pytest

from clients.mesh import kill_group
from prove.checks import assert_equal, poll
from prove.cluster import child_env

from .support import TIMEOUT_S, eventually

NODE, OLD, NEW = "192.0.2.1", "192.0.2.10", "192.0.2.20"
ENDPOINT = f"{NODE}:7400"


class Namespace:
    def __init__(self, cleanup):
        command = ["unshare", "--net", "sh", "-c", "echo ready; exec cat"]
        holder = cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        if not holder.stdout.readline():
            pytest.skip("needs permission to create a network namespace with unshare")
        self.pid = holder.pid
        self.prefix = ["nsenter", f"--net=/proc/{self.pid}/ns/net"]
        self.ip("link set lo up")

    def ip(self, arguments):
        subprocess.run([*self.prefix, "ip", *arguments.split()], check=True)

    @contextmanager
    def entered(self):
        """Makes this thread open its sockets and start its processes in the namespace."""
        with open("/proc/thread-self/ns/net") as outside, open(f"/proc/{self.pid}/ns/net") as inside:
            set_namespace(inside)
            try:
                yield
            finally:
                set_namespace(outside)


def set_namespace(file):
    if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


class MovingHost:
    def __init__(self, harness, cleanup):
        self.harness, self.cleanup = harness, cleanup
        self.host, self.registry = Namespace(cleanup), Namespace(cleanup)
        self.host.ip(f"link add eth0 type veth peer name eth0 netns {self.registry.pid}")
        for namespace, address in ((self.host, OLD), (self.registry, NODE)):
            namespace.ip(f"address add {address}/24 dev eth0")
            namespace.ip("link set eth0 up")
        flags = ["--name", "n1", "--data-dir", harness.new_dir("n1"), "--client-addr", ENDPOINT, "--insecure"]
        self.start("server", *flags, namespace=self.registry)
        eventually(lambda: self.cli("list").returncode, 0)

    def start(self, *arguments, namespace=None):
        """Starts a `roster` command, by default on the host."""
        process = self.harness.new_process("roster")
        command = [*(namespace or self.host).prefix, self.harness.binary, *arguments]
        process.spawn(command, child_env(ROSTER_ENDPOINTS=ENDPOINT))
        self.cleanup.callback(kill_group, process)
        return process

    def move_to(self, address):
        """Gives the host another address, or none."""
        self.host.ip("-4 address flush dev eth0")
        if address:
            self.host.ip(f"address add {address}/24 dev eth0")

    def cli(self, *arguments):
        command = [*self.registry.prefix, self.harness.binary, *arguments]
        return subprocess.run(command, env=child_env(ROSTER_ENDPOINTS=ENDPOINT), capture_output=True, text=True)

    def wait_until_serving(self, addresses):
        """Waits until these are the addresses of all serving instances, by id."""

        def matches():
            records = json.loads(self.cli("list", "--serving", "-o", "json").stdout)["instances"]
            assert_equal({record["key"]["id"]: record["address"] for record in records}, addresses, "addresses")
            return True

        poll("the addresses", matches, TIMEOUT_S, 0.25)


@contextmanager
def moving_host(harness):
    with ExitStack() as cleanup:
        yield MovingHost(harness, cleanup)
