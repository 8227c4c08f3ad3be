"""The web UI states what the node knows, acts on what it showed, and tells a valid token from a wrong one."""

import re

import pytest
from playwright.sync_api import expect

from clients.support import request
from clients.ui_browser import new_page, rows, visit
from history.cli_support import Cli
from prove.checks import poll
from prove.logs import NO_QUORUM_LOGS, REJECTED_CALL_LOGS

from .api_support import TIMEOUT_S
from .ui_support import Team, button, confirm, edit

pytestmark = [
    pytest.mark.full,
    pytest.mark.expected_logs(
        REJECTED_CALL_LOGS | {"kind=TOKEN_EXPIRING": "some tokens last for seconds"}
    ),
]


@pytest.fixture(scope="module")
def team(module_harness):
    return Team(module_harness)


def sign_in(page, token):
    page.get_by_label("Token", exact=True).fill(token)
    page.keyboard.press("Enter")


def test_search_finds_a_tag_that_is_also_in_the_name_of_the_service(team):
    team.register("queue/first", "10.0.0.1", tags=["eu-west"])
    team.register("billing/second", "10.0.0.2", tags=["eu-west"])
    with team.page("reader", "/services/?q=eu") as page:
        expect(page.locator(".matches .row-link")).to_have_text(["second", "first"])


def test_leases_show_their_keys_and_exact_ttls(team):
    Cli(team.cluster, team.tokens["deployer"]).put(
        "locks/deploy", b"me", "--ttl", "3h59m"
    )
    lease = team.call("POST", "/v3/kv/range", {"key": "bG9ja3MvZGVwbG95"})["kvs"][0][
        "lease"
    ]
    with team.page("reader", "/leases") as page:
        for query in ("locks/deploy", lease, f"{int(lease):x}"):
            page.get_by_role("searchbox").fill(query)
            expect(page.locator("tbody tr")).to_have_text(
                [re.compile("locks/deploy1 key.*3h59m$")]
            )


def test_question_does_not_apply_to_a_successor(team):
    team.register("web/a", "10.0.0.1", incarnation=1)
    with team.page("alice", "/services/default/web/a") as page:
        button(page, "Deregister…").click()
        # The page doesn't learn of the successor before the click.
        page.route("**/v1/services/web/a?*stale*", lambda route: route.abort())
        team.register("web/a", "10.0.0.1", incarnation=2)
        button(page, "Deregister").click()
        expect(page.locator("main")).to_contain_text("It wasn't deregistered")
        page.unroute_all()
        expect(page.locator(".facts").first).to_contain_text("Incarnation2")
        button(page, "Deregister…").click()
        team.register("web/a", "10.0.0.1", incarnation=3)
        expect(button(page, "Deregister")).to_have_count(0)
    assert team.call("GET", "/v1/services/web/a")["instance"]["incarnation"] == "3"


def test_draft_outlasts_its_token(team):
    team.put("config/draft", "old")
    team.tokens["brief"] = team.cluster.create_token(
        "brief", "--write-keys", "config/*"
    )
    with team.page("brief", "/keys/config/draft") as page:
        edit(page, "new")
        team.cluster.cli("auth", "token", "revoke", "brief")
        expect(page.locator("main")).to_contain_text("Your token is no longer valid")
        sign_in(page, team.tokens["alice"])
        confirm(page)
    assert team.value("config/draft") == b"new"


def test_failed_save_is_reported_on_another_page(team):
    team.put("config/slow", "old")
    with team.page("alice", "/keys/config/slow") as page:
        edit(page, "mine")
        held = []
        page.route("**/v3/kv/txn", lambda route: held.append(route))
        button(page, "Save").click()
        page.get_by_role("link", name="Cluster", exact=True).click()
        expect(page.locator("h1")).to_have_text("Cluster")
        team.put("config/slow", "theirs")
        held[0].continue_()
        page.get_by_role("link", name="Show it").click()
        expect(page.locator(".editor")).to_contain_text("somebody else was faster")


def test_open_cluster_refuses_a_wrong_token_and_returns_to_the_page(module_harness):
    harness = module_harness
    cluster = harness.new_cluster("open", size=1).start()
    request(
        cluster["n1"], "PUT", "/v1/services/web/a?permanent", {"address": "10.0.0.1"}
    ).ok()
    token = cluster.create_token("ann", "--write", "*")
    with new_page(harness, requests_may_fail=True) as page:
        visit(page, cluster["n1"], "/services/default/web/a", "10.0.0.1")
        page.get_by_role("link", name="Sign in to edit").click()
        sign_in(page, "hello")
        expect(page.get_by_role("alert")).to_contain_text("the token is unknown")
        sign_in(page, token)
        expect(button(page, "Drain")).to_be_visible()


def test_expiring_tokens_are_only_named_to_admins(
    module_harness,
):
    team = Team(module_harness, size=3, name="trio")
    for name in ("first", "second"):
        team.tokens[name] = team.cluster.create_token(
            name, "--read", "*", "--valid-for", "40s"
        )
    team.tokens["root"] = team.cluster.create_token("root", "--admin")

    def alarms(viewer):
        members = request(
            team.cluster["n2"], "GET", "/v1/cluster", None, team.headers(viewer)
        ).ok()["members"]
        return [alarm["text"] for it in members for alarm in it["status"]["alarms"]]

    def use_tokens():
        for name, node in (("first", "n1"), ("second", "n3")):
            request(team.cluster[node], "GET", "/v1/caller", None, team.headers(name))
        return len(alarms("root")) == 2

    with team.page("root", "/cluster", "n2") as page:
        poll("both nodes raise an alarm", use_tokens, TIMEOUT_S)
        assert set(alarms("reader")) == {
            "tokens that are still needed expire soon; an admin sees the details"
        }
        expect(page.locator(".alarms li")).to_contain_text(["first", "second"])


@pytest.mark.expected_logs(REJECTED_CALL_LOGS | NO_QUORUM_LOGS | {"kind=TOKEN_EXPIRING": "the token lasts for seconds"})
def test_token_that_expires_without_a_quorum_takes_its_data_along(module_harness):
    team = Team(module_harness, size=3, name="cut-off")
    team.put("config/secret", "hunter2")
    with team.page("reader", "/keys/config/secret") as page:
        page.get_by_role("button", name="Sign out").click()
        sign_in(page, team.cluster.create_token("brief", "--read-keys", "*", "--valid-for", "15s"))
        expect(page.locator("main")).to_contain_text("hunter2")
        for name in ("n2", "n3"):
            team.cluster[name].kill()
        expect(page.locator("main")).to_contain_text("Your token has expired", timeout=45_000)
        expect(page.locator("body")).not_to_contain_text(re.compile("hunter2|failed"))
        sign_in(page, team.tokens["reader"])
        expect(page.get_by_role("alert")).to_have_text("No quorum.")
        expect(page.get_by_role("link", name="Try n2")).to_have_count(0)


def test_key_blocks_a_lock_that_nobody_has_asked_for(team):
    team.put("migrate/version", "3")
    with team.page("reader", "/locks/migrate") as page:
        expect(page.locator("main")).to_contain_text("until the key migrate/version is deleted")
        team.delete("migrate/version")
        expect(page.locator(".heading .status")).to_have_text("Free")


def test_names_of_pods_are_whole(team, tmp_path):
    for number in range(40):
        pod = f"checkout-backend-production-7d9f8b6c5d-x2k{number:02}"
        team.register(
            f"pods/{pod}",
            f"10.0.1.{number}",
            tags=["team-payments", "canary"],
            version="2027.01.08-4f2a9c1",
        )
    with team.page("reader", "/services/default/pods") as page:
        expect(rows(page)).to_have_count(40)
        for width in (1280, 360, 320):
            page.set_viewport_size({"width": width, "height": 800})
            page.screenshot(path=tmp_path / f"pods-{width}.png")
            assert rows(page).evaluate_all(
                "links => links.every(it => it.scrollWidth <= it.clientWidth)"
            )
            assert page.evaluate("document.documentElement.scrollWidth") <= width
