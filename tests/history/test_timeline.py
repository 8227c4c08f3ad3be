"""`roster changes`, and the rollback of a prefix."""

import json
import os
import subprocess
from datetime import UTC, datetime, timedelta

import pytest

from access.token_support import closed_cluster
from clients.keys.support import TIMEOUT_S, environment
from history.cli_support import Cli
from prove.checks import poll
from prove.client import instance_key, new_instance, register
from prove.logs import NO_QUORUM_LOGS, REJECTED_CALL_LOGS, REMOVAL_LOGS
from prove.stubs import pb

from . import api_support as api

pytestmark = pytest.mark.expected_logs(REJECTED_CALL_LOGS)
full = pytest.mark.full


@pytest.fixture
def cli(harness):
    return Cli(harness.new_cluster("timeline", size=1).start())


def import_keys(cli, **values):
    records = [{"key": f"config/{key}", "text": value, "flags": len(value)} for key, value in values.items()]
    cli.run("kv", "import", input=json.dumps(records).encode())
    return int(cli.json("kv", "get", "--prefix", "config/")["revision"])


def export(cli, *flags):
    records = cli.json("kv", "export", "config/", "--text", *flags)
    return {it["key"].removeprefix("config/"): (it["text"], it["flags"]) for it in records}


def deploy(node, service, size):
    for number in range(2 * size):
        register(node, new_instance(service, f"i{number}"), ttl=3600)
        if number >= size:
            node.registry.Deregister(pb.DeregisterRequest(key=instance_key(service, f"i{number - size}")))


@full
@pytest.mark.expected_logs(NO_QUORUM_LOGS | REMOVAL_LOGS)
def test_timeline_is_the_same_on_all_nodes_and_follows_grants(harness):
    cluster = closed_cluster(harness, size=3)
    admin = Cli(cluster, cluster.token)
    ann = admin.with_token("ann", "--write", "*", "--write-keys", "config/*")
    team = admin.with_token("team", "--read", "web", "--read-keys", "config/web/*")
    cluster.join(cluster.add("n4"))
    admin.run("cluster", "promote", "n4")
    admin.run("cluster", "remove", "n4")
    cluster.forget(cluster["n4"])
    down = cluster.follower()
    down.kill()
    node = cluster.leader(among=[it.name for it in cluster.others(down.name)]).node

    deploy(node.with_token(ann.token), "web", 30)
    register(node, new_instance("db", "a"), ttl=3600)
    for command in (("drain", "db/a"), ("undrain", "db/a"), ("update", "db/a", "--weight", 0)):
        ann.run(*command)
    import_keys(ann, **{"web/a": "1", "db/password": "2"})
    admin.run("cluster", "settings", "versioned-keys=config/,flags/")
    cluster.heal()

    expected = [
        ("TOKEN_CREATED", "ann", "admin"),
        ("TOKEN_CREATED", "team", "admin"),
        ("MEMBER_JOINED", "n4", ""),
        ("MEMBER_PROMOTED", "n4", "admin"),
        ("MEMBER_REMOVED", "n4", "admin"),
        ("DEREGISTERED", "web", "ann"),
        ("DRAINED", "db", "ann"),
        ("LOST", "db", "ann"),
        ("UNDRAINED", "db", "ann"),
        ("RETURNED", "db", "ann"),
        ("UPDATED", "db", "ann"),
        ("LOST", "db", "ann"),
        ("KEYS_CHANGED", "config/", "ann"),
        ("SETTINGS_CHANGED", "", "admin"),
    ]
    assert api.changes(node)[-len(expected) :] == expected
    assert all(api.timeline(it, page_size=2) == api.timeline(node) for it in cluster.nodes)
    assert api.changes(node, author="ann") == api.changes(node.with_token(ann.token)) == expected[5:-1]
    assert api.changes(node.with_token(team.token)) == [expected[5], ("KEYS_CHANGED", "config/web/a", "ann")]
    assert "only the changes that this token may read" in team.notes("changes")
    assert "may not read default/db" in team.error("changes", "--service", "default/db")

    header, web, keys = ann.lines("changes", "--since", "1h", "--service", "web", "--prefix", "config/")
    assert header.split() == ["REVISION", "TIME", "AUTHOR", "SUBJECT", "CHANGE"]
    assert "deregistered i0, i1, i2, i3, i4, …; instances left: 30 (30 times" in web
    assert keys.endswith("2 keys: created config/db/password, created config/web/a")
    assert "complete since the cluster was created" in admin.notes("changes")
    assert "older changes" in admin.notes("changes", "--limit", 1)
    assert "expected an age" in admin.error("changes", "--since", "12", code=2)
    assert "no time zone" in admin.error("changes", "--since", "2026-01-04 02:00", code=2)
    story = "\n".join(ann.lines("explain", "db/a"))
    assert all(it in story for it in ("DRAINING (by ann)", "UP (by ann)", "weight 100 -> 0 (by ann)"))

    cluster.assert_same_state()
    for server in cluster.others(down.name):
        server.kill()
    assert "NO_" in admin.error("kv", "history", "config/web/a", code=3)
    assert len(admin.json("changes", "--stale", "--author", "ann")["rows"]) == 8
    revision = admin.json("kv", "history", "config/web/a", "--stale")["changes"][0]["modRevision"]
    assert "don't differ" in admin.notes("kv", "diff", "config/web/a", revision, "--stale")


def test_rollback_undoes_a_whole_push_in_one_revision(cli):
    good = import_keys(cli, kept="k", changed="old", deleted="gone")
    before = export(cli)
    import_keys(cli, changed="newer", created="c")
    cli.run("kv", "delete", "config/deleted")
    for _ in range(21):
        cli.put("config/changed", b"newer")
    cli.put("config/session", b"held", "--ttl", "10m")
    cli.compact()
    after = export(cli)
    assert export(cli, "--to", good) == before
    assert cli.get("config/changed", "--rev", good + 10) == b"newer"

    rollback = ("kv", "rollback", "--prefix", "config/", "--to", good)
    lines = cli.lines(*rollback, "--dry-run")
    assert {"-newer", "+old", "+gone", "-c", "Consul's flags differ: 5 and 3"} <= set(lines)
    assert export(cli) == after
    revision = int(cli.json(*rollback)["revision"])
    assert export(cli) == before
    assert cli.get("config/session") == b"held"
    assert export(cli, "--to", revision - 1) == after
    assert cli.lines(*rollback)[0].startswith("nothing to roll back")
    cli.run("kv", "rollback", "config/changed")
    assert export(cli)["changed"] == ("newer", 5)


@full
def test_rollback_takes_a_time(cli):
    import_keys(cli, a="good")
    written_at = datetime.fromisoformat(cli.json("changes")["rows"][0]["time"])
    poll("a millisecond has passed", lambda: datetime.now(UTC) > written_at + timedelta(milliseconds=2), TIMEOUT_S)
    import_keys(cli, a="bad", b="new")
    assert export(cli, "--to", "1h") == {}
    cli.run("kv", "rollback", "config/a", "--to", written_at.isoformat())
    assert cli.get("config/a") == b"good"
    cli.run("kv", "rollback", "--prefix", "config/", "--to", written_at.isoformat())
    assert export(cli) == {"a": ("good", 4)}


@full
def test_rollback_changes_nothing_unless_it_can_do_all(cli):
    good = import_keys(cli, a="good", b="good")

    def refusal(prefix="config/", to=good):
        before = cli.json("kv", "get", "--prefix", "")
        error = cli.error("kv", "rollback", "--prefix", prefix, "--to", to)
        assert cli.json("kv", "get", "--prefix", "") == before
        return error

    assert "versioned-keys" in refusal(prefix="conf")
    assert "in the future" in refusal(to=good + 1)
    cli.put("config/a", b"locked", "--ttl", "10m")
    assert "config/a has a lease" in refusal()
    for number in range(20):
        later = cli.put("config/a", b"%d" % number)
    assert 'the key "config/a" are newer' in refusal()
    import_keys(cli, **{f"many/{number}": "x" for number in range(127)})
    cli.put("config/b", b"bad")
    assert "128 keys" in refusal(to=later)
    assert len(cli.json("kv", "rollback", "--prefix", "config/many/", "--to", later)["keys"]) == 127
    cli.run("cluster", "settings", "versioned-keys=config/,flags/")
    assert "complete from revision" in refusal(prefix="flags/", to=later)
    assert export(cli, "--to", later)["b"] == ("good", 4)


@full
@pytest.mark.parametrize(
    ("meanwhile", "answer", "message"),
    [
        (("put", "config/other", "1"), b"y", b"somebody has changed one of the keys"),
        (("delete", "config/a"), b"y", b"somebody has changed one of the keys"),
        (("get", "config/a"), b"", b"not confirmed"),
        (("put", "elsewhere", "1"), b"y", None),
    ],
)
def test_rollback_asks_at_a_terminal(cli, meanwhile, answer, message):
    good = import_keys(cli, a="good")
    import_keys(cli, a="bad")
    reader, writer = os.openpty()
    command = ["roster", "kv", "rollback", "--prefix", "config/", "--to", str(good)]
    with open(reader, "r+b", buffering=0) as screen, open(writer, "r+b", buffering=0) as terminal:
        process = subprocess.Popen(command, env=environment(cli.cluster), stdin=terminal, stderr=terminal)
        assert b"[y/N]" in screen.read(4096)
        cli.run("kv", *meanwhile)
        screen.write(answer + b"\n")
        assert process.wait(TIMEOUT_S) == (1 if message else 0)
        shown = b""
        while message and message not in shown:
            shown += screen.read(4096)
    assert (export(cli).get("a") == ("good", 4)) == (message is None)


@full
def test_empty_answers_say_what_was_probably_meant(cli):
    cli.put("config/a", b"false")
    cli.run("register", "checkout/c1", "--address", "10.0.0.1", "--permanent")
    cli.run("register", "prod/db/a", "--address", "10.0.0.1", "--permanent")
    for command, code, hint in (
        ("kv history config/", 0, "roster changes --prefix config/"),
        ("kv history nothing", 0, "has no known changes"),
        ("kv get config", 1, "add --prefix"),
        ("kv get --prefix config/*", 2, "no wildcard, so write config/"),
        ("kv export config/*", 2, "no wildcard"),
        ("changes --prefix config/*", 2, "no wildcard"),
        ("kv rollback --prefix config/* --to 1", 2, "no wildcard"),
        ("changes --service checkout/c1", 0, "roster explain SERVICE/ID"),
        ("kv diff config/", 1, "such as config/a"),
        ("kv rollback config/", 1, "add --prefix and --to"),
        ("kv delete config/", 2, "kv delete --prefix config/"),
        ("explain c1", 0, "SERVICE/ID, checkout/c1"),
        ("explain prod/db", 0, "db --namespace prod"),
        ("list chekout", 0, "did you mean the service checkout?"),
        ("list db", 0, "add --namespace prod"),
        ("list prod", 0, "prod is a namespace"),
        ("changes --author nobody", 0, "no changes match"),
    ):
        notes = cli.notes(*command.split(), code=code)
        assert hint in notes, command
        assert "the history is complete" not in notes


@full
def test_import_refuses_binary_data_and_limits_its_file(cli, tmp_path):
    cli.put("config/debug", b"false")
    edited = [{"key": key, "value": "true"} for key in ("config/debug", "config/new")]
    error = cli.error("kv", "import", "--dry-run", input=json.dumps(edited).encode(), code=2)
    assert "config/debug (and 1 more)" in error
    (record,) = cli.json("kv", "export", "config/", "--text")
    assert not cli.notes("kv", "import", input=json.dumps([record | {"text": "true"}]).encode())
    assert cli.get("config/debug") == b"true"
    assert "either value or text" in cli.error("kv", "import", input=json.dumps([record | edited[0]]).encode())
    with (tmp_path / "large.json").open("wb") as file:
        file.truncate((512 << 20) + 1)
    assert "more than 512 MiB" in cli.error("kv", "import", file.name)
