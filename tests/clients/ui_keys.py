"""Checks the screens of the web UI for keys and locks."""

from __future__ import annotations

import re
import time
from urllib.parse import quote

from playwright.sync_api import expect

from prove.checks import assert_equal, check

from .etcd_keys import Keys
from .support import request
from .ui_browser import (
    PHONE,
    frame_watcher,
    new_page,
    painted_at,
    rendering_limit,
    require_accessible,
    rows,
    visit,
    within,
)
from .ui_sample import SCREENS, sample_node

PAGE_SIZE = 200

# Compares diff.js with the textbook algorithm on all pairs of short lists, and returns the pairs that it gets wrong.
_CHECK_DIFFS = """async () => {
  const { diffLines } = await import("./diff.js");
  const lists = Array.from({ length: 127 }, (_, number) => [...(number + 1).toString(2).slice(1)]);
  const common = (a, b) => !a.length || !b.length ? 0
    : a[0] === b[0] ? 1 + common(a.slice(1), b.slice(1)) : Math.max(common(a.slice(1), b), common(a, b.slice(1)));
  return lists.flatMap((a) => lists.map((b) => [a, b])).filter(([a, b]) => {
    const lines = diffLines(a, b);
    const without = (kind) => String(lines.filter((line) => line.kind !== kind).map((line) => line.text));
    return without("added") !== String(a) || without("removed") !== String(b) ||
      lines.length !== a.length + b.length - common(a, b);
  }).slice(0, 3);
}"""


def expect_diff(page, removed: list, added: list) -> None:
    expect(page.locator("del")).to_have_text(removed)
    expect(page.locator("ins")).to_have_text(added)


@check("keys-browse")
def browse(harness):
    server = sample_node(harness)
    keys = Keys(server)
    keys.put_all(["test/browse/a/1", "test/browse/a/2", "test/browse/b"], "first")
    with new_page(harness) as page:
        visit(page, server, *SCREENS["keys"])
        page.keyboard.type("/test/bro")
        expect(rows(page)).to_have_text(["browse/"])
        page.keyboard.press("Enter")
        expect(page.locator("tbody tr")).to_contain_text([re.compile("^a/2 keys"), re.compile("^bfirst")])
        keys.put("test/browse/b", "second")
        keys.put("test/browse/c", lease=keys.grant())
        expect(page.locator("tbody tr")).to_contain_text(["a/", "second", "leased"])
        page.get_by_role("button", name="All keys").click()
        expect(rows(page)).to_have_text([f"test/browse/{name}" for name in ("a/1", "a/2", "b", "c")])
        rows(page).last.click()
        expect(page.locator("main")).to_contain_text("On time")
        page.locator("main a[href^='#/leases/']").click()
        expect(rows(page)).to_have_text(["test/browse/c"])
        page.go_back()
        expect(page.locator("h1")).to_have_text("test/browse/c")
        page.keyboard.press("Escape")
        expect(rows(page)).to_have_text(["a/", "b", "c"])
        page.get_by_role("link", name="Up one folder").click()
        expect(page.get_by_role("searchbox")).to_have_value("test/")
        page.get_by_role("searchbox").fill("test/none\\x")
        expect(page.locator("main")).to_contain_text("No matching keys")


@check("keys-history")
def history(harness):
    server = sample_node(harness)
    keys, key = Keys(server), "test/history"
    filler = "".join(f"line {number}\n" for number in range(20))
    first = keys.put(key, f"size = 1\n{filler}")
    keys.put(key, f"size = 2\n{filler}")
    with new_page(harness) as page:
        visit(page, server, f"/keys/{key}", "17 unchanged lines")
        expect_diff(page, ["size = 1"], ["size = 2"])
        expect(page.locator("mark")).to_have_text(["1", "2"])
        keys.delete(key)
        expect(page.locator(".title .status")).to_have_text("Deleted")
        expect(page.locator("del")).to_have_count(21)
        keys.put(key, f"size = 1\n{filler}end\n")
        expect(rows(page)).to_have_text(["Version 1", "Deleted", "Version 2", "Version 1"])
        page.get_by_label("Compare from").select_option(str(first))
        expect_diff(page, [], ["end"])

        rows(page).nth(2).click()
        expect_diff(page, ["size = 1"], ["size = 2"])
        for number in range(12):
            keys.put(key, str(number))
        expect(rows(page).first).to_have_text("Version 13")
        expect_diff(page, ["size = 1"], ["size = 2"])
        page.get_by_role("button", name="Show older versions").click()
        expect(rows(page)).to_have_count(16)
        assert_equal(page.evaluate(_CHECK_DIFFS), [], "wrong differences")


@check("keys-hostile")
def hostile_input(harness):
    server = sample_node(harness)
    keys = Keys(server)
    markup = '"><img id=injected src=x onerror=alert(1)>?#%'
    keys.contend(f"test/hostile/{markup}", markup)
    keys.put("test/hostile/" + markup, markup)
    keys.put(b"test/hostile/\xff\0", b"\0\1AB")
    keys.put(b"test/hostile/\xff\0", b"\0\2AB")
    longest = "test/hostile/z".ljust(4096, "z")
    for line in ("a\n", "b\n"):
        keys.put(longest, line * (256 << 10))
    with new_page(harness, viewport=PHONE) as page:

        def open_row(route: str, name: str, text: str) -> None:
            visit(page, server, f"{route}?q=test/hostile/", name)
            page.get_by_role("link", name=name, exact=True).click()
            expect(page.locator("h1")).to_contain_text(name)
            expect(page.locator("main")).to_contain_text(text)
            expect(page.locator("#injected")).to_have_count(0)
            assert_equal(page.evaluate("document.documentElement.scrollWidth"), PHONE["width"], f"width of {name:.20}")

        open_row("/keys", markup, "Version 1")
        expect(page.locator(".line")).to_have_text([markup])
        open_row("/locks", f"test/hostile/{markup}", f"Holder{markup}")
        open_row("/keys", r"\xff\x00", "1 line added, 1 removed")
        expect_diff(page, ["00 01 41 42 ..AB"], ["00 02 41 42 ..AB"])
        open_row("/keys", longest.removeprefix("test/hostile/"), "Showing the first 1,000 of 524,288 lines")
        visit(page, server, "/keys/%ff", "Page not found")
        visit(page, server, f"/keys/{quote('never/was')}?to=x&versions=-1", "This key doesn't exist")
        visit(page, server, "/keys/config/checkout/app.yaml?from=1", "No version at revision 1")


@check("locks")
def locks(harness):
    server = sample_node(harness)
    keys = Keys(server)
    (lease, token), (_, next_token) = keys.contend("test/election", "first"), keys.contend("test/election", "second")
    with new_page(harness) as page:
        visit(page, server, "/locks?q=test/el", "first")
        expect(page.locator("td")).to_have_text(
            ["test/election", "Lock or election", "first", re.compile(r"^(29|30)\smin$"), str(token), "1"]
        )
        rows(page).click()
        expect(page.locator("tbody tr")).to_contain_text(["firstHolder", "secondWaiter 1"])
        request(server, "DELETE", f"/v1/leases/{lease}").ok()
        expect(page.locator(".figures .value")).to_contain_text(["second", str(next_token), "min", "0"])
        keys.delete(page.locator("td code").inner_text())
        expect(page.locator("main")).to_contain_text("Nobody holds this lock")


@check("keys-empty-and-many", timeout_s=300)
def empty_and_many(harness):
    cluster = harness.new_cluster("many-keys", size=1).start()
    server, keys = cluster["n1"], Keys(cluster["n1"])
    with new_page(harness, bypass_csp=True) as page:
        for route, text in (("/locks", "Nobody holds a lock"), ("/keys", "No keys yet")):
            visit(page, server, route, text)
            require_accessible(page, f"{route} without keys")
    keys.put_all([f"shard-{number // 2000:02}/item-{number:05}" for number in range(100_000)], "value")
    keys.contend("the-last-name", "me")
    with new_page(harness) as page:
        visit(page, server, "/locks", "the-last-name")
        visit(page, server, "/keys", "100,001 keys")
        expect(rows(page)).to_have_count(51)
        page.get_by_role("link", name="shard-07/").click()
        expect(rows(page)).to_have_count(PAGE_SIZE)
        page.get_by_role("link", name="Next page").click()
        expect(rows(page).first).to_have_text("item-14200")
        numbers = iter(range(99_999, 0, -1))

        def attempt():
            name = f"item-{next(numbers)}"
            page.evaluate(frame_watcher(f"document.querySelector('.row-link')?.textContent === '{name}'"))
            typed_at = time.time()
            page.get_by_role("searchbox").fill(f"shard-49/{name}")
            return painted_at(page, name) - typed_at

        summary = within(rendering_limit(harness, 0.5), "one of 100,000 keys found", attempt)
    cluster.close()
    return summary
