"""The registry of checks, plus assertion and polling helpers."""

from __future__ import annotations

import time
import urllib.request
from dataclasses import dataclass
from typing import Callable


class Failed(AssertionError):
    """Raised when a check fails."""


class Skipped(Exception):
    """Raised when a check can't run on this machine."""


@dataclass(frozen=True)
class Check:
    """A registered check. `run` takes the `World` and returns a summary to print. `logs` allowlists warnings and
    errors: it maps a substring of the log line to the reason it is expected."""

    name: str
    run: Callable
    limit_s: int
    logs: dict


CHECKS: list[Check] = []


def check(name: str, limit_s: int = 120, logs: dict | None = None):
    """Registers the decorated function as a check. Checks run in registration order."""

    def add(function):
        CHECKS.append(Check(name, function, limit_s, logs or {}))
        return function

    return add


def require(condition, text: str) -> None:
    """Fails the check with the message `text` if `condition` is false."""
    if not condition:
        raise Failed(text)


def equal(seen, wanted, what: str) -> None:
    """Fails the check if the values differ, reporting both."""
    if seen != wanted:
        raise Failed(f"{what}: {seen!r} instead of {wanted!r}")


def poll(what: str, probe: Callable, within_s: float, every_s: float = 0.05):
    """Polls `probe` until it returns a truthy value, and returns that value. Also retries if `probe` raises `Failed`.
    On timeout, fails the check with the most recent failure message."""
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
    """Opens a URL, ignoring any proxy configured in the environment."""
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=5)
