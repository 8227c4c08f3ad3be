"""The commands on a cluster that has no history: one of release 21ca797e, and one before log format 3."""

import subprocess

import pytest

from history.cli_support import Cli
from prove.runner import REPO_ROOT


def check_commands(cli, reason):
    cli.run("register", "web/a", "--address", "10.0.0.1", "--permanent")
    found = cli.json("explain", "web")
    assert (found["lost"], len(found["instances"])) == (None, 1)
    assert reason in found["notes"][0]
    assert cli.notes("explain", "web/a") == ""
    assert reason in cli.error("services", "--lost")
    assert reason in cli.error("dismiss", "web")
    assert "needs log format 3" in cli.error("cluster", "settings", "versioned-keys=a/")
    assert "config/ (needs log format 3)" in cli.cluster.cli("cluster", "settings")

    first = cli.put("config/a", b"1")
    cli.put("config/a", b"2")
    assert reason in cli.notes("kv", "history", "config/a")
    cli.run("kv", "rollback", "config/a")
    saved = cli.run("kv", "export", "").stdout
    cli.run("kv", "delete", "config/a")
    cli.run("kv", "import", input=saved)
    assert cli.get("config/a") == b"1"
    cli.compact()
    assert "compacted" in cli.error("kv", "get", "config/a", "--rev", first)
    assert reason in cli.error("kv", "rollback", "config/a")


@pytest.mark.full
def test_commands_work_or_say_why_not(harness):
    cluster = harness.new_cluster("old", size=1)
    cluster.binary = subprocess.check_output([REPO_ROOT / "scripts/build-release", "21ca797e"], text=True).strip()
    cluster.start().cli("cluster", "settings", "format-max=2")
    cluster.binary = harness.binary
    team = Cli(cluster).with_token("team", "--read-keys", "config/*")
    assert team.json("kv", "history", "config/a")["changes"] == []
    check_commands(Cli(cluster), "doesn't serve the history")
    cluster["n1"].terminate()
    cluster.heal()
    check_commands(Cli(cluster), "needs log format 3")
