"""Lost services, watchers, the search and remote datacenters in the web UI."""

import re
from contextlib import closing

import pytest
from playwright.sync_api import expect

from clients.support import EventStream, request
from clients.ui_browser import new_page, rows, visit
from datacenters.sites import Sites
from prove.client import instance_key
from prove.logs import REJECTED_CALL_LOGS, STALE_REMOTE_LOGS
from prove.stubs import pb

from .ui_support import Team, button, require_usable, unavailable

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS)]


@pytest.fixture(scope="module")
def team(module_harness):
    return Team(module_harness)


def test_lost_service_has_watchers_and_only_a_writer_dismisses_it(team):
    for service in ("db", "mail"):
        team.register(f"{service}/a", "fd00::7", "namespace=shop&ttl=1s")
    watch = EventStream(team.server, "/v1/services/db?namespace=shop", team.headers("deployer"))
    with closing(watch), team.page("reader", "/services/shop") as page:
        expect(unavailable(page)).to_have_text("2")
        expect(button(page, "Dismiss…")).to_have_count(0)
        page.get_by_role("searchbox").fill("db [fd00::7]:80")
        expect(rows(page)).to_have_text(["db"])
        rows(page).click()
        expect(page.locator(".title .status")).to_have_text("Lost")
        expect(page.locator(".watchers li")).to_contain_text(["deployer127.0.0.11 watch on n1", "reader"])
        expect(button(page, "Dismiss…")).to_have_count(0)
        require_usable(page, "a lost service")
    with team.page("alice", "/services/shop") as page:
        button(page, "Dismiss…").first.click()
        expect(page.get_by_role("alert")).to_have_text("Dismiss shop/db?")
        require_usable(page, "the lost services")
        button(page, "Dismiss").click()
        expect(rows(page)).to_have_text(["mail"])
        rows(page).click()
        expect(page.locator(".title .status")).to_have_text("Lost")
        button(page, "Dismiss…").click()
        button(page, "Dismiss").click()
        expect(page.locator(".changes li")).to_contain_text(["Dismissed by alice", "Outage began: lease expired"])
    assert team.call("GET", "/v1/lost?namespace=shop")["services"] == []


def test_removal_names_the_claimed_caller_and_the_token(team):
    team.register("retired/a", "10.3.0.1")
    removal = pb.DeregisterRequest(key=instance_key("retired", "a"))
    team.server.node.registry.Deregister(removal, metadata=[("roster-on-behalf-of", "bob")])
    with team.page("reader", "/services/default/retired") as page:
        expect(page.locator(".changes")).to_contain_text(re.compile("Deregistered by bob via admin.*0 instances left"))
        expect(page.locator(".title .status")).to_have_count(0)


def test_search_finds_addresses_ids_and_tags(team):
    markup = "<img/id=injected>"
    team.register("cart/first", "10.1.0.12", tags=["Canary"])
    team.register("pay/second", "10.1.0.1", "namespace=prod&permanent", tags=[markup])
    with team.page("reader", "/services") as page:
        for query, names in (
            ("cart", ["cart"]),
            (" 10.1.0.1 ", ["second", "first"]),
            ("10.1.0.12:80", ["first"]),
            ("SECOND", ["second"]),
            ("cart/first", ["first"]),
            (markup, ["second"]),
            ("canary", ["first"]),
        ):
            page.get_by_role("searchbox").fill(query)
            expect(rows(page)).to_have_text(names)
            expect(page.locator("#injected")).to_have_count(0)
        require_usable(page, "the results of a search")
        team.call("DELETE", "/v1/services/cart/first")
        expect(page.locator("main")).to_contain_text("No matching services or instances")
        team.register("cart/third", "10.1.0.3", tags=["canary"])
        expect(rows(page)).to_have_text(["third"])
        page.get_by_role("searchbox").press("Enter")
        expect(page.locator("h1")).to_have_text("third")


@pytest.mark.expected_logs(STALE_REMOTE_LOGS)
@pytest.mark.parametrize("imports", [None, "prod/*", "prod/w*", "prod/web"])
def test_remote_datacenter_is_read_only(module_harness, imports):
    sites = Sites(module_harness, imports=imports, max_age="8s")
    with closing(sites.start()), new_page(module_harness, requests_may_fail=True) as page:
        east = sites.east.server
        sites.east.add("prod/web/a", address="10.1.0.1")
        for id in "ab":
            sites.west.add(f"prod/web/{id}", address="10.2.0.1")
        token = sites.east.cluster.create_token("alice", "--write", "*")
        page.add_init_script(f"sessionStorage.setItem('roster-token', '{token}')")
        visit(page, east, "/services", "1 up")
        page.get_by_label("Datacenter").select_option("west")
        expect(page.locator(".figures")).to_contain_text("2 up")
        expect(page.locator("tbody .status")).to_have_text(["Healthy"])
        rows(page).click()
        expect(rows(page)).to_have_text(["a", "b"])
        if imports:
            return
        expect(page.locator("main")).to_contain_text("xds:///prod/web@west")
        require_usable(page, "a remote service")
        rows(page).first.click()
        expect(page.locator(".facts")).to_contain_text("10.2.0.1")
        expect(page.locator("main button")).to_have_count(0)
        page.keyboard.press("Escape")
        page.get_by_label("Datacenter").select_option("")
        expect(rows(page)).to_have_text(["a"])

        visit(page, east, "/services/prod/web?dc=';x", "This node has no mirror of ';x")
        visit(page, east, "/services?dc=west&q=10.2.0", "10.2.0.1")
        request(sites.west.server, "DELETE", "/v1/services/web/a?namespace=prod").ok()
        expect(rows(page)).to_have_text(["b"])
        sites.link.cut()
        expect(page.locator(".mirror .status")).to_have_text("Expired")
        expect(page.locator("main")).to_contain_text("The mirror has expired")
