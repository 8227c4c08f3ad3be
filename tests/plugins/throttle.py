"""Lets a worker start its next file only while the cores have time to spare.

Files differ in their use of the CPU, and machines in their speed, so no fixed number of workers suits all.

Only one file at a time may use a browser. Playwright starts Chromium in a session of its own, and Linux gives each
session the same share of the CPU. Three browsers would leave a quarter to all other tests, whose nodes would then miss
their heartbeats.
"""

import fcntl
import re
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

# So many files run even if other programs keep the machine busy.
RUNNING_FILES_MIN = 2
SPARE_SHARE_MIN = 0.15
SAMPLE_S = 0.5
BROWSER_FILE = re.compile(r"(test_)?ui(_\w+)?\.py")

# What the worker holds until its file ends.
HELD = ExitStack()


def spare_share():
    """Measures the share of time in which the cores are idle, or run processes with a low priority."""

    def ticks():
        return map(int, Path("/proc/stat").read_text().split()[1:9])

    before = ticks()
    time.sleep(SAMPLE_S)
    _, nice, _, idle, iowait, *_ = elapsed = [end - start for start, end in zip(before, ticks(), strict=True)]
    return (nice + idle + iowait) / max(sum(elapsed), 1)


def wait_for_turn(marker, measure=spare_share):
    """Creates the worker's `marker`, beside those of the other workers that are running a file."""
    with open(marker.with_name("turn"), "w") as turn:
        fcntl.flock(turn, fcntl.LOCK_EX)
        while len(list(marker.parent.glob("*.running"))) >= RUNNING_FILES_MIN and measure() < SPARE_SHARE_MIN:
            pass
        marker.touch()


def wait_for_browser(lock_path, held):
    """Waits until no other worker uses a browser, and keeps them waiting until `held` is closed."""
    fcntl.flock(held.enter_context(lock_path.open("w")), fcntl.LOCK_EX)


# The wait comes before the start of the test's timeout.
@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item, nextitem):
    if not hasattr(item.config, "workerinput"):
        return (yield)
    marker = Path(item.config.option.basetemp).with_suffix(".running")
    if not marker.exists():
        if BROWSER_FILE.fullmatch(item.path.name):
            wait_for_browser(marker.with_name("browser"), HELD)
        wait_for_turn(marker)
    try:
        return (yield)
    finally:
        if nextitem is None or nextitem.path != item.path:
            marker.unlink()
            HELD.close()
