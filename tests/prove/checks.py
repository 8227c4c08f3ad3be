"""The list of all checks, and the functions and exceptions with which a check fails or is skipped."""

from __future__ import annotations

import time
import urllib.request
from dataclasses import dataclass
from typing import Callable


class Failed(AssertionError):
    """A check failed. The text contains the reason."""


class Skipped(Exception):
    """A check can't run on this machine. The text contains the reason."""


@dataclass(frozen=True)
class Check:
    """A check. `run` receives the `World` and returns a summary, which is printed. `logs` maps parts of expected log
    lines above INFO to the reason why they are expected."""

    name: str
    run: Callable
    limit_s: int
    logs: dict


CHECKS: list[Check] = []


def check(name: str, limit_s: int = 120, logs: dict | None = None):
    """Adds a function to the list of checks, which run in this order."""

    def add(function):
        CHECKS.append(Check(name, function, limit_s, logs or {}))
        return function

    return add


def require(condition, text: str) -> None:
    """Fails the check with this text unless the condition is true."""
    if not condition:
        raise Failed(text)


def equal(seen, wanted, what: str) -> None:
    """Fails the check with both values unless they are equal."""
    if seen != wanted:
        raise Failed(f"{what}: {seen!r} instead of {wanted!r}")


def poll(what: str, probe: Callable, within_s: float, every_s: float = 0.05):
    """Calls `probe` until it returns a true value, and returns that. `probe` may also raise `Failed` as long as it
    isn't successful. After the time limit, the check fails with the last text."""
    deadline = time.monotonic() + within_s
    last = ""
    while True:
        try:
            result = probe()
            if result:
                return result
        except Failed as failed:
            last = f" ({failed})"
        if time.monotonic() >= deadline:
            raise Failed(f"timed out after {within_s:g} s: {what}{last}")
        time.sleep(every_s)


def http_get(url: str):
    """Opens a URL directly, even if the environment names a proxy."""
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=5)
