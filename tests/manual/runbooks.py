"""Runs the runbooks in docs/operate. See readme.py for the format of the examples.

Each machine is a directory and a loopback address. The commands run verbatim in their machine's directory, except that
absolute paths become relative, and host names and ports become local ones. `systemctl`, `rsync` and `sleep`
are replaced by the substitutes below.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import tomllib
from contextlib import ExitStack

from prove.checks import assert_equal, check, poll, require
from prove.cluster import STOP_TIMEOUT_S, child_env, free_port
from prove.logs import OPEN_CLUSTER_LOGS, REJECTED_CALL_LOGS
from prove.runner import REPO_ROOT

from .examples import parse_examples
from .readme import matches

TIMEOUT_S = 30
# tests/kubernetes runs the examples of its own page.
PAGES = [page for page in (REPO_ROOT / "docs" / "operate").glob("*.md") if page.name != "kubernetes.md"]
EXAMPLES = parse_examples("".join(page.read_text() for page in PAGES))
PROMPT = re.compile(r"(?m)^(?:\$|registry-([0-9N])#) (.*)\n")
DOMAINS = ("internal", "example.net")
INSTANCES = ["db/a", "web/a"]
SUBSTITUTES = r"""
sleep() { command sleep 0.1; }
rsync() {
  local path paths=() copy=(cp -a)
  for path; do
    [[ $path != --remove-source-files ]] || copy=(mv)
    [[ $path != -* ]] || continue
    [[ ! $path =~ (registry-[0-9])\.internal:(.*) ]] || path=../${BASH_REMATCH[1]}/${BASH_REMATCH[2]}
    paths+=("$path")
  done
  if [[ ${paths[0]} == */ ]]; then cp -aT "${paths[@]}"; else "${copy[@]}" "${paths[@]}"; fi
}
"""


def mask(output: str) -> str:
    """Removes the values that differ between runs from the tables of `cluster members` and `snapshot inspect`."""
    output = re.sub(r"(?m)^(n\d) +\d+ +(\w+) +\d+ +(-|\S+ ago) +\S+", r"\1 \2", output).replace(" leader ", " voter ")
    output = re.sub(r"(?m)^(cluster id|revision|last term|last index|version|checksum) +\S+$", r"\1", output)
    # Nodes that start at the same time join in any order.
    return "\n".join(sorted(output.splitlines())) if output.startswith("NODE") else output


class Site(ExitStack):
    """The operator's machine, and the machines registry-1 to registry-6. Kills their processes on exit."""

    def __init__(self, harness, name: str):
        super().__init__()
        self.harness = harness
        self.root = harness.new_dir(name)
        self.nodes: dict = {}
        self.ports = {"7400": free_port(), "7500": free_port()}
        (self.root / "operator").mkdir()
        (self.root / "roster").symlink_to(harness.binary)
        self.env = child_env(PATH=f"{self.root}:{os.environ['PATH']}", no_proxy="*")
        # The variables that the operator has exported.
        self.exported = {"ROSTER_ENDPOINTS": ",".join(self.address(number) for number in (1, 2, 3))}
        for number in range(1, 7):
            (self.machine(number) / "var/lib/roster").mkdir(parents=True)
            (self.machine(number) / "etc").mkdir()
            config = re.sub(r'"(n|registry-)1("|\.internal:\d+")', rf'"\g<1>{number}\2', EXAMPLES["config"])
            (self.machine(number) / "etc/roster.toml").write_text(self.relative(config))

    def machine(self, number):
        return self.root / f"registry-{number}"

    def address(self, number: int, domain: str = "internal", port: int = 7400) -> str:
        return self.localize(f"registry-{number}.{domain}:{port}")

    def localize(self, text: str) -> str:
        """Replaces the documented host names and ports."""
        for subnet, domain in enumerate(DOMAINS, 1):
            text = re.sub(rf"registry-(\d)\.{domain}", rf"127.0.{subnet}.\1", text)
        return re.sub(r":(7400|7500)\b", lambda found: f":{self.ports[found[1]]}", text)

    @staticmethod
    def relative(text: str) -> str:
        return re.sub(r"/(var/lib|etc)/roster", r"\1/roster", text)

    def follow(self, *names: str) -> None:
        """Runs the named examples, and compares their output with the page."""
        for name in names:
            parts = PROMPT.split(EXAMPLES[name])[1:]
            require(parts, f"the example {name} has no commands")
            steps = list(zip(parts[::3], parts[1::3], parts[2::3]))
            for each in "123" if steps[0][0] == "N" else [None]:
                for number, command, expected in steps:
                    output = self.execute(each or number, command)
                    is_expected = matches(mask(self.localize(expected)), mask(output))
                    require(is_expected, f"{name}: `{command}` printed {output!r}")

    def execute(self, number: str | None, command: str) -> str:
        """Runs a documented command on a node's machine, or on the operator's if `number` is None."""
        if command.startswith("systemctl "):
            self.systemctl(int(number), command.removeprefix("systemctl ").removesuffix(" roster"))
            return ""
        if command.startswith(("roster ", "curl ", "export ")):
            command = self.localize(command)
        if variable := re.match(r"export (\w+)=", command):
            self.exported[variable[1]] = self.succeed(f"{command}; printenv {variable[1]}").strip()
            return ""
        return self.succeed(self.relative(command), number)

    def shell(self, command: str, number=None) -> subprocess.CompletedProcess:
        return subprocess.run(
            ["bash", "-euo", "pipefail", "-c", SUBSTITUTES + command],
            cwd=self.machine(number) if number else self.root / "operator",
            env=self.env if number else {**self.env, **self.exported},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )

    def succeed(self, command: str, number=None) -> str:
        result = self.shell(command, number)
        require(result.returncode == 0, f"`{command}` exited with {result.returncode}: {result.stderr[-300:]}")
        return result.stdout

    def fail(self, command: str, message: str) -> None:
        result = self.shell(command)
        require(result.returncode != 0 and message in result.stderr, f"`{command}`: want {message!r}, got {result}")

    def systemctl(self, number: int, action: str) -> None:
        require(action in ("start", "stop", "restart", "enable --now", "disable --now"), f"unknown action {action}")
        node = self.nodes.get(number)
        if action in ("stop", "restart", "disable --now") and node and node.alive:
            running = [other.alive for other in self.nodes.values()]
            node.was_stopped_without_quorum |= 2 * sum(running) <= len(running)
            node.popen.terminate()
            assert_equal(node.wait(STOP_TIMEOUT_S), 0, f"exit code on registry-{number}")
        if action in ("start", "restart", "enable --now"):
            config = self.localize((self.machine(number) / "etc/roster.toml").read_text())
            host = tomllib.loads(config)["peer-advertise-addr"].split(":")[0]
            (self.machine(number) / "local.toml").write_text(config.replace("0.0.0.0", host))
            command = ["roster", "server", "--config", "local.toml"]
            self.nodes[number] = self.spawn(f"registry-{number}", command, self.env, self.machine(number))

    def spawn(self, name: str, command: list, env: dict, directory):
        process = self.harness.new_process(name)
        process.spawn(command, env, cwd=directory)
        self.callback(process.kill)
        return process

    def wait_ready(self, *numbers: int) -> None:
        for number in numbers:
            self.execute(str(number), "until roster health --ready --data-dir /var/lib/roster; do sleep 1; done")

    def start(self, *examples: str) -> Site:
        """Sets up a cluster by following `examples`, and registers db/a."""
        self.follow(*examples)
        self.wait_ready(1, 2, 3)
        self.succeed("roster register db/a --address 10.0.0.7 --port 5432 --permanent --data-dir var/lib/roster", 1)
        return self

    def hold(self, key: str = "web/a", ttl: str = "15s", **env):
        """Starts a client that keeps an instance registered."""
        command = f"roster register {key} --address 10.0.0.8 --port 80 --ttl {ttl} --hold".split()
        client = self.spawn("client", command, {**self.env, **self.exported, **env}, self.root)
        self.wait_registered(key)
        return client

    def wait_registered(self, key: str) -> None:
        poll(f"{key} is registered", lambda: self.shell(f"roster get {key}").returncode == 0, TIMEOUT_S)

    def ask(self, number: int, arguments: str) -> dict:
        return json.loads(self.succeed(f"roster {arguments} -o json --data-dir var/lib/roster", number))

    def instances(self, number: int) -> list:
        return ["{service}/{id}".format(**instance["key"]) for instance in self.ask(number, "list")["instances"]]

    def assert_voters(self, *numbers: int, instances=INSTANCES, domain: str = "internal") -> None:
        """Asserts that the members are the nodes on these machines, and that each votes, reads and writes."""
        expected = sorted(("VOTER", self.address(n, domain), self.address(n, domain, 7500)) for n in numbers)

        def has_members(number):
            members = self.ask(number, "cluster members")["members"]
            actual = sorted((member["role"], member["clientAddress"], member["peerAddress"]) for member in members)
            assert_equal(actual, expected, f"members on registry-{number}")
            return True

        for number in numbers:
            poll("the members are as expected", lambda: has_members(number), TIMEOUT_S)
            assert_equal(self.instances(number), instances, f"instances on registry-{number}")
            self.ask(number, f"update db/a --meta writer={number}")

    def follow_and_reload(self, name: str) -> None:
        """Runs an example, and waits until all nodes have reloaded their certificates."""
        before = {node: node.output().count("certificates reloaded") for node in self.nodes.values()}
        self.follow(name)
        for node, count in before.items():
            poll(f"{node.log.stem} reloads", lambda: node.output().count("certificates reloaded") > count, TIMEOUT_S)

    def tls_context(self, authority: str) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.root / "operator" / authority)

    def connect(self, context: ssl.SSLContext, number: int, port: int) -> ssl.SSLSocket:
        host, local_port = self.address(number, port=port).split(":")
        return context.wrap_socket(socket.create_connection((host, local_port), TIMEOUT_S), server_hostname=host)

    def assert_serves_certificates(self, directory: str) -> None:
        for number in self.nodes:
            expected = (self.root / "operator" / directory / f"n{number}/tls.crt").read_text()
            with self.connect(self.tls_context(f"{directory}/ca.crt"), number, 7400) as stream:
                is_current = stream.getpeercert(binary_form=True) == ssl.PEM_cert_to_DER_cert(expected)
            require(is_current, f"n{number} doesn't serve the certificate in {directory}")

    def accepts_peer(self, directory: str) -> bool:
        """Returns True if n1's peer port accepts the certificate in `directory`."""
        context, files = self.tls_context("both.crt"), self.root / "operator" / directory
        context.load_cert_chain(files / "tls.crt", files / "tls.key")
        context.set_alpn_protocols(["h2"])
        try:
            with self.connect(context, 1, 7500) as stream:
                return bool(stream.recv(1))
        except ssl.SSLError:
            return False


def restore(site: Site) -> None:
    """Follows the runbook for a restore, and checks that it creates a new cluster."""
    old_id = json.loads(site.succeed("roster snapshot inspect roster.backup -o json"))["clusterId"]
    site.follow("restore-empty", "restore-copy", "restore-start")
    site.wait_ready(1, 2, 3)
    site.follow("restore-check")
    header = site.ask(3, "list")["header"]
    require(header["clusterId"] != old_id and int(header["revision"]) > 10**9, f"header after the restore: {header}")
    site.assert_voters(1, 2, 3)


@check("add-and-remove", expected_logs={"this node was removed": "n5 is removed"})
def add_and_remove(harness):
    with Site(harness, "add") as site:
        site.start("start").hold()
        site.follow("connect", "admin-socket", "restart", "add-start")
        site.wait_ready(4, 5)
        site.follow("add-promote")
        site.assert_voters(1, 2, 3, 4, 5)
        site.follow("transfer")
        poll("n3 leads", lambda: site.ask(3, "list")["header"]["leader"] == "n3", TIMEOUT_S)
        site.follow("remove")
        site.assert_voters(1, 2, 3, 4)
    return "n4 and n5 became voters, n3 took the leadership, and n5 left"


@check("replace")
def replace(harness):
    with Site(harness, "replace") as site:
        site.start("start").hold()
        site.follow("replace-empty")
        site.follow("replace")
        site.assert_voters(1, 2, 3)
    return "the emptied n2 became a voter again by itself"


@check("move-one")
def move_one(harness):
    with Site(harness, "move") as site:
        site.start("start").hold()
        site.follow("move")
        site.assert_voters(1, 2, 6)
    return "n3 runs on another machine"


@check("move-all")
def move_all(harness):
    with Site(harness, "move") as site:
        site.start("start")
        for number in (1, 2, 3):
            site.systemctl(number, "stop")
        site.follow("move-all")
        site.assert_voters(1, 2, 3, instances=["db/a"], domain="example.net")
    return "the nodes found each other after all addresses had changed"


@check("backup-and-restore")
def backup_and_restore(harness):
    with Site(harness, "restore") as site:
        site.start("start").hold()
        site.succeed("roster cluster settings instances=1234")
        site.follow("backup")
        site.hold("other/web/late", ttl="5s")
        site.succeed("roster register db/late --address 10.0.0.9 --port 5432 --permanent")
        restore(site)
        assert_equal(site.ask(2, "cluster settings")["settings"]["maxInstances"], "1234", "the restored setting")
        site.wait_registered("other/web/late")
    return "a new cluster has the state of the backup, and a later client has registered again"


@check("lost-quorum")
def lost_quorum(harness):
    with Site(harness, "recover") as site:
        site.start("start").hold()
        assert_equal(site.instances(3), INSTANCES, "instances on the survivor")
        for number in (1, 2):
            site.nodes[number].kill()
            shutil.rmtree(site.machine(number) / "var/lib/roster")
            (site.machine(number) / "var/lib/roster").mkdir()
        site.follow("recover-inspect", "recover-save")
        restore(site)
    return "a new cluster has the instances of the only survivor"


@check("tls-enable", expected_logs=OPEN_CLUSTER_LOGS)
def tls_enable(harness):
    with Site(harness, "tls") as site:
        site.start("start")
        site.follow("tls-create")
        site.fail(f"roster health --ca certs/ca.crt --endpoints {site.address(1)}", "the port doesn't use TLS")
        site.follow("tls-optional")
        site.succeed("roster list")
        site.follow("tls-client")
        site.hold()
        site.follow("tls-required")
        site.fail("unset ROSTER_CA; roster list", "this port requires TLS")
        site.assert_serves_certificates("certs")
        site.assert_voters(1, 2, 3)
    return "clients could use both protocols after the first restart, and only TLS after the second"


@check("tls-renew-and-replace-ca", expected_logs={"rejected a connection to the peer port": "the old key is tried"})
def tls_renew_and_replace_ca(harness):
    with Site(harness, "tls") as site:
        site.start("tls-create", "tls-start").follow("tls-client", "token-first")
        site.follow_and_reload("tls-renew")
        site.assert_serves_certificates("certs")
        site.follow_and_reload("ca-trust-both")
        site.hold()
        site.follow_and_reload("ca-switch")
        site.assert_serves_certificates("new-certs")
        require(site.accepts_peer("certs/n2"), "the old certificate is rejected too early")
        site.follow_and_reload("ca-trust-new")
        require(not site.accepts_peer("old-certs/n2"), "the old certificate is still accepted")
        site.fail("roster health --ca old-certs/ca.crt", "the certificate is not signed by a trusted CA")
        site.succeed("roster list")
        site.assert_voters(1, 2, 3)
    return "the nodes changed their certificates and their CA without a restart, and reject the old ones"


@check("tokens", expected_logs=REJECTED_CALL_LOGS)
def tokens(harness):
    with Site(harness, "tokens") as site:
        site.start("start").succeed("roster list")
        site.follow("token-first", "token-create")
        client = site.hold(ttl="4s", ROSTER_TOKEN_FILE=str(site.root / "operator/web.token"))
        site.succeed("cp web.token old-web.token; cp ops.token old-ops.token")
        before = site.ask(1, "get web/a")["instance"]
        site.follow("token-status", "token-require", "token-replace", "token-lost")
        # This expires later than web/a would without renewals.
        site.succeed("roster register timer/a --address 10.0.0.9 --ttl 5s")
        poll("more than a TTL passes", lambda: "timer/a" not in site.instances(1), TIMEOUT_S)
        require(client.alive and site.ask(1, "get web/a")["instance"] == before, "web/a hasn't stayed registered")
        site.fail("unset ROSTER_TOKEN_FILE; roster list", "this cluster requires a token")
        for name in ("web", "ops"):
            site.fail(f"roster list --token-file old-{name}.token", "has been revoked")
        site.fail("roster deregister db/a --token-file web.token", "may not write default/db")
        logged = [line for line in site.nodes[2].output().splitlines() if "audit: administrative call" in line]
        require(any("admin.sock" in line and "revoke token ops" in line for line in logged), f"audit log: {logged}")
    return "a client stayed registered while tokens became required and its own was replaced"
