"""The web UI keeps the user's place, and works in several windows."""

import pytest
from playwright.sync_api import expect

from clients.support import url
from clients.ui_browser import rows
from clients.ui_keys import PAGE_SIZE
from prove.logs import REJECTED_CALL_LOGS

from .ui_support import Team, button, encode

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS)]


@pytest.fixture(scope="module")
def team(module_harness):
    return Team(module_harness)


def test_back_and_the_pager_return_to_the_same_rows(team):
    for start in range(0, 3 * PAGE_SIZE, 100):
        puts = [{"request_put": {"key": encode(f"many/{number:03}")}} for number in range(start, start + 100)]
        team.call("POST", "/v3/kv/txn", {"success": puts})
    with team.page("reader", "/keys?q=many/") as page:
        for link, first in (("Next page", 1), ("Next page", 2), ("Previous page", 1)):
            page.get_by_role("link", name=link).click()
            expect(rows(page).first).to_have_text(str(first * PAGE_SIZE))
        row = page.get_by_role("link", name=str(PAGE_SIZE + 100), exact=True)
        row.click()
        expect(page.locator("h1")).to_contain_text("many/")
        page.go_back()
        expect(row).to_be_in_viewport()


def test_filter_outlasts_a_prefix_beyond_the_grants(team):
    team.put("config/web/pool", "5")
    team.tokens["web"] = team.cluster.create_token("web", "--read-keys", "config/web/*")
    with team.page("web", "/keys?q=config/web/") as page:
        expect(rows(page)).to_have_text(["pool"])
        page.get_by_role("searchbox").click()
        page.keyboard.press("End")
        page.keyboard.press("Backspace")
        expect(page.locator("main")).to_contain_text("may not read this prefix")
        page.keyboard.type("/")
        expect(rows(page)).to_have_text(["pool"])


def test_drain_keeps_the_focus_and_outlasts_its_instance(team):
    team.register("api/a", "10.0.0.1")
    with team.page("alice", "/services/default/api/a") as page:
        button(page, "Drain").click()
        expect(button(page, "Undrain")).to_be_focused()
        team.call("DELETE", "/v1/services/api/a")
        expect(page.locator("main")).to_contain_text("It is drained if it registers within")
        # The instance's own button may still be there.
        button(page.get_by_role("listitem"), "Undrain").click()
        expect(button(page, "Undrain")).to_have_count(0)
    assert team.call("GET", "/v1/drains")["drains"] == []


def test_long_difference_shows_both_sides(team):
    for word in ("old", "new"):
        team.put("config/long", "".join(f"{word} {number}\n" for number in range(1500)))
    with team.page("reader", "/keys/config/long") as page:
        expect(page.locator("del").first).to_have_text("old 0")
        expect(page.locator("ins").first).to_have_text("new 0")


def test_searches_in_many_windows_stay_current(team):
    team.register("windows/first", "10.9.9.1")
    with team.page("reader", "/services?q=10.9.9") as page:
        windows = [page, *(page.context.new_page() for _ in range(3))]
        for window in windows[1:]:
            window.goto(url(team.server, "/ui/#/services?q=10.9.9"))
            window.get_by_label("Token", exact=True).fill(team.tokens["reader"])
            window.keyboard.press("Enter")
            expect(rows(window)).to_have_text(["first"])
        team.register("windows/second", "10.9.9.2")
        for window in windows:
            expect(rows(window)).to_have_text(["first", "second"])
            assert window.evaluate("fetch('/livez', { signal: AbortSignal.timeout(15000) }).then((it) => it.ok)")


def test_question_tells_keys_apart_by_their_spaces(team):
    puts = [{"request_put": {"key": encode(f"config/sp/{name}")}} for name in ("a b", "a  b", "a b ")]
    team.call("POST", "/v3/kv/txn", {"success": puts})
    with team.page("alice", "/changes?prefix=config/sp/") as page:
        page.get_by_role("link", name="Undo…").click()
        expect(page.locator("h2 a")).to_have_text([r"config/sp/a\x20 b", "config/sp/a b", r"config/sp/a b\x20"])
        page.locator("h2 a").last.click()
        button(page, "Delete…").click()
        expect(page.locator(".editor code.muted")).to_have_text(r"config/sp/a b\x20")
        page.keyboard.press("Escape")
        expect(button(page, "Delete…")).to_be_visible()
        expect(page.locator("main")).to_be_focused()
