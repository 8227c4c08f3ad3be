"""Checks signing in to the web UI, the screens for refused requests, and the buttons that change an instance."""

from __future__ import annotations

import re

from playwright.sync_api import expect

from prove.checks import assert_equal, check, poll, require
from prove.client import batch_register, grant_lease, list_all, new_instance, register, select_services
from prove.logs import REJECTED_CALL_LOGS

from .support import lock_out_anonymous_callers, url
from .ui_browser import PHONE, new_page, require_accessible, rows, visit

GRANTS = ("--write", "prod/web", "--read", "prod/pay-*", "--read", "staging/*", "--read-keys", "config/*")


def cluster_requiring_tokens(harness):
    """Returns a node that requires tokens. web/a and db/a share a lease."""

    def start():
        cluster = lock_out_anonymous_callers(harness.new_cluster("closed", size=1).start())
        node = cluster["n1"].node
        instances = [new_instance("web", "a", "prod"), new_instance("db", "a", "prod")]
        batch_register(node, instances, lease=grant_lease(node, 3600).lease.lease_id)
        batch_register(node, [new_instance("pay-api", "a", "prod"), new_instance("search", "a", "staging")])
        for key in ("config/colour", "secret/password"):
            cluster.cli("kv", "put", key, "blue")
        return cluster

    return harness.fixture("closed", start)


def sign_in(page, token: str) -> None:
    page.get_by_label("Token", exact=True).fill(token)
    page.keyboard.press("Enter")


def open_with_token(page, server, route: str, token: str) -> None:
    """Opens a route, and signs in when the page asks for a token."""
    page.goto(url(server, f"/ui/#{route}"))
    sign_in(page, token)
    expect(page.get_by_role("button", name="Sign out")).to_be_visible()


def require_fits_phone(page, description: str) -> None:
    page.set_viewport_size(PHONE)
    width = page.evaluate("document.documentElement.scrollWidth")
    require(width <= PHONE["width"], f"{description} is {width} px wide")


@check("tokens-sign-in", expected_logs=REJECTED_CALL_LOGS)
def signing_in_and_out(harness):
    cluster = cluster_requiring_tokens(harness)
    server, token = cluster["n1"], cluster.create_token("alice", "--read", "*")
    with new_page(harness, requests_may_fail=True, bypass_csp=True) as page:
        urls: list = []
        page.on("request", lambda sent: urls.append(sent.url))
        page.goto(url(server, "/ui/#/services/prod/web"))
        expect(page.locator("main")).to_contain_text("This cluster requires a token")
        expect(page.locator(".warning")).to_have_count(0)
        for wrong, error in (("two wörds", "without spaces"), ("roster_wrong", "is unknown")):
            sign_in(page, wrong)
            expect(page.get_by_role("alert")).to_contain_text(error)
        require_accessible(page, "the sign-in screen")
        assert_equal(page.evaluate("sessionStorage.length"), 0, "stored items after wrong tokens")
        assert_equal(sum(sent.endswith("/v1/node") for sent in urls), 1, "attempts of a refused request")

        sign_in(page, f" {token} ")
        expect(rows(page)).to_have_text(["a"])
        expect(page.locator(".token")).to_have_text("alice")
        page.reload()
        expect(page.locator(".token")).to_have_text("alice")
        assert_equal((page.evaluate("Object.keys(localStorage)"), page.context.cookies()), (["roster-streams"], []), "lasting storage")
        require(not any(token in text for text in [*urls, page.content()]), "the token is in a URL or in the page")
        require_fits_phone(page, "the top bar with a token")

        page.get_by_role("button", name="Sign out").click()
        expect(page.locator("main")).to_contain_text("This cluster requires a token")
        assert_equal(page.evaluate("sessionStorage.length"), 0, "stored items after signing out")
        require_fits_phone(page, "the sign-in screen")


@check("tokens-revoked", expected_logs=REJECTED_CALL_LOGS)
def revocation_hides_the_page(harness):
    cluster = cluster_requiring_tokens(harness)
    with new_page(harness, requests_may_fail=True) as page:
        open_with_token(page, cluster["n1"], "/services/prod/web", cluster.create_token("bob", "--read", "*"))
        expect(rows(page)).to_have_text(["a"])
        cluster.cli("auth", "token", "revoke", "bob")
        expect(page.locator("main")).to_contain_text("Your token is no longer valid")
        expect(page.locator(".row-link, .warning, .token")).to_have_count(0)
        sign_in(page, cluster.token)
        expect(rows(page)).to_have_text(["a"])


@check("tokens-failed-request", expected_logs=REJECTED_CALL_LOGS)
def token_is_shown_after_a_failed_request(harness):
    cluster = cluster_requiring_tokens(harness)
    with new_page(harness, requests_may_fail=True) as page:
        open_with_token(page, cluster["n1"], "/services/prod/web/a", cluster.create_token("carol", *GRANTS))
        expect(page.locator(".token")).to_have_text("carol")
        page.route("**/v1/caller", lambda route: route.abort(), times=1)
        with page.expect_event("requestfailed", lambda sent: sent.url.endswith("/v1/caller")):
            page.reload()
        expect(page.locator(".token")).to_have_text("carol")
        expect(page.get_by_role("button", name="Drain", exact=True)).to_be_visible()


@check("tokens-not-allowed", expected_logs=REJECTED_CALL_LOGS)
def refusal_links_to_what_is_allowed(harness):
    cluster = cluster_requiring_tokens(harness)
    server, refusal = cluster["n1"], "The token team may not read this page"
    with new_page(harness, requests_may_fail=True, bypass_csp=True) as page:
        open_with_token(page, server, "/services", cluster.create_token("team", *GRANTS))
        expect(rows(page)).to_have_text([re.compile(name) for name in ("pay-api", "search", "web")])
        expect(page.locator("main")).to_contain_text("Only the services that you may read are listed")
        for route, link, row in (
            ("/leases", "staging/*", "search"),
            ("/keys", "config/*", "colour"),
            ("/keys/secret/password", "prod/web", "a"),
        ):
            visit(page, server, route, refusal)
            expect(page.locator(".warning")).to_have_count(0)
            page.get_by_role("link", name=link).click()
            expect(rows(page)).to_have_text([row])
        visit(page, server, "/services/prod/db", refusal)
        page.get_by_role("link", name="prod/pay-*").click()
        expect(rows(page)).to_have_text([re.compile(name) for name in ("pay-api", "web")])
        visit(page, server, "/services/prod/web/a", "read everything attached to this lease")
        visit(page, server, "/cluster", "Reachable voters")
        expect(page.locator(".warning")).to_have_count(0)
        visit(page, server, "/locks", refusal)
        require_accessible(page, "the refusal")
        require_fits_phone(page, "the refusal")


@check("tokens-deregister", expected_logs=REJECTED_CALL_LOGS)
def deregistering_needs_a_grant_and_a_confirmation(harness):
    cluster = cluster_requiring_tokens(harness)
    server, route = cluster["n1"], "/services/prod/web/b"
    register(server.node, new_instance("web", "b", "prod"), permanent=True)

    def exists():
        return ("prod", "web", "b") in list_all(server.node, select_services("web", namespace="prod"))[1]

    def button(name):
        return page.get_by_role("button", name=name, exact=True)

    with new_page(harness, requests_may_fail=True, bypass_csp=True) as page:
        open_with_token(page, server, "/services/prod/pay-api/a", cluster.create_token("owner", *GRANTS))
        expect(page.locator(".token")).to_have_text("owner")
        expect(page.locator("main")).to_contain_text("This instance can receive traffic")
        expect(page.locator("main .actions")).to_have_count(0)

        visit(page, server, route, "This instance can receive traffic")
        button("Deregister…").click()
        expect(page.get_by_role("alert")).to_have_text("Deregister b?")
        require_accessible(page, "the confirmation")
        button("Cancel").click()
        expect(page.get_by_role("alert")).to_have_count(0)
        require(exists(), "the instance was removed without a confirmation")

        path = re.compile("/v1/services/web/b")
        page.route(path, lambda route: route.abort() if route.request.method == "DELETE" else route.fallback())
        button("Deregister…").click()
        button("Deregister").click()
        expect(page.locator(".warning")).to_contain_text(re.compile("Failed to deregister.*may still take effect"))
        page.unroute(path)
        button("Deregister…").click()
        button("Deregister").click()
        expect(page.locator("main")).to_contain_text("This instance isn't registered")
        poll("the instance is gone", lambda: not exists(), 5)


@check("tokens-drain", expected_logs=REJECTED_CALL_LOGS)
def buttons_drain_and_undrain(harness):
    cluster = cluster_requiring_tokens(harness)
    server = cluster["n1"]
    register(server.node, new_instance("web", "c", "prod", address="10.0.0.3"), permanent=True)

    def is_drained():
        return list_all(server.node, select_services("web", namespace="prod"))[1]["prod", "web", "c"].HasField("drain")

    with new_page(harness, requests_may_fail=True, bypass_csp=True) as page:
        open_with_token(page, server, "/services/prod/web/c", cluster.create_token("operator", *GRANTS))
        page.get_by_role("button", name="Drain", exact=True).click()
        expect(page.locator("main")).to_contain_text("This instance is drained. Its owner reports UP.")
        require(is_drained(), "the page shows a drain that the node doesn't have")
        page.get_by_role("button", name="Undrain", exact=True).click()
        expect(page.locator("main")).to_contain_text("This instance can receive traffic")
        require(not is_drained(), "the node still has the drain")
    cluster.cli("deregister", "web/c", "--namespace", "prod")


@check("tokens-open-cluster", expected_logs=REJECTED_CALL_LOGS)
def open_cluster_has_buttons_only_with_a_token(harness):
    cluster = harness.new_cluster("open", size=1).start()
    register(cluster["n1"].node, new_instance("web", "a"), permanent=True)
    with new_page(harness, requests_may_fail=True) as page:
        with page.expect_response(re.compile("/v1/caller")):
            visit(page, cluster["n1"], "/services/default/web/a", "This instance can receive traffic")
        expect(page.locator("main .actions button")).to_have_count(0)
        page.get_by_role("link", name="Sign in", exact=True).click()
        sign_in(page, cluster.create_token("web", "--write", "web"))
        expect(page.locator(".token")).to_have_text("web")
        visit(page, cluster["n1"], "/services/default/web/a", "Deregister…")
    cluster.close()
