"""Checks the periods in which clients held a lock, with the fault injector's checkers."""

import json
import os
import subprocess
from pathlib import Path


def check_history(path, periods):
    """Runs the fault injector's checkers, of which K6 is the one for mutual exclusion."""
    events = [{"run": {"harness": "programs", "seed": 1, "nodes": 3, "replay": "scripts/test programs"}}]
    events += [{"log": {"node": "n1", "index": 0, "term": 1, "payload": {"membership": {}}}}]
    events += [{"lock_held": period} for period in periods]
    path.write_text("".join(json.dumps(event) + "\n" for event in events))
    checker = Path(os.environ["CARGO_TARGET_DIR"], "debug/examples/faults")
    return subprocess.run([checker, "check", path], capture_output=True, text=True)


def assert_mutual_exclusion(directory, periods):
    """Asserts that the checker accepts the periods, and that it rejects them if two overlap."""
    report = check_history(directory / "history.jsonl", periods)
    assert report.returncode == 0, report.stdout + report.stderr

    # The checker tolerates 10 ms, so it must find an overlap of 20 ms.
    first, second, *_ = periods
    overlap = check_history(directory / "overlap.jsonl", [{**first, "until": second["from"] + 2 * 10**7}, second])
    assert overlap.returncode == 1 and "two clients held" in overlap.stdout
