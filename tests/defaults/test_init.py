"""`roster init`, and the setup page that starts with it."""

import hashlib
import json
import os
import re
import shutil
import stat
import subprocess

import pytest

from manual.examples import example
from manual.readme import matches
from manual.runbooks import PROMPT
from prove.checks import poll
from prove.cluster import child_env, free_port
from prove.logs import REJECTED_CALL_LOGS

TIMEOUT_S = 60
# A machine is a directory that is named after its address.
SUBSTITUTES = r"""
rsync() { local target=${*: -1}; target=${target#root@}; target=machines/${target/:/}
  mkdir -p "$target" && cp -a "${@:3:$#-3}" "$target"; }
ssh() { [[ ${*:2} == 'systemctl enable --now roster' ]] && echo "${1#root@}" >>enabled; }
"""


class Operator:
    """Runs commands in a directory whose name needs quoting."""

    def __init__(self, harness):
        self.harness, self.home = harness, harness.new_dir("init") / "it's mine"
        self.home.mkdir()
        (self.home.parent / "roster").symlink_to(harness.binary)
        self.env = child_env(PATH=f"{self.home.parent}:{os.environ['PATH']}")
        # The nodes keep their real ports, so they get addresses that no other test uses.
        self.subnet = "127.{}.{}.".format(*divmod(free_port(), 256))
        self.sourced = ""

    def run(self, command, code=0):
        arguments = ["bash", "-euc", f"{SUBSTITUTES}{self.sourced}\n{command}"]
        result = subprocess.run(
            arguments, cwd=self.home, env=self.env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        assert result.returncode == code, f"{command}: {result.stderr}"
        if command.startswith(". "):
            self.sourced = command
        return result.stderr if code else result.stdout

    def start_node(self, config):
        node = self.harness.new_process("node")
        node.spawn([self.harness.binary, "server", "--config", config], cwd="/")
        return node

    def wait_for(self, command):
        poll(command, lambda: self.run(f"{command} >/dev/null && echo ok || true"), TIMEOUT_S)

    def files(self):
        return {path: path.read_bytes() for path in self.home.rglob("*") if path.is_file()}


@pytest.fixture
def operator(harness):
    return Operator(harness)


@pytest.mark.full
@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_setup_page_gives_a_closed_cluster_that_outlasts_a_node(operator):
    text = re.sub(r"registry-(\d|\$n)\.internal", rf"{operator.subnet}\1", example("docs/operate/setup.md", "init"))
    parts, nodes = PROMPT.split(text)[1:], {}
    assert len(parts[1::3]) <= 7
    for command, expected in zip(parts[1::3], parts[2::3], strict=True):
        assert matches(expected, output := operator.run(command)), f"{command}: {output}"
        if "systemctl" in command:
            hosts = (operator.home / "enabled").read_text().split()
            configs = [operator.home / "machines" / host / "etc/roster.toml" for host in hosts]
            nodes = dict(enumerate(map(operator.start_node, configs)))

    assert operator.run("roster auth whoami") == "admin: admin\n"
    assert "requires a token" in operator.run("env -u ROSTER_TOKEN_FILE roster list", code=1)
    assert "may not" in operator.run("roster kv put a b --token-file web.token", code=1)

    nodes[0].kill()
    operator.wait_for("roster register web/b --address 10.0.0.9 --permanent --token-file web.token")
    assert len(json.loads(operator.run("roster list web -o json"))["instances"]) == 2

    # The same files replace a node that has lost its disk.
    shutil.rmtree(configs[0].parent / "data")
    operator.start_node(configs[0])
    operator.wait_for(f"roster get web/b --endpoints {operator.subnet}1:7400")


def test_single_node_runs_from_a_moved_folder(operator, tmp_path):
    operator.run(f"roster init solo={operator.subnet}1")
    operator.run(". operator/env")
    folder = shutil.move(operator.home / "solo", tmp_path / "moved")
    operator.start_node(folder / "roster.toml")
    operator.wait_for("roster kv put a b")
    assert operator.run("roster auth whoami") == "admin: admin\n"
    assert (folder / "data").is_dir()


def test_secrets_stay_private(operator):
    operator.run("umask 0; roster init a=one.internal,lb.internal b=10.0.0.2 c=fd00::3")
    home, files = operator.home, operator.files()
    secret = files[home / "operator/admin.token"].strip()
    assert [path for path, data in files.items() if secret in data] == [home / "operator/admin.token"]
    assert list(home.rglob("ca.key")) == [home / "operator/certs/ca.key"]
    for path in *home.iterdir(), *home.rglob("*.key"), *home.rglob("*.token"):
        assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0, path
    for name in "abc":
        assert files[home / name / "roster-tls/admin.sha256"].decode().strip() == hashlib.sha256(secret).hexdigest()
        operator.run(f"roster server --config {name}/roster.toml --check")
    assert 'allowed-host = "lb.internal"' in (home / "a/roster.toml").read_text()


def test_nodes_on_one_host_get_their_own_ports(operator):
    operator.run("roster init a=localhost b=localhost c=127.0.0.1")
    endpoints = operator.run(". operator/env; echo $ROSTER_ENDPOINTS")
    assert endpoints == "localhost:7400,localhost:7401,127.0.0.1:7402\n"


def test_nothing_is_overwritten(operator):
    operator.run("roster init n1=a.internal")
    before = operator.files()
    assert "n1 exists" in operator.run("roster init n0=b.internal n1=a.internal", code=1)
    assert "operator exists" in operator.run("roster init n2=b.internal", code=1)
    assert operator.files() == before
    assert sorted(os.listdir(operator.home)) == ["n1", "operator"]


def test_invalid_nodes_leave_no_files(operator):
    for nodes, reason in {
        "n1": "missing host",
        "n1=0.0.0.0": "missing host",
        "n1=a:7400": "without a port",
        "n1=a n1=b": "twice",
        "operator=a": "operator's folder",
        "n1=localhost n2=b": "loopback",
        " ".join(f"n{it}=h{it}" for it in range(10)): "1 to 9",
    }.items():
        assert reason in operator.run(f"roster init {nodes}", code=2)
    assert os.listdir(operator.home) == []
