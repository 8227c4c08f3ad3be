"""Finds unexpected log lines. Nodes must log nothing above INFO, except what a check declares as expected."""

from __future__ import annotations

import re
from pathlib import Path

# A log line starts with its time and level. Other output is for the check that expects the process to exit, except
# panics, which are always unexpected.
SUSPICIOUS = re.compile(r"^\d{4}-\d\d-\d\dT\S+Z +(WARN|ERROR) |panicked at")
REPORTED_MAX = 3
# These lines are caused by the machine, not by the node.
EXPECTED_ALWAYS = {"the disk is slow: a log write is still pending": "a sync takes seconds on a busy machine"}


def surprises(text: str, expected: dict) -> list:
    """Returns the unexpected lines of a log. The keys of `expected` are parts of expected lines."""
    suspicious = [line.strip() for line in text.splitlines() if SUSPICIOUS.search(line)]
    return [line for line in suspicious if not any(part in line for part in expected)]


class Logs:
    """Reads all logs of a run, each line once, so that each line belongs to one check."""

    def __init__(self):
        self._read: dict = {}
        self._expected_before: dict = {}

    def look(self, files: list, expected_now: dict) -> list:
        """Returns the unexpected lines since the last call, as `NAME: line`. Lines that the previous check expected may
        come late, so they are still expected."""
        expected = {**EXPECTED_ALWAYS, **self._expected_before, **expected_now}
        self._expected_before = expected_now
        found = []
        for file in files:
            found += [f"{file.stem}: {line}" for line in surprises(self._new(file), expected)]
        return found

    def _new(self, file: Path) -> str:
        """Returns the complete lines that weren't read yet."""
        if not file.exists():
            return ""
        with open(file, "rb") as log:
            log.seek(self._read.get(file, 0))
            data = log.read()
        whole = data[: data.rfind(b"\n") + 1]
        self._read[file] = self._read.get(file, 0) + len(whole)
        return whole.decode(errors="replace")


def told(lines: list) -> str:
    """Returns the text of a failure."""
    more = f" and {len(lines) - REPORTED_MAX} more" if len(lines) > REPORTED_MAX else ""
    return "unexpected log lines: " + " | ".join(lines[:REPORTED_MAX]) + more
