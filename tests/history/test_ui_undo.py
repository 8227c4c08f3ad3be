"""The undo of one row of keys, which the node plans for the command line and the web UI."""

import pytest
from playwright.sync_api import expect

from history.cli_support import Cli
from prove.logs import REJECTED_CALL_LOGS

from .ui_support import Team, button, encode

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS)]


@pytest.fixture(scope="module")
def team(module_harness):
    return Team(module_harness)


@pytest.fixture
def cli(team):
    return Cli(team.cluster, team.tokens["deployer"])


def push(team, value, *keys):
    puts = [
        {"request_put": {"key": encode(f"config/{key}"), "value": encode(value)}}
        for key in keys
    ]
    return int(team.call("POST", "/v3/kv/txn", {"success": puts})["header"]["revision"])


def values(team, *keys):
    return [team.value(f"config/{key}") for key in keys]


def test_other_keys_and_grants_do_not_matter(team, cli):
    push(team, "good", "web/pool", "db/url")
    revision = push(team, "bad", "web/pool", "db/url")
    for number in range(21):
        team.put("config/deploy/last", str(number))
    team.put("config/web/pool.toml", "other")
    reader = Cli(team.cluster, team.tokens["reader"])
    assert "config/db/url: this token may not write it" in reader.error(
        "kv", "undo", revision
    )
    grants = ("--write-keys", "config/web/pool", "--write-keys", "config/db/url")
    narrow = Cli(team.cluster, team.cluster.create_token("narrow", *grants))
    assert narrow.lines("kv", "undo", revision, "--dry-run")[-1].startswith(
        "would undo"
    )
    narrow.run("kv", "undo", revision)
    assert values(team, "web/pool", "db/url", "web/pool.toml") == [
        b"good",
        b"good",
        b"other",
    ]
    assert cli.lines("kv", "undo", revision)[-1].startswith("nothing to undo")
    assert "no row" in narrow.error("kv", "undo", revision + 1)


def test_each_obstacle_is_named_and_nothing_changes(team, cli):
    cli.put("config/blocked/leased", b"held", "--ttl", "10m")
    push(team, "good", "blocked/fine", "blocked/restless")
    revision = push(team, "bad", "blocked/fine", "blocked/leased", "blocked/restless")
    for number in range(20):
        team.put("config/blocked/restless", str(number))
    error = cli.error("kv", "undo", revision)
    assert "blocked/leased: it had a lease" in error
    assert "blocked/restless: its earlier version is no longer kept" in error
    with team.page("alice", f"/changes/undo/{revision}") as page:
        expect(page.locator(".facts dt")).to_have_text(
            ["config/blocked/leased", "config/blocked/restless"]
        )
        expect(button(page, "Roll back")).to_have_count(0)
    assert values(team, "blocked/fine") == [b"bad"]


@pytest.mark.parametrize("interface", ["cli", "ui"])
def test_push_of_any_size_is_undone(team, cli, interface):
    keys = [f"{interface}/{number}" for number in range(130)]
    push(team, "x" * 700_000, keys[0], keys[1])
    push(team, "x" * 700_000, keys[2], keys[3])
    revision, *_ = [team.put(f"config/{key}", "bad") for key in keys]
    if interface == "cli":
        cli.run("kv", "undo", revision)
    else:
        with team.page("alice", "/changes?prefix=config/ui/") as page:
            page.get_by_role("link", name="Undo…").first.click()
            expect(page.get_by_role("alert")).to_have_text("Roll back 130 keys?")
            button(page, "Roll back").click()
            expect(page.locator("main")).to_contain_text("Rolled back at revision")
    assert values(team, *keys) == [b"x" * 700_000] * 4 + [None] * 126
