"""A bad push and the crash that follows it, as an on-call engineer sees and undoes them in a browser."""

import json
import re

import pytest
from playwright.sync_api import expect

from clients.ui_browser import PHONE, rows, visit
from history.cli_support import Cli
from prove.logs import NO_QUORUM_LOGS, REJECTED_CALL_LOGS
from prove.operations import restore

from .ui_support import Team, button, edit, encode, require_usable, unavailable

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS | NO_QUORUM_LOGS)]

GOOD = {"workers": "8", "timeout": "5s", "pool": "80", "legacy": "on"}
BAD = {"workers": "0", "timeout": "1ms", "pool": "8", "legacy": None, "<b>new": "x"}
NEIGHBOURS = ["config/race/a-db", "config/race/b"]
STORY = [
    re.compile(r"^5 keysChanged by alice"),
    re.compile(r"^webOutage began: exit status 3, reported by deployer"),
    re.compile(r"^webInstance failed: exit status 3, reported by deployer"),
    re.compile(r"^5 keysChanged by deployer"),
    re.compile(r"^4 keysChanged by deployer"),
]


def configuration(cli):
    records = cli.json("kv", "export", "config/", "--text")
    return {it["key"].removeprefix("config/web/"): (it["text"], it["flags"]) for it in records}


def push(cli, values, flags):
    records = [{"key": f"config/web/{key}", "text": text, "flags": flags} for key, text in values.items()]
    cli.run("kv", "import", input=json.dumps(records).encode())


def read_story(team, name, node):
    with team.page(name, "/changes", node) as page:
        expect(page.locator(".changes li")).to_have_text(STORY)
        return [it.get_attribute("datetime") for it in page.locator(".changes time").all()]


def test_crash_and_push_are_one_click_away_and_undone_with_two(harness):
    team = Team(harness, size=3)
    deployer = Cli(team.cluster, team.tokens["deployer"])
    push(deployer, GOOD, flags=7)
    good = configuration(deployer)
    for key, value in BAD.items():
        team.put(f"config/web/{key}", value) if value else team.delete(f"config/web/{key}")
    deployer.run("run", "web/a", "--ttl", "10m", "--require", "--", "sh", "-c", "exit 3", code=3)
    team.cluster["n3"].kill()
    team.cluster.wait_ready(["n1", "n2"])

    with team.page("alice", "/services") as page:
        expect(page.locator("tbody tr")).to_contain_text(re.compile("webLostLast one failed .*: exit status 3"))
        page.get_by_role("link", name="Changes").click()
        expect(page.locator(".changes li")).to_have_text(STORY[1:])
        expect(page.locator(".changes li").nth(2)).to_contain_text("config/web/<b>new created")
        require_usable(page, "the timeline")
        page.get_by_role("link", name="Undo…").first.click()
        expect(page.locator("del")).to_have_text(["x", "8", "1ms", "0"])
        expect(page.locator("ins")).to_have_text(["on", "80", "5s", "8"])
        require_usable(page, "the undo")
        button(page, "Roll back").click()
        expect(page.locator("main")).to_contain_text("Rolled back at revision")
    assert configuration(deployer) == good

    story = read_story(team, "alice", "n1")
    for server in team.cluster:
        server.kill()
    team.cluster.heal()
    assert read_story(team, "reader", "n3") == story
    backup = harness.new_dir("backups") / "roster.backup"
    team.cluster.cli("snapshot", "save", backup)
    team.cluster.close()
    restored = harness.new_cluster("restored")
    restored.token = team.cluster.token
    team.cluster = restore(restored, backup)
    assert read_story(team, "alice", "n2") == story


@pytest.fixture(scope="module")
def team(module_harness):
    return Team(module_harness)


def test_undo_notices_a_concurrent_change(team):
    team.put("config/race/a", "good")
    team.put("config/race/a", "bad")
    team.call("POST", "/v3/kv/txn", {"success": [{"request_put": {"key": encode(it)}} for it in NEIGHBOURS]})
    with team.page("alice", "/changes?prefix=config/race/") as page:
        page.get_by_role("link", name="Undo…").nth(1).click()
        expect(page.get_by_role("alert")).to_have_text("Roll back 1 key?")
        expect(page.locator("del")).to_have_text(["bad"])
        team.put("config/race/a", "worse")
        button(page, "Roll back").click()
        expect(page.locator("del")).to_have_text(["worse"])
        expect(page.locator("main")).to_contain_text("Nothing was rolled back")
        assert team.value("config/race/a") == b"worse"
    with team.page("reader", "/changes?prefix=config/race/") as page:
        expect(page.locator(".changes li")).to_have_count(4)
        expect(page.get_by_role("link", name="Undo…")).to_have_count(0)
        page.get_by_label("Author").fill("not a name")
        expect(page.locator(".empty")).to_contain_text("author")


def test_rollback_of_one_key_restores_its_flags(team):
    cli = Cli(team.cluster, team.tokens["deployer"])
    push(cli, {"flagged": "good"}, flags=1)
    push(cli, {"flagged": "bad"}, flags=2)
    with team.page("alice", "/keys/config/web/flagged") as page:
        page.get_by_role("button", name="Roll back to").click()
        button(page, "Roll back").click()
        expect(page.locator(".editor")).to_have_count(0)
    assert configuration(cli)["flagged"] == ("good", 1)


def test_front_page_shows_unreachable_and_crashing_services(team):
    team.register("silent/a", "10.0.0.1", "namespace=health&permanent")
    for _ in range(3):
        team.register("flaky/a", "10.0.0.2", "namespace=health&permanent")
        team.call("DELETE", "/v1/services/flaky/a?namespace=health&failure=oom")
    team.register("flaky/a", "10.0.0.2", "namespace=health&permanent")
    team.tokens["limited"] = team.cluster.create_token("limited", "--read", "health/*")
    with team.page("limited", "/services") as page:
        expect(unavailable(page)).to_have_text("0")
        team.call("PATCH", "/v1/services/silent/a?namespace=health", {"weight": 0})
        expect(page.locator("tbody tr")).to_contain_text(["weight 0Unavailable", "3 failuresUnstable"])
        require_usable(page, "services with problems")
        rows(page).first.click()
        expect(page.locator(".title .status")).to_have_text("Unavailable")
        expect(page.locator(".changes")).to_contain_text("Updated by deployer: weight 100 -> 0")
        team.call("PUT", "/v1/services/silent/a/drain?namespace=health")
        visit(page, team.server, "/services/health/silent/a", "Drained by deployer")


def test_editor_warns_of_broken_json(team):
    team.put("config/app.json", "{}")
    with team.page("alice", "/keys/config/app.json") as page:
        for text, warnings in (('{"a": 1,}', 1), ('{"a": 1}', 0)):
            edit(page, text)
            expect(button(page, "Save")).to_be_visible()
            expect(page.get_by_text("isn't valid JSON")).to_have_count(warnings)
            button(page, "Cancel").click()


def test_ids_are_whole_on_a_phone(team):
    for id in ("checkout-7d9f8b6c5d-production-x2k4a", "checkout-7d9f8b6c5d-production-x2k4b"):
        team.register(f"checkout/{id}", "10.0.0.1", tags=["canary"])
    with team.page("reader", "/services/default/checkout") as page:
        page.set_viewport_size(PHONE)
        expect(rows(page)).to_have_count(2)
        assert rows(page).evaluate_all("links => links.every(it => it.scrollWidth <= it.clientWidth)")
