"""Tests the web UI in Chromium.

    scripts/test-clients ui                  runs the checks
    scripts/test-clients ui --screenshots    replaces the screenshots in docs/images instead
"""

from __future__ import annotations

import re
import time
from contextlib import closing

from playwright.sync_api import expect

from prove.checks import assert_equal, check, poll, require
from prove.client import batch_register, grant_lease, new_instance
from prove.cluster import Server
from prove.logs import NO_QUORUM_LOGS, OPEN_CLUSTER_LOGS

from .etcd_keys import Keys
from .support import request, start_tls_cluster, url
from .ui_browser import (
    PHONE,
    frame_watcher,
    new_page,
    painted_at,
    rendering_limit,
    require_accessible,
    rows,
    set_hidden,
    visit,
    within,
)
from .ui_sample import SCREENS, sample_node

MAX_ROWS = 1000
RECORD = {"address": "10.0.0.1"}
SERVICES_STREAM = re.compile(r"/v1/services\?")


def scratch_cluster(harness):
    """Returns a cluster that checks may fill and damage."""
    cluster = harness.fixture("scratch", lambda: harness.new_cluster("scratch").start())
    cluster.heal()
    return cluster


# The screens


@check("screens")
def screens(harness):
    server = sample_node(harness)
    with new_page(harness) as page:
        page.goto(url(server))
        expect(rows(page).nth(3)).to_have_text("checkout")
        assert_equal(rows(page).all_inner_texts()[:3], ["thumbnails", "search", "api-gateway"], "first services")
        page.get_by_label("Namespace", exact=True).select_option("staging")
        expect(rows(page)).to_have_text(["checkout"])
        rows(page).click()
        expect(rows(page)).to_have_text(["checkout-1", "checkout-2"])

        visit(page, server, *SCREENS["service"])
        page.get_by_role("button", name="Draining").click()
        expect(rows(page)).to_have_text(["checkout-3"])
        page.get_by_role("cell", name="eu-west-1c").click()
        expect(page.locator(".timeline li")).to_contain_text(["status UP -> DRAINING", "Registered as UP"])
        page.locator("a[href^='#/leases/']").click()
        expect(rows(page)).to_have_text(["checkout-3"])

        visit(page, server, *SCREENS["cluster"])
        expect(page.locator(".member[data-role=leader] h2")).to_have_text(harness.healthy_cluster().leader().name)
        visit(page, server, "/services/default/a';b", "Page not found")


@check("accessibility")
def accessibility(harness):
    server = sample_node(harness)
    with new_page(harness, bypass_csp=True) as page:
        for name, (route, text) in SCREENS.items():
            visit(page, server, route, text)
            require_accessible(page, name)
    return f"no violations on {len(SCREENS)} screens, light and dark"


@check("theme")
def theme(harness):
    with new_page(harness, color_scheme="light") as page:
        visit(page, sample_node(harness), *SCREENS["services"])
        light_text = page.evaluate("getComputedStyle(document.body).color")
        page.get_by_role("button", name="Switch between light and dark").click()
        page.reload()
        expect(page.locator("body")).not_to_have_css("color", light_text)
        page.get_by_role("button", name="Switch between light and dark").click()
        expect(page.locator("body")).to_have_css("color", light_text)


@check("phone")
def phone(harness):
    server = sample_node(harness)
    with new_page(harness, viewport=PHONE) as page:
        for name, (route, text) in SCREENS.items():
            visit(page, server, route, text)
            width = page.evaluate("document.documentElement.scrollWidth")
            require(width <= PHONE["width"], f"the screen {name} is {width} px wide")
        label = page.locator("td").last.evaluate("cell => getComputedStyle(cell, '::before').content")
        assert_equal(label, '"TTL"', "label of the last cell")


@check("keyboard")
def keyboard(harness):
    server = sample_node(harness)
    with new_page(harness) as page:
        visit(page, server, *SCREENS["services"])
        page.keyboard.type("/check")
        expect(rows(page)).to_have_text(["checkout", "checkout"])
        page.keyboard.press("Enter")
        expect(rows(page)).to_have_count(9)
        for key in ("ArrowDown", "ArrowDown", "ArrowDown", "ArrowUp"):
            page.keyboard.press(key)
        expect(page.locator(":focus")).to_have_text("checkout-2")
        page.keyboard.press("Enter")
        expect(page.locator("h1")).to_have_text("checkout-2")
        page.keyboard.press("Escape")
        expect(rows(page)).to_have_count(9)
        page.keyboard.type("/canary")
        expect(rows(page)).to_have_text(["checkout-1"])
        page.keyboard.press("Escape")
        expect(rows(page)).to_have_count(9)


@check("updates-keep-focus")
def updates_keep_focus(harness):
    server = sample_node(harness)
    for id in "abcd":
        request(server, "PUT", f"/v1/services/focus/{id}?namespace=test&permanent", RECORD).ok()
    with new_page(harness) as page:
        visit(page, server, "/services/test/focus", "4 of 4 instances up")
        rows(page).last.focus()
        request(server, "PATCH", "/v1/services/focus/d?namespace=test", {"status": "DOWN"}).ok()
        request(server, "DELETE", "/v1/services/focus/a?namespace=test").ok()
        expect(rows(page)).to_have_text(["d", "b", "c"])
        expect(page.locator(":focus")).to_have_text("d")


@check("html-is-text")
def html_is_text(harness):
    server = sample_node(harness)
    markup = '"><img id=injected src=x onerror=alert(1)>'
    record = {**RECORD, "version": markup, "tags": [markup], "metadata": {"note": markup}}
    request(server, "PUT", "/v1/services/markup/a?namespace=test&permanent", record).ok()
    with new_page(harness) as page:
        for route, occurrences in (("/services/test/markup", 2), ("/services/test/markup/a", 3)):
            visit(page, server, route, "Registered")
            expect(page.get_by_text(markup, exact=True)).to_have_count(occurrences)
            expect(page.locator("#injected")).to_have_count(0)


@check("nothing-hidden")
def rows_hide_nothing(harness):
    server = sample_node(harness)
    tags = [letter * 40 for letter in "abcde"]
    record = {**RECORD, "version": "1\u202e2", "tags": tags}
    request(server, "PUT", f"/v1/services/tagged/{'i' * 60}?namespace=test&permanent", record).ok()
    for options in ({}, {"viewport": PHONE}):
        with new_page(harness, **options) as page:
            visit(page, server, "/services/test/tagged", "Registered")
            expect(page.locator("tbody .tag")).to_have_text([*tags[:2], "+3"])
            for tag in page.locator("tbody .tag").all():
                tag.scroll_into_view_if_needed()
                expect(tag).to_be_in_viewport(ratio=0.9)
            expect(page.get_by_title(r"1\u{202e}2")).to_have_text(r"1\u{202e}2")
            require("\u202e" not in page.content(), "the page contains a bidirectional control character")


@check("late-lease")
def late_lease(harness):
    server = sample_node(harness)
    with new_page(harness, requests_may_fail=True) as page:
        visit(page, server, "/leases?status=late", "No late leases")
        request(server, "PUT", "/v1/services/silent/a?namespace=test&ttl=10s", RECORD).ok()
        expect(page.locator("tbody tr")).to_contain_text([re.compile("Late.*test/silent/a")])
        expect(rows(page)).to_have_count(1)
        page.get_by_role("link", name="test/silent/a").click()
        expect(page.locator(".timeline li").first).to_contain_text("Outage began: lease expired")
        expect(page.locator("main")).to_contain_text("This instance isn't registered")
    request(server, "DELETE", "/v1/lost/silent?namespace=test").ok()


@check("hidden-tab")
def hidden_tab(harness):
    server = sample_node(harness)

    def is_stream(sent):
        return sent.headers.get("accept") == "text/event-stream"

    header = request(server, "PUT", "/v1/services/hidden/a?namespace=test&permanent", RECORD).ok()["header"]
    with new_page(harness) as page:
        visit(page, server, "/services/test/hidden", "1 of 1 instance up")
        with page.expect_event("requestfailed", is_stream):
            set_hidden(page, True)
        request(server, "PUT", "/v1/services/hidden/b?namespace=test&permanent", RECORD).ok()
        with page.expect_request(is_stream) as resumed:
            set_hidden(page, False)
        position = f"{header['clusterId']}:{header['revision']}"
        assert_equal(resumed.value.headers.get("last-event-id"), position, "Last-Event-ID")
        expect(rows(page)).to_have_text(["a", "b"])


@check("loading-and-empty")
def loading_and_empty(harness):
    server = scratch_cluster(harness)["n1"]
    with new_page(harness, requests_may_fail=True) as page:
        held: list = []
        page.route(SERVICES_STREAM, lambda route: held.append(route))
        visit(page, server, "/services", "Loading")
        page.route(SERVICES_STREAM, lambda route: route.abort())
        for route in held:
            route.abort()
        expect(page.get_by_role("alert")).to_have_text("This page failed to load.")
        page.unroute(SERVICES_STREAM)
        expect(page.locator("main")).to_contain_text("No services yet")
        expect(page.get_by_role("alert")).to_have_count(0)

        page.context.grant_permissions(["clipboard-read"])
        page.get_by_role("button", name="Copy").click()
        shell = harness.new_process("copied-command")
        shell.spawn(["sh", "-c", page.evaluate("navigator.clipboard.readText()")])
        assert_equal(shell.wait(15), 0, "exit code of the copied command")
        expect(rows(page)).to_have_text(["hello"])
        request(server, "DELETE", "/v1/services/hello/a").ok()
        expect(page.locator("main")).to_contain_text("No services yet")
        require_accessible(page, "the empty screen")


# Failures


@check("outdated")
def outdated(harness):
    server = sample_node(harness)
    with new_page(harness, requests_may_fail=True) as page:
        visit(page, server, *SCREENS["services"])
        page.route(SERVICES_STREAM, lambda route: route.abort())
        # This makes the page open a new stream.
        set_hidden(page, True)
        set_hidden(page, False)
        expect(page.locator(".warning")).to_contain_text(re.compile(r"outdated\. The last update was \d+\ss ago"))
        expect(rows(page).first).to_have_text("thumbnails")
        page.unroute(SERVICES_STREAM)
        expect(page.get_by_role("alert")).to_have_count(0)


@check("new-leader")
def new_leader(harness):
    since_kill = []

    def attempt():
        cluster = scratch_cluster(harness)
        old, observer = cluster.leader(), cluster.follower()
        shown = "document.querySelector('.member[data-role=leader] h2')?.textContent"
        with new_page(harness) as page:
            visit(page, observer, *SCREENS["cluster"])
            expect(page.locator(".member[data-role=leader] h2")).to_have_text(old.name)
            page.evaluate(frame_watcher(f"![undefined, '{old.name}'].includes({shown})"))
            killed_at = time.time()
            old.kill()
            poll("a new leader is elected", lambda: observer.node.status().leader not in ("", old.name), 15, 0.01)
            elected_at = time.time()
            shown_at = painted_at(page, "a new leader")
            expect(page.locator(".member[data-role=leader] h2")).to_have_text(cluster.leader().name)
            expect(page.locator(".member[data-role=unreachable] h2")).to_have_text(old.name)
        since_kill.append(shown_at - killed_at)
        return shown_at - elected_at

    return f"{within(1, 'shown', attempt)} from the election, {since_kill[-1] * 1000:.0f} ms from the kill"


@check("no-quorum", expected_logs=NO_QUORUM_LOGS)
def no_quorum(harness):
    def attempt():
        cluster = scratch_cluster(harness)
        survivor = cluster.leader()
        request(survivor, "PUT", "/v1/services/web/a?ttl=600s", RECORD).ok()
        keys = Keys(survivor)
        keys.put("claimed/owner", "by me", keys.grant())
        with new_page(harness) as page:
            visit(page, survivor, "/services", "web")
            expect(page.get_by_role("alert")).to_have_count(0)
            page.evaluate(frame_watcher("document.querySelector('[role=alert]')?.textContent === 'No quorum.'"))
            killed_at = time.time()
            for server in cluster.others(survivor.name):
                server.kill()
            duration = painted_at(page, "that there is no quorum") - killed_at
            page.reload()
            expect(rows(page)).to_have_text(["web"])
            visit(page, survivor, "/services/default/web", "1 of 1 instance up")
            visit(page, survivor, "/services/default/web/a", "On time")
            visit(page, survivor, "/leases", "web/a")
            for route in ("/keys?view=flat", "/keys/claimed/owner", "/locks", "/locks/claimed/owner"):
                visit(page, survivor, route, "by me")
            visit(page, survivor, *SCREENS["cluster"])
            expect(page.locator(".warning")).to_contain_text(re.compile(r"No quorum.* for \d+\ss"))
            require_accessible(page, "the cluster without a quorum")
            cluster.heal()
            expect(page.get_by_role("alert")).to_have_count(0)
        return duration

    return within(5, "shown", attempt) + "; all screens still load"


@check("alarms")
def alarms(harness):
    """Only the leader raises this alarm, but a follower's pages must show it."""
    cluster = scratch_cluster(harness)
    observer, victim = cluster.others(cluster.leader().name)
    with new_page(harness, bypass_csp=True) as page:
        notice = page.locator(".alarm-notice")
        visit(page, observer, "/leases", "Leases")
        expect(notice).to_have_count(0)
        victim.kill()
        expect(notice).to_contain_text(f"1 alarm. {victim.name} is not responding to the leader")
        notice.get_by_role("link", name="What to do").click()
        expect(page.locator(".alarms li")).to_contain_text([re.compile("MEMBER_UNREACHABLE.*What to do: Start the")])
        require_accessible(page, "the cluster with an alarm")
        page.set_viewport_size(PHONE)
        require(page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], "the alarm is too wide")
        cluster.heal()
        expect(notice).to_have_count(0)
        expect(page.locator("main")).to_contain_text("Healthy")


@check("kept-instances")
def service_with_kept_instances_is_degraded(harness):
    with closing(harness.new_cluster("kept", size=1).start()) as cluster, new_page(harness) as page:
        server, instances = cluster["n1"], [new_instance("web", name) for name in "abc"]
        cluster.cli("cluster", "settings", "default:expiry-guard=30%", "default:instances=50")
        batch_register(server.node, instances, lease=grant_lease(server.node, 2).lease.lease_id)
        visit(page, server, "/services", "web")
        expect(page.locator("main tbody tr")).to_contain_text([re.compile("3 kept.*Degraded")], timeout=20_000)
        require_accessible(page, "the services with kept instances")
        visit(page, server, "/services/default/web", "Degraded")
        visit(page, server, "/cluster", "Settings")
        expect(page.locator("main")).to_contain_text(re.compile(r"Quota of default\s*50 instances"))
        expect(page.locator("main")).to_contain_text(re.compile(r"Expiry guard of default\s*30\s%, keeps for 15m"))


@check("unreachable-node")
def unreachable_node(harness):
    cluster = scratch_cluster(harness)
    server = cluster.follower()
    other = cluster.others(server.name)[0]
    route = "/services/default/cache"
    request(server, "PUT", "/v1/services/cache/a?permanent", RECORD).ok()
    with new_page(harness, requests_may_fail=True) as page:
        visit(page, server, route, "1 of 1 instance up")
        server.kill()
        expect(page.get_by_role("alert")).to_have_text(f"{server.name} is unreachable.")
        expect(page.locator(".warning")).to_contain_text(re.compile(r"The last update was \d+\ss ago"))
        link = page.get_by_role("link", name=f"Try {other.name}")
        expect(link).to_have_attribute("href", url(other, f"/ui/#{route}"))
        expect(rows(page)).to_have_text(["a"])

        request(other, "PUT", "/v1/services/cache/b?permanent", RECORD).ok()
        cluster.heal()
        expect(rows(page)).to_have_text(["a", "b"])
        expect(page.get_by_role("alert")).to_have_count(0)


# Large registries


def register_all(server, instances: list) -> None:
    """Registers any number of permanent instances."""
    for start in range(0, len(instances), 1000):
        batch_register(server.node, instances[start : start + 1000], timeout=30)


@check("learner-over-https", expected_logs=OPEN_CLUSTER_LOGS)
def learner_over_https(harness):
    cluster, tls_flags = start_tls_cluster(harness)
    learner = cluster.servers["n4"] = Server(cluster, "n4")
    learner.start(initial_cluster=None, join=f"127.0.0.1:{cluster['n1'].peer_port}", **tls_flags)
    cluster.wait_ready()
    request(learner, "PUT", "/v1/services/web/a?permanent", RECORD).ok()
    origin = f"https://{cluster['n1'].client_address}"
    with new_page(harness, ignore_https_errors=True) as page:
        page.goto(f"{origin}/ui/#/services/default/web")
        expect(page.locator("main")).to_contain_text(f"curl '{origin}/v1/services/web")
        page.goto(f"{origin}/ui/#/cluster")
        card = page.locator(".member[data-role=learner]")
        expect(card.get_by_role("link")).to_have_attribute("href", f"https://{learner.client_address}/ui/#/cluster")
        learner.kill()
        expect(page.locator(".member[data-role=unreachable]")).to_contain_text("learner")
        for text in ("MEMBER_UNREACHABLE", "can lose 1 node", "3 of 3", "a quorum needs 2"):
            expect(page.locator("main")).to_contain_text(text)
    cluster.close()


@check("many-services")
def many_services(harness):
    server = scratch_cluster(harness).leader()
    register_all(server, [new_instance(f"service-{number:04}", "a") for number in range(1000)])
    # The attempts share a tab, so only the first one includes the time that Chromium takes to start a process for it.
    with new_page(harness) as page:
        page.add_init_script(frame_watcher(f"document.querySelectorAll('tbody tr').length === {MAX_ROWS}"))

        def attempt():
            page.goto(url(server, "/ui/"), wait_until="commit")
            return painted_at(page, "1,000 services") - page.evaluate("performance.timeOrigin") / 1000

        return within(rendering_limit(harness, 1), "1,000 services shown", attempt)


@check("many-instances")
def many_instances(harness):
    server = scratch_cluster(harness).leader()
    register_all(server, [new_instance("large", f"i-{number:05}") for number in range(10_000)])
    # These instances sort after the last rendered row. Each moves to the top when its status becomes DOWN.
    ids = (f"i-{number:05}" for number in range(9_999, 0, -1))
    with new_page(harness) as page:
        visit(page, server, "/services/default/large", "Showing the first 1,000 of 10,000 instances")
        page.get_by_role("searchbox").fill("i-05000")
        expect(rows(page)).to_have_text(["i-05000"])
        page.keyboard.press("Escape")
        expect(rows(page)).to_have_count(MAX_ROWS)

        def attempt():
            id = next(ids)
            page.evaluate(frame_watcher(f"document.querySelector('.row-link').textContent === '{id}'"))
            sent_at = time.time()
            request(server, "PATCH", f"/v1/services/large/{id}", {"status": "DOWN"}).ok()
            return painted_at(page, f"{id} in the first row") - sent_at

        return within(rendering_limit(harness, 0.2), "a change among 10,000 instances shown", attempt)
