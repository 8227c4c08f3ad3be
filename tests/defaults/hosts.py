"""Nodes that listen beyond loopback, in a network namespace of their own."""

import subprocess

from libraries.moving_host import Namespace
from libraries.support import TIMEOUT_S, eventually
from prove.cluster import child_env

ADDRESS = "192.0.2.1"


class Node:
    def __init__(self, site, number):
        self.site, self.name = site, f"n{number}"
        self.endpoint, self.peer = f"{ADDRESS}:740{number}", f"{ADDRESS}:750{number}"
        self.data_dir = site.harness.new_dir(self.name) / "data"
        self.process = site.harness.new_process(self.name)

    def start(self, *flags, binary=None):
        self.offset = len(self.process.output())
        members = ",".join(f"{it.name}={it.peer}" for it in self.site.nodes)
        command = [binary or self.site.harness.binary, "server", "--name", self.name, "--data-dir", self.data_dir]
        command += ["--client-addr", self.endpoint, "--peer-addr", self.peer, "--initial-cluster", members]
        self.process.spawn([*self.site.namespace.prefix, *command, *flags], child_env())
        return self

    def stop(self):
        self.process.popen.terminate()
        assert self.process.wait(TIMEOUT_S) == 0

    def output(self):
        """Returns the log since the last start."""
        return self.process.output()[self.offset :]

    def admin(self, *arguments):
        return self.site.run(*arguments, "--data-dir", self.data_dir)

    def is_ready(self):
        return self.admin("health", "--ready").returncode == 0

    def wait_ready(self):
        eventually(self.is_ready)


class Site:
    def __init__(self, harness, cleanup, size):
        self.harness, self.namespace = harness, Namespace(cleanup)
        self.namespace.ip(f"address add {ADDRESS}/32 dev lo")
        self.nodes = [Node(self, number) for number in range(1, size + 1)]
        self.variables = {"ROSTER_ENDPOINTS": ",".join(it.endpoint for it in self.nodes)}

    def run(self, *arguments):
        command = [*self.namespace.prefix, self.harness.binary, *arguments]
        env = child_env(**self.variables)
        return subprocess.run(command, env=env, capture_output=True, text=True, timeout=TIMEOUT_S)

    def cli(self, *arguments):
        result = self.run(*arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def issue_certificates(self):
        """Returns the directory of `roster cert`. Commands use TLS from now on."""
        directory = self.harness.new_dir("certs")
        self.cli("cert", directory, *(f"{it.name}={ADDRESS}" for it in self.nodes))
        self.variables["ROSTER_CA"] = directory / "ca.crt"
        return directory
