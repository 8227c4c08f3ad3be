"""An outage and a rollback, as an operator sees them in a browser, also after a crash of all nodes and a restore."""

import os
import re
import time
from datetime import datetime

import pytest
from playwright.sync_api import expect

from clients.ui_browser import rows, visit
from prove.logs import NO_QUORUM_LOGS, REJECTED_CALL_LOGS
from prove.operations import restore

from .ui_support import Team, button, confirm, expect_diff, unavailable

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS | NO_QUORUM_LOGS)]

KEY = "config/web.toml"
OUTAGE = [
    re.compile(r"^Outage ended, reported by deployerb10\.0\.0\.3:80"),
    re.compile(r"^Registered by deployerb10"),
    re.compile(r"^Outage began: lease expireda10\.0\.0\.2:80"),
    re.compile(r"^Instance expired: lease expireda10\.0\.0\.2:80"),
    re.compile(r"^Deregistered by deployerold10\.0\.0\.1:80"),
    re.compile(r"^Registered by deployerold"),
]
VERSIONS = [re.compile(it) for it in ("^Version 3.* by alice", "^Version 2.* by deployer", "^Version 1.* by deployer")]


def start_instance(team, id, address):
    process = team.harness.new_process(f"web-{id}")
    command = [team.harness.binary, "register", f"web/{id}", "--address", address, "--port", "80", "--ttl", "5s"]
    variables = {"ROSTER_ENDPOINTS": team.cluster.endpoints, "ROSTER_TOKEN": team.tokens["deployer"]}
    process.spawn([*command, "--hold"], env=os.environ | variables)
    return process


def read_stories(page, server):
    """Asserts that both stories are complete, and returns their times."""
    times = []
    for route, selector, entries in (
        ("/services/default/web", ".changes li", OUTAGE),
        (f"/keys/{KEY}", ".timeline li", VERSIONS),
    ):
        visit(page, server, route, "by deployer")
        expect(page.locator(selector)).to_have_text(entries)
        times += [it.get_attribute("datetime") for it in page.locator(f"{selector} time").all()]
    page.get_by_role("link", name="Version 2").click()
    expect(page.locator("ins")).to_have_text(["workers = 0"])
    visit(page, server, "/services/default/web/old", "isn't registered")
    expect(page.locator(".empty")).to_contain_text("Deregistered by deployer")
    visit(page, server, "/services", "1 lost")
    expect(rows(page)).to_have_text(["worker", "api", "web"])
    return times


def test_stories_survive_a_crash_of_all_nodes_and_a_restore(harness):
    started_at, team = time.time(), Team(harness, size=3)
    team.register("api/a", "10.0.1.1")
    team.register("web/old", "10.0.0.1")
    instance = start_instance(team, "a", "10.0.0.2")
    with team.page("alice", "/services") as page:
        expect(page.locator(".figures")).to_contain_text("3 up")
        expect(unavailable(page)).to_have_text("0")
        team.call("DELETE", "/v1/services/web/old")
        instance.kill()
        expect(page.locator("tbody tr")).to_contain_text(["webLost", "apiHealthy"])
        expect(unavailable(page)).to_have_text("1")
        rows(page).first.click()
        expect(page.locator(".title .status")).to_have_text("Lost")
        team.register("web/b", "10.0.0.3")
        expect(page.locator(".title .status")).to_have_text("Healthy")
        team.register("worker/a", "10.0.2.1", "ttl=1s")

        good = team.put(KEY, "workers = 8\n")
        team.put(KEY, "workers = 0\n")
        visit(page, team.server, f"/keys/{KEY}", "Version 2")
        button(page, f"Roll back to revision {good}…").click()
        expect_diff(page, ["workers = 0"], ["workers = 8"])
        assert team.value(KEY) == b"workers = 0\n"
        confirm(page, "Roll back")
        assert team.value(KEY) == b"workers = 8\n"
        times = read_stories(page, team.server)
    assert [started_at <= datetime.fromisoformat(it).timestamp() <= time.time() for it in times] == [True] * 9

    for server in team.cluster:
        server.kill()
    team.cluster.heal()
    with team.page("deployer", "/services", "n2") as page:
        assert read_stories(page, team.cluster["n2"]) == times

    backup = harness.new_dir("backups") / "roster.backup"
    team.cluster.cli("snapshot", "save", backup)
    team.cluster.close()
    restored = harness.new_cluster("restored")
    restored.token = team.cluster.token
    team.cluster = restore(restored, backup)
    with team.page("alice", "/services", "n3") as page:
        assert read_stories(page, restored["n3"]) == times
        visit(page, restored["n3"], f"/keys/{KEY}", "Version 3")
        page.get_by_role("button", name="Roll back").click()
        confirm(page, "Roll back")
        assert team.value(KEY) == b"workers = 0\n"
