"""Drives Chromium with Playwright for the tests and screenshots of the web UI."""

from __future__ import annotations

import shutil
import statistics
from contextlib import contextmanager

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect, sync_playwright

from prove.checks import assert_equal, require
from prove.cluster import Server

from .support import url

DESKTOP = {"width": 1280, "height": 800}
PHONE = {"width": 390, "height": 844}
TIMEOUT_MS = 15_000
MEASUREMENTS = 3
# Chromium logs this for every request that fails, even if the page handles the failure.
FAILED_REQUEST = "Failed to load resource"

# Resolves `window.paintedAt` to the time at which the first frame that satisfies a condition has been drawn.
_WATCH_FRAMES = """
window.paintedAt = new Promise((resolve) => {
  const onFrame = () => (CONDITION) ? setTimeout(() => resolve(Date.now())) : requestAnimationFrame(onFrame);
  requestAnimationFrame(onFrame);
  setTimeout(resolve, TIMEOUT_MS, null);
}); undefined
"""

# Returns the seconds that the browser takes to lay out a plain table, without any of Roster's code.
_LAY_OUT_TABLE = """() => {
  const start = performance.now();
  const row = (_, number) => `<tr>${`<td>cell ${number}</td>`.repeat(8)}</tr>`;
  document.body.innerHTML = `<table>${Array.from({ length: 1000 }, row).join("")}</table>`;
  document.body.getBoundingClientRect();
  return (performance.now() - start) / 1000;
}"""
# Limits on rendering are stated for a machine that takes this long for that table.
TABLE_S = 0.2


class Browser:
    """A headless Chromium, which all checks share."""

    def __init__(self):
        executable = shutil.which("chromium")
        require(executable, "chromium not found; run scripts/setup --clients")
        expect.set_options(timeout=TIMEOUT_MS)
        self._playwright = sync_playwright().start()
        arguments = ["--no-proxy-server", "--disable-gpu", "--disable-lcd-text", "--font-render-hinting=none"]
        self.chromium = self._playwright.chromium.launch(executable_path=executable, args=arguments)

    def close(self) -> None:
        """Stops the browser."""
        self.chromium.close()
        self._playwright.stop()


@contextmanager
def new_page(harness, requests_may_fail: bool = False, **options):
    """Yields a page with an empty cache. Afterwards, fails the check if the page threw an exception or logged an
    error, which includes violations of the content security policy."""
    context = harness.fixture("browser", Browser).chromium.new_context(**{"viewport": DESKTOP, **options})
    context.set_default_timeout(TIMEOUT_MS)
    errors: list = []
    page = context.new_page()
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda message: message.type in ("error", "warning") and errors.append(message.text))
    try:
        yield page
        unexpected = [error for error in errors if not (requests_may_fail and error.startswith(FAILED_REQUEST))]
        assert_equal(unexpected, [], "errors in the browser's console")
    except Exception as failure:
        failure.add_note(f"The browser's console: {errors}")
        raise
    finally:
        context.close()


def visit(page: Page, server: Server, route: str, text: str) -> None:
    """Opens a route such as "/leases", and waits until the screen contains `text` and the nodes are listed."""
    page.goto(url(server, f"/ui/#{route}"))
    expect(page.locator("main")).to_contain_text(text)
    expect(page.locator(".nodes")).to_be_visible()


def set_hidden(page: Page, hidden: bool) -> None:
    """Makes the page believe that its tab was hidden or shown. Pages in a headless browser are always visible."""
    script = """value => {
        Object.defineProperty(document, "hidden", { value, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
    }"""
    page.evaluate(script, hidden)


def frame_watcher(condition: str) -> str:
    """Returns a script that waits for a frame in which the JavaScript `condition` holds. See `painted_at`."""
    return _WATCH_FRAMES.replace("CONDITION", condition).replace("TIMEOUT_MS", str(TIMEOUT_MS))


def painted_at(page: Page, description: str) -> float:
    """Waits for the page's `frame_watcher`, and returns the `time.time` of the frame. The page takes the time itself,
    so that the delays of Playwright don't count."""
    milliseconds = page.evaluate("window.paintedAt")
    require(milliseconds, f"timed out after {TIMEOUT_MS / 1000:g} s: the page shows {description}")
    return milliseconds / 1000


def rendering_limit(harness, limit_s: float) -> float:
    """Extends a limit on work that is bound by the CPU, in proportion to how slow the browser is on this machine."""
    with new_page(harness) as page:
        table_s = statistics.median(page.evaluate(_LAY_OUT_TABLE) for _ in range(MEASUREMENTS))
    return limit_s * max(1, table_s / TABLE_S)


def within(limit_s: float, description: str, attempt) -> str:
    """Asserts that the median of the durations that `attempt` returns is within the limit. Returns a summary."""
    durations = [attempt() for _ in range(MEASUREMENTS)]
    summary = f"{description} after {', '.join(f'{duration * 1000:.0f}' for duration in durations)} ms"
    require(statistics.median(durations) <= limit_s, f"{summary}, want a median of at most {limit_s * 1000:.0f} ms")
    return f"{summary} (limit: {limit_s * 1000:.0f} ms)"


def require_accessible(page, description: str) -> None:
    """Asserts that axe finds no violations, in the light and in the dark theme."""
    for color_scheme in ("light", "dark"):
        page.emulate_media(color_scheme=color_scheme)
        violations = Axe().run(page).response["violations"]
        found = [(violation["id"], violation["nodes"][0]["html"]) for violation in violations]
        assert_equal(found, [], f"violations on {description}, {color_scheme}")


def rows(page):
    """Returns a locator for the names in the table."""
    return page.locator(".row-link")
