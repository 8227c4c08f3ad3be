"""Clusters that require tokens, and the steps that the tests of the web UI share."""

from base64 import b64decode, b64encode
from contextlib import contextmanager

from playwright.sync_api import expect

from clients.support import lock_out_anonymous_callers, request, url
from clients.ui_browser import DESKTOP, PHONE, new_page, require_accessible

GRANTS = {
    "alice": ("--write", "*", "--write-keys", "config/*", "--read-keys", "*"),
    "deployer": ("--write", "*", "--write-keys", "*"),
    "reader": ("--read", "*", "--read-keys", "*"),
}
# A value, the text that replaces it in the editor, and the value after the edit.
EDITS = [
    (b"a\r\nb\r\n", "a\nnew\nb\nend\n", b"a\r\nnew\r\nb\r\nend\r\n"),
    (b"a\r\nb\nc\rd\r\ne", "a\nB\nc\ne\nf", b"a\r\nB\nc\re\rf"),
    (b"\xef\xbb\xbfa\r\n\xe2\x80\xae", "ä\n\u202e", "\ufeffä\r\n\u202e".encode()),
    ("\ufeff\ufeffa".encode(), "\ufeffb", "\ufeff\ufeffb".encode()),
    (b"\0\xff\r\n", "00 FE 0x0d,0a", b"\0\xfe\r\n"),
    (b"\n", "", b""),
]


def encode(data):
    return b64encode(data.encode() if isinstance(data, str) else data).decode()


class Team:
    """A cluster with the tokens in GRANTS. Calls outside the browser use that of the deployer."""

    def __init__(self, harness, size=1, binary=None, name="team"):
        self.harness = harness
        self.cluster = harness.new_cluster(name, size=size)
        self.cluster.binary = binary or harness.binary
        lock_out_anonymous_callers(self.cluster.start())
        self.tokens = {name: self.cluster.create_token(name, *grants) for name, grants in GRANTS.items()}
        self.cluster.wait_ready()

    @property
    def server(self):
        return self.cluster["n1"]

    def headers(self, name):
        return {"authorization": f"Bearer {self.tokens[name]}"}

    def call(self, method, path, body=None):
        return request(self.server, method, path, body, self.headers("deployer")).ok()

    def register(self, path, address, query="permanent", **fields):
        self.call("PUT", f"/v1/services/{path}?{query}", {"address": address, "port": 80, **fields})

    def put(self, key, value, **fields):
        response = self.call("POST", "/v3/kv/put", {"key": encode(key), "value": encode(value), **fields})
        return response["header"]["revision"]

    def delete(self, key):
        self.call("POST", "/v3/kv/deleterange", {"key": encode(key)})

    def value(self, key):
        found = self.call("POST", "/v3/kv/range", {"key": encode(key)}).get("kvs")
        return b64decode(found[0].get("value", "")) if found else None

    @contextmanager
    def page(self, name, route, node="n1"):
        """Yields a page on which `name` has signed in."""
        with new_page(self.harness, requests_may_fail=True) as page:
            page.goto(url(self.cluster[node], f"/ui/#{route}"))
            page.get_by_label("Token", exact=True).fill(self.tokens[name])
            page.keyboard.press("Enter")
            expect(page.locator(".token")).to_have_text(name)
            yield page


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def value_box(page):
    return page.get_by_role("textbox", name="Value")


def edit(page, text):
    """Replaces the text of the open key, and stops at the review."""
    button(page, "Edit").click()
    value_box(page).fill(text)
    button(page, "Review changes").click()


def confirm(page, name="Save"):
    button(page, name).click()
    expect(page.locator(".editor")).to_have_count(0)


def expect_diff(page, removed, added):
    expect(page.locator(".editor del")).to_have_text(removed)
    expect(page.locator(".editor ins")).to_have_text(added)


def unavailable(page):
    return page.locator(".figures > div", has_text="Unavailable").locator(".value")


def require_usable(page, description):
    require_accessible(page, description)
    page.set_viewport_size(PHONE)
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], description
    page.set_viewport_size(DESKTOP)
