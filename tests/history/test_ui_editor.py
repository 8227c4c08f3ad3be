"""Creating, editing, deleting and rolling back keys in the web UI."""

from base64 import b64decode

import pytest
from playwright.sync_api import expect

from clients.ui_browser import rows, visit
from programs.consul_support import start_agent
from prove.logs import REJECTED_CALL_LOGS

from .ui_support import EDITS, Team, button, confirm, edit, expect_diff, require_usable, value_box

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS)]

MARKUP = '</textarea>"><img id=injected src=x>?#%'
VALUE_MAX_BYTES = 3 << 19


@pytest.fixture(scope="module")
def team(module_harness):
    return Team(module_harness)


@pytest.fixture
def page(team):
    with team.page("alice", "/keys?q=config/") as page:
        yield page


def open_key(team, page, key):
    visit(page, team.server, f"/keys/{key}", key)


def load_file(page, data):
    page.get_by_label("Load a file").set_input_files({"name": "value", "mimeType": "text/plain", "buffer": data})


def test_create_delete_and_bring_back(team, page):
    key = f"config/ä{MARKUP}".encode() + b"\xff"
    team.put("config/taken", "theirs")
    page.get_by_role("link", name="New key").click()
    name = page.get_by_role("textbox", name="Key")
    expect(name).to_have_value("config/")
    value_box(page).fill(MARKUP)
    for wrong, error in (("", "Enter the name"), ("config/a ", "ends with a space"), ("other", "may not write")):
        name.fill(wrong)
        button(page, "Review changes").click()
        expect(page.get_by_role("alert")).to_contain_text(error)
    require_usable(page, "the editor")
    name.fill("config/taken")
    button(page, "Review changes").click()
    button(page, "Save").click()
    expect(page.get_by_role("alert")).to_have_text("Conflict: this key already exists.")
    button(page, "Keep editing").click()
    name.fill(rf"config/ä{MARKUP}\xff")
    button(page, "Review changes").click()
    expect_diff(page, [], [MARKUP])
    expect(page.locator("#injected")).to_have_count(0)
    confirm(page)
    assert (team.value(key), team.value("config/taken")) == (MARKUP.encode(), b"theirs")

    button(page, "Delete…").click()
    expect_diff(page, [MARKUP], [])
    confirm(page, "Delete")
    assert team.value(key) is None
    page.get_by_role("button", name="Roll back").click()
    confirm(page, "Roll back")
    expect(rows(page)).to_have_text(["Version 1", "Deleted", "Version 1"])
    assert team.value(key) == MARKUP.encode()


def test_rollback_skips_versions_with_the_current_value(team, page):
    for value in (b"good", b"bad", b"bad"):
        team.put("config/repeated", value)
    open_key(team, page, "config/repeated")
    page.get_by_role("button", name="Roll back").click()
    confirm(page, "Roll back")
    assert team.value("config/repeated") == b"good"


def test_edits_keep_the_other_bytes(team, page):
    for number, (before, typed, after) in enumerate(EDITS):
        key = f"config/bytes-{number}"
        team.put(key, before)
        open_key(team, page, key)
        button(page, "Edit").click()
        button(page, "Review changes").click()
        expect(page.locator(".editor h2")).to_have_text("Nothing to save")
        button(page, "Cancel").click()
        edit(page, typed)
        confirm(page)
        assert team.value(key) == after
        # Compaction leaves only the cluster's versions, which the page decodes itself.
        team.call("POST", "/v3/kv/compaction", {"revision": team.put("other", "")})
        page.reload()
        page.get_by_role("button", name="Roll back").click()
        confirm(page, "Roll back")
        assert team.value(key) == before


def test_invalid_and_large_values(team, page):
    team.put("config/file", b"\xff")
    open_key(team, page, "config/file")
    edit(page, "f f")
    expect(page.get_by_role("alert")).to_contain_text("two hex digits")
    value_box(page).fill("ff")
    button(page, "Text").click()
    expect(page.get_by_role("alert")).to_contain_text("binary")
    load_file(page, bytes(VALUE_MAX_BYTES + 1))
    expect(page.get_by_role("alert")).to_contain_text("the limit is 1.5")
    data = bytes(range(256)) * 40
    load_file(page, data)
    expect(page.get_by_role("alert")).to_have_count(0)
    button(page, "Review changes").click()
    confirm(page)
    assert team.value("config/file") == data

    largest = [b"%15d\n" % number * (VALUE_MAX_BYTES // 16) for number in range(3)]
    revisions = [team.put("config/large", value) for value in [*largest, b"small", b"smaller"]]
    team.call("POST", "/v3/kv/compaction", {"revision": revisions[-1]})
    open_key(team, page, "config/large")
    page.get_by_role("link", name="Version 1").click()
    button(page, f"Roll back to revision {revisions[0]}…").click()
    confirm(page, "Roll back")
    assert team.value("config/large") == largest[0]


def test_conflict_loses_neither_change(team, page):
    key = "config/contested"
    team.put(key, "old")
    open_key(team, page, key)
    edit(page, "mine")
    revision = team.put(key, "theirs")
    button(page, "Save").click()
    expect(page.locator(".editor .warning")).to_contain_text(f"written by deployer at revision {revision}")
    expect_diff(page, ["old", "theirs"], ["theirs", "mine"])
    require_usable(page, "a conflict")
    assert team.value(key) == b"theirs"
    team.delete(key)
    button(page, "Save anyway").click()
    expect(page.locator(".editor .warning")).to_contain_text("deleted by deployer")
    confirm(page, "Save anyway")
    assert team.value(key) == b"mine"

    for verb in ("Delete", "Roll back"):
        page.get_by_role("button", name=verb).click()
        team.put(key, verb)
        button(page, verb).click()
        expect(page.get_by_role("alert")).to_have_text("Conflict: somebody else was faster.")
        assert team.value(key) == verb.encode()
        button(page, "Cancel").click()


def test_draft_outlasts_shortcuts_navigation_and_a_lost_response(team, page):
    def lose_response(route):
        route.fetch()
        route.abort()

    open_key(team, page, "config/draft")
    button(page, "Create").click()
    expect(value_box(page)).to_be_focused()
    for key in ("a", "/", "Enter", "b", "ArrowUp", "Home", "c", "Escape"):
        page.keyboard.press(key)
    visit(page, team.server, "/cluster", "config/*")
    page.go_back()
    expect(value_box(page)).to_have_value("ca/\nb")
    button(page, "Review changes").click()
    page.route("**/v3/kv/txn", lose_response, times=1)
    button(page, "Save").click()
    expect(page.locator(".editor .warning")).to_contain_text("may still take effect")
    button(page, "Save").click()
    expect(page.get_by_role("alert")).to_have_text("This change has already been made.")
    assert team.call("GET", "/v1/key?key=config/draft")["current"]["version"] == "1"


def test_edit_keeps_lease_and_consul_attributes(team, page):
    token_file = team.harness.new_dir("agent-token") / "token"
    token_file.write_text(team.cluster.token)
    consul = start_agent(team.harness, team.cluster, "--keys", "--token-file", token_file)
    consul.headers = {"X-Consul-Token": team.tokens["deployer"]}
    session = consul.call("PUT", "session/create", {"TTL": "600s"}).ok()["ID"]
    for key, query, text in (
        ("config/flagged", "flags=42", "by deployer"),
        ("config/locked", f"flags=42&acquire={session}", "while a key has a lease"),
    ):
        consul.put(f"kv/{key}?{query}", b"old")
        lease = team.call("GET", f"/v1/key?key={key}")["current"]["leaseId"]
        visit(page, team.server, f"/keys/{key}", text)
        edit(page, "new")
        confirm(page)
        [entry] = consul.get(f"kv/{key}")
        assert (b64decode(entry["Value"]), entry["Flags"]) == (b"new", 42)
        assert team.call("GET", f"/v1/key?key={key}")["current"]["leaseId"] == lease
    assert entry["Session"] == session


def test_buttons_follow_the_grants(team, page):
    for value in "ab":
        team.put("config/shown", value)
        team.put("plain", value)
    visit(page, team.server, "/keys/plain", "the cluster setting versioned-keys")
    expect(page.locator("main button")).to_have_count(0)
    with team.page("reader", "/keys") as reader:
        for route, text in (
            ("/keys", "plain"),
            ("/keys/config/shown", "by deployer"),
            ("/keys/config/missing", "doesn't exist"),
            ("/new-key", "sign in with a token that may write"),
        ):
            visit(reader, team.server, route, text)
            expect(reader.locator("main .button, textarea")).to_have_count(0)
