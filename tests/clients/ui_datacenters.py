"""Checks the remote datacenters on the web UI's cluster screen."""

from __future__ import annotations

import re
from contextlib import closing

from playwright.sync_api import expect

from datacenters.sites import Sites
from prove.checks import check, require
from prove.runner import Harness

from .ui_browser import PHONE, new_page, require_accessible, visit


@check("datacenters", expected_logs={"alarm raised kind=REMOTE_STALE": "the check cuts the link"})
def cluster_screen_shows_each_mirror(harness: Harness) -> None:
    with closing(Sites(harness, max_age="15s", north=1)) as sites, new_page(harness, requests_may_fail=True) as page:
        sites.west.remotes.clear()
        sites.west.start()
        sites.west.add("web/w1")
        visit(page, sites.west.server, "/cluster", "Settings")
        expect(page.locator("main")).not_to_contain_text("Remote datacenters")

        sites.east.start()
        visit(page, sites.east.server, "/cluster", "n1 is in east")
        states = page.locator(".remotes .status")
        expect(states).to_have_text(["Current", "Loading"])
        west = re.compile(r"^west.*up to \d\ss.*Instances1Import")
        expect(page.locator(".remotes li")).to_have_text([west, re.compile("^north.*Error: ")])
        require_accessible(page, "the remote datacenters")
        page.set_viewport_size(PHONE)
        require(page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "the page is wider than a phone")

        sites.link.cut()
        expect(states.first).to_have_text("Stale")
        expect(states.first).to_have_text("Expired")
        visit(page, sites.east.server, "/services?dc=west", "The mirror has expired")
        expect(page.locator("main")).not_to_contain_text("Healthy")
        expect(page.get_by_role("alert")).to_have_count(0)
        sites.link.heal()
        expect(page.locator("tbody tr")).to_contain_text("Healthy")
        visit(page, sites.east.server, "/cluster", "n1 is in east")
        expect(states.first).to_have_text("Current")
        sites.east.kill()
        expect(states).to_have_text(["Unknown", "Unknown"])
