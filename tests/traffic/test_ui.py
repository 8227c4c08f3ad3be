"""The web UI sets a split, and drains a host."""

import os

import pytest
from playwright.sync_api import expect

from history.ui_support import Team, button, require_usable
from prove.logs import REJECTED_CALL_LOGS

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS)]


def look(page, name):
    require_usable(page, name)
    if directory := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=f"{directory}/{name}.png")


def test_writer_splits_a_service_and_drains_a_host(harness):
    def records():
        instances = team.call("GET", "/v1/services/shop")["instances"]
        return [(it["status"], it.get("share")) for it in instances]

    team = Team(harness)
    for number in (1, 2):
        team.register(f"shop/{number}", f"10.0.0.{number}", version=f"v{number}")
    team.register("db/1", "10.0.0.1")
    with team.page("alice", "/services/default/shop") as page:
        page.get_by_label("Share of v1").fill("95")
        button(page, "Set split").click()
        expect(page.get_by_role("alert")).to_contain_text("add up to 100")
        page.get_by_label("Share of v2").fill("5")
        button(page, "Set split").click()
        expect(button(page, "End split")).to_be_visible()
        assert records() == [("UP", 95), ("UP", 5)]
        look(page, "split")
    with team.page("alice", "/services/default/shop/1") as page:
        button(page, "Drain host…").click()
        button(page, "Confirm").click()
        expect(page.locator(".warning")).to_contain_text("would be left of default/db")
        look(page, "question")
        button(page, "Confirm").click()
        expect(button(page, "End drain")).to_be_visible()
        assert records() == [("DRAINING", 95), ("UP", 5)]
        look(page, "drained")
        button(page, "End drain").click()
        expect(page.locator(".warning")).to_contain_text("Host 10.0.0.1, in all namespaces")
    with team.page("reader", "/services/default/shop") as page:
        expect(page.get_by_text("Host 10.0.0.1")).to_be_visible()
        expect(button(page, "End drain")).to_have_count(0)


def test_split_does_not_replace_one_that_the_page_did_not_show(harness):
    team = Team(harness)
    for number in (1, 2):
        team.register(f"shop/{number}", f"10.0.0.{number}", version=f"v{number}")
    with team.page("alice", "/services/default/shop") as page:
        for version in ("v1", "v2"):
            page.get_by_label(f"Share of {version}").fill("50")
        team.cluster.cli("split", "shop", "v1=100")
        button(page, "Set split").click()
        expect(page.get_by_role("alert")).to_contain_text("somebody else has changed the rule")
        expect(page.get_by_label("Share of v1")).to_have_value("100")
        page.route("**/ListRules", lambda route: route.abort())
        team.cluster.cli("split", "shop", "v2=100")
        with page.expect_response("**/ClearRule") as cleared:
            button(page, "End split").click()
        assert cleared.value.status == 400
    assert team.call("GET", "/v1/services/shop/2")["instance"]["share"] == 100
