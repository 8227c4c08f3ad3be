"""Has porcupine-rs judge the calls of each key, and shortens a history that it rejects."""

import json
import os
import subprocess
from dataclasses import asdict
from pathlib import Path

from .history import OK, REFUSED, REGISTER_OPS, UNKNOWN, Violation, by_key

LINEARIZABLE, VIOLATION, TIMEOUT = "linearizable", "violation", "timeout"
SOURCE = Path(__file__).with_name("judge")
# A run with a bug can have thousands of bad keys.
MAX_SHORTENED_KEYS = 20


class Judge:
    """The program in `judge`, which is built on first use."""

    def __init__(self, timeout_s=60):
        self.timeout_s = timeout_s
        # With a directory of its own, the build doesn't wait for a build of Roster.
        target = Path(os.environ.get("CARGO_TARGET_DIR", SOURCE.parents[2] / "target")).absolute() / "judge"
        subprocess.run(["cargo", "build", "--quiet", "--locked", "--target-dir", target], cwd=SOURCE, check=True)
        self._process = subprocess.Popen(
            [target / "debug" / "judge"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def verdict(self, calls):
        request = {"timeout_s": self.timeout_s, "calls": [asdict(call) for call in calls]}
        print(json.dumps(request), file=self._process.stdin, flush=True)
        verdict = self._process.stdout.readline().strip()
        if verdict not in (LINEARIZABLE, VIOLATION, TIMEOUT):
            raise RuntimeError(f"the judge has exited with {self._process.wait()}")
        return verdict

    def close(self):
        self._process.communicate()


def check_registers(judge, calls):
    """Returns the violations, and the keys without a verdict. A history is linearizable if that of each key is."""
    violations, undecided = [], []
    for key, history in by_key(calls, REGISTER_OPS).items():
        verdict = judge.verdict(history)
        if verdict == TIMEOUT:
            undecided.append(key)
        elif verdict == VIOLATION:
            evidence = shorten(judge, history) if len(violations) < MAX_SHORTENED_KEYS else history
            violations.append(Violation(f"the calls for {key} aren't linearizable", evidence))
    return violations, undecided


def shorten(judge, calls):
    """Removes calls from a rejected history until it needs each one that is left.

    To remove a write that a read has seen would make any history fail. So a call is only removed if no other call can
    have relied on it. Such a removal keeps a correct history correct, and the result therefore proves the violation.
    """
    while True:
        count = len(calls)
        for call in calls[::-1]:
            rest = [other for other in calls if other is not call]
            if not may_be_needed(call, rest) and judge.verdict(rest) == VIOLATION:
                calls = rest
        if len(calls) == count:
            return calls


def may_be_needed(call, others):
    """Returns True if one of the other calls may have got its result because of this call's effect."""
    if call.op == "read" or call.result == REFUSED:
        return False
    observers = [other for other in others if may_observe(other, call.value)]
    if call.value is not None and (call.op == "replace" or call.expected is not None):
        # The key exists with or without this call, and that is all that a `replace` observes.
        observers = [other for other in observers if other.op != "replace"]
    # A stale read can't have followed its write directly, but a reader needs to see where the value came from.
    if call.value is not None and any(call.value in (other.value, other.expected) for other in observers):
        return True
    return any(may_follow(call, other, others) for other in observers)


def may_observe(call, value):
    """Returns True if a call's result or effect depends on the key's value, and fits this one."""
    if call.op == "write":
        return False
    if call.op == "read":
        return call.result == OK and call.value == value
    holds = call.expected == value if call.op == "swap" else value is not None
    return holds != (call.result == REFUSED)


def may_follow(write, call, others):
    """Returns True if a call may have taken effect after a write, with no other write in between."""
    if call.result != UNKNOWN and call.end_ns < write.start_ns:
        return False
    writes = (other for other in others if other.op != "read" and other.result == OK)
    is_overwritten = any(write.end_ns < other.start_ns and other.end_ns < call.start_ns for other in writes)
    return write.result == UNKNOWN or not is_overwritten
