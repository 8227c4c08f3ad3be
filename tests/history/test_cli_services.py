"""`roster services --lost`, `roster dismiss` and `roster explain`."""

import os
import subprocess

import pytest

from clients.keys.support import TIMEOUT_S, environment, start
from history.cli_support import Cli
from prove.checks import poll
from prove.logs import NO_QUORUM_LOGS

pytestmark = pytest.mark.full


def register(cli, name, *flags):
    cli.run("register", name, "--address", "10.0.0.1", "--port", 80, *flags)


def lose(cli, name):
    register(cli, name, "--ttl", "1s")
    poll("the service is lost", lambda: cli.json("services", "--lost", "-A")["services"], TIMEOUT_S, 0.3)


def notes_on_a_terminal(cluster, *arguments):
    reader, writer = os.openpty()
    with open(reader, "rb") as screen, open(writer, "wb", buffering=0) as terminal:
        subprocess.run(["roster", *arguments], env=environment(cluster), stderr=terminal, timeout=TIMEOUT_S, check=True)
        terminal.write(b"\n")
        return screen.read1().decode().strip()


def test_lost_service_is_listed_until_it_is_dismissed(harness):
    cli = Cli(harness.new_cluster("lost", size=1).start())
    lose(cli, "prod/web/a")
    row = cli.lines("services", "--lost", "-A")[1].split()
    assert row[:2] + row[4:] == ["prod", "web", "a", "10.0.0.1:80", "expired"]
    assert cli.json("services", "--lost")["services"] == []
    assert cli.notes("services", "-A") == "roster: no service has instances\n"
    assert "prod/web; add --lost" in notes_on_a_terminal(cli.cluster, "services", "-A")
    assert cli.lines("explain", "web", "-n", "prod")[0].startswith("prod/web is lost")
    assert "--namespace" in cli.error("dismiss", "prod/web", code=2)
    assert "missing instance id" in cli.error("explain", "web/", code=2)
    assert cli.lines("dismiss", "web") == ["default/web was not lost"]
    assert cli.lines("dismiss", "web", "-n", "prod") == ["dismissed prod/web"]
    assert "lost" not in notes_on_a_terminal(cli.cluster, "services", "-A")
    assert "was dismissed" in cli.lines("explain", "web", "-n", "prod")[0]


def test_story_has_authors_and_outlasts_the_nodes(harness, tmp_path):
    cli = Cli(harness.new_cluster("story", size=1).start())
    ann = cli.with_token("ann", "--write", "web")
    register(cli, "web/a", "--permanent")
    ann.run("deregister", "web/a")
    assert ann.lines("explain", "web/a")[0].endswith("ann deregistered it.")
    lose(cli, "web/b")
    register(ann, "web/c", "--permanent")
    start(harness, cli.cluster, "env", f"ROSTER_TOKEN={ann.token}", "roster", "watch", "web")
    poll("the watch is open", lambda: ann.json("explain", "web")["watchers"], TIMEOUT_S)
    lines = ann.lines("explain", "web")
    assert lines[0] == "default/web has 1 instance (1 serving). Failures and expiries in the last hour: 1."
    assert [row.split(maxsplit=4)[2::2] for row in lines[lines.index("History:") + 2 :][:6]] == [
        ["-", "registered a (10.0.0.1:80)"],
        ["ann", "deregistered a (10.0.0.1:80); instances left: 0"],
        ["-", "expired b (10.0.0.1:80): lease expired"],
        ["-", "outage began with b (10.0.0.1:80): lease expired"],
        ["ann", "registered c (10.0.0.1:80)"],
        ["ann", "outage ended with c (10.0.0.1:80)"],
    ]
    assert lines[-1].split(maxsplit=4) == ["ann", "127.0.0.1", "n1", "1", "by name"]
    limited = ann.json("explain", "web", "--limit", 1)
    assert ([event["kind"] for event in limited["events"]], limited["more"]) == (["RETURNED"], True)

    cli.run("snapshot", "save", tmp_path / "backup")
    cluster = harness.new_cluster("restored", size=1)
    cluster["n1"].flags["restore"] = tmp_path / "backup"
    restored = Cli(cluster.start())
    assert restored.json("explain", "web")["events"] == cli.json("explain", "web")["events"]
    summary, _, _, row, *_ = restored.lines("explain", "web/a")
    assert summary.endswith("ann deregistered it.")
    assert row.endswith("ann deregistered it")
    found = restored.json("explain", "web/b")
    assert (found["events"], [removal["kind"] for removal in found["removals"]]) == ([], ["EXPIRED"])


@pytest.mark.expected_logs(NO_QUORUM_LOGS)
def test_story_needs_no_quorum(harness):
    cli = Cli(harness.new_cluster("minority").start())
    register(cli, "web/a", "--permanent")
    cli.run("deregister", "web/a")
    cli.cluster.assert_same_state()
    for name in ("n2", "n3"):
        cli.cluster[name].kill()
    found = cli.json("explain", "web")
    assert (found["lost"], [event["kind"] for event in found["events"]]) == (False, ["DEREGISTERED"])
    assert "no quorum" in found["notes"][0]
    assert "the watchers on node n3 are missing" in " ".join(found["notes"])
