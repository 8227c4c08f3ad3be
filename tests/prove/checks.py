"""The registry of checks, plus assertion and polling helpers."""

from __future__ import annotations

import sys
import time
import urllib.request
from dataclasses import dataclass
from typing import Callable


class CheckFailed(AssertionError):
    """Raised when a check fails."""


class CheckSkipped(Exception):
    """Raised when a check can't run on this machine."""


@dataclass(frozen=True)
class Check:
    """A registered check. `run` takes the `Harness` and returns a summary to print. `expected_logs` allowlists warnings
    and errors: it maps a substring of the log line to the reason it is expected."""

    name: str
    run: Callable
    timeout_s: int
    expected_logs: dict
    module: str


CHECKS: list[Check] = []


def check(name: str, timeout_s: int = 120, expected_logs: dict | None = None):
    """Registers the decorated function as a check. Checks run in registration order."""

    def decorator(function):
        CHECKS.append(Check(name, function, timeout_s, expected_logs or {}, _importing_module()))
        return function

    return decorator


def _importing_module() -> str:
    """Returns the module that is being imported. A check's function may be a wrapper from another one."""
    frame = sys._getframe()
    while frame.f_code.co_name != "<module>":
        frame = frame.f_back
    return frame.f_globals["__name__"]


def require(condition, text: str) -> None:
    """Fails the check with the message `text` if `condition` is false."""
    if not condition:
        raise CheckFailed(text)


def assert_equal(actual, expected, description: str) -> None:
    """Fails the check if the values differ, reporting both."""
    if actual != expected:
        raise CheckFailed(f"{description}: got {actual!r}, want {expected!r}")


def poll(description: str, probe: Callable, timeout_s: float, interval_s: float = 0.05):
    """Polls `probe` until it returns a truthy value, and returns that value. Also retries if `probe` raises
    `CheckFailed`. On timeout, fails the check with the most recent failure message."""
    deadline = time.monotonic() + timeout_s
    last_error = ""
    while True:
        try:
            result = probe()
            if result:
                return result
        except CheckFailed as failed:
            last_error = f" ({failed})"
        if time.monotonic() >= deadline:
            raise CheckFailed(f"timed out after {timeout_s:g} s: {description}{last_error}")
        time.sleep(interval_s)


def http_get(url: str):
    """Opens a URL, ignoring any proxy configured in the environment."""
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=5)
