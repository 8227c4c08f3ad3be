"""Tests the plugins that collect checks, assign them to tiers, and scan the logs."""

import importlib
import os
import re
import subprocess
import sys
from pathlib import Path

from plugins import schedule, throttle
from plugins.checks import has_name
from prove.checks import CHECKS

TESTS = Path(__file__).resolve().parents[1]
SAMPLE = """
import threading
from prove.checks import CheckSkipped, check, require

def warn(harness):
    process = harness.new_process("node")
    process.spawn(["echo", "2026-01-01T00:00:00Z  WARN roster: odd"])
    process.wait(60)

check("warns")(warn)
check("may-warn", expected_logs={"odd": "the check prints it"})(warn)
check("fails")(lambda _: require(False, "wrong"))
check("hangs", timeout_s=1)(lambda _: threading.Event().wait())

@check("skips")
def skips(_):
    raise CheckSkipped("needs root")
"""
BROWSER_SAMPLE = """
import subprocess

def test_lock(tmp_path_factory):
    lock = tmp_path_factory.getbasetemp().with_name("browser")
    assert (subprocess.run(["flock", "--nonblock", lock, "true"]).returncode != 0) == {is_held}
"""


def test_tables_name_existing_checks():
    for file, names in [*schedule.DEFAULT_TIER.items(), *schedule.TIMED.items(), *schedule.ALONE.items()]:
        module = importlib.import_module(file.removesuffix(".py").replace("/", "."))
        checks = [check for check in CHECKS if check.module == module.__name__]
        for name in names.split():
            assert any(name == schedule.ALL or has_name(check, name) for check in checks), f"{file} has no {name}"
    assert [file for file in schedule.LONGEST_FILES if not (TESTS / file).exists()] == []


def test_each_outcome_of_a_check_is_reported(tmp_path):
    (tmp_path / "sample.py").write_text(SAMPLE)
    options = ["-c", TESTS / "pytest.ini", "--rootdir=.", "-p", "plugins.checks", "-p", "plugins.fixtures", "-v"]
    env = {**os.environ, "TMPDIR": str(tmp_path), "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", *options, "sample.py"]
    output = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True).stdout
    for outcome in ("warns FAILED", "may-warn PASSED", "fails FAILED", "hangs FAILED", "skips SKIPPED"):
        assert f"sample.py::{outcome}" in output


def test_warnings_of_an_outage_are_allowed_only_after_a_fault(harness):
    server = harness.new_cluster("cluster", size=1).start()["n1"]

    def unexpected(message):
        with open(server.log, "a") as log:
            print("2026-01-01T00:00:00Z  WARN roster:", message, file=log)
        return harness.unexpected_logs({})

    server.resume()
    assert unexpected("no contact with a quorum")
    server.kill()
    assert not unexpected("no contact with a quorum")
    assert unexpected("Raft did not shut down cleanly")


def test_third_file_waits_for_spare_time(tmp_path):
    shares = [0, 0.1, 0.5]
    for worker, unread in (("a", 3), ("b", 3), ("c", 0)):
        throttle.wait_for_turn(tmp_path / f"{worker}.running", lambda: shares.pop(0))
        assert len(shares) == unread


def test_only_a_file_with_a_browser_holds_its_lock(tmp_path):
    files = {"test_ui_first.py": True, "test_build.py": False, "test_ui_last.py": True}
    for name, is_held in files.items():
        (tmp_path / name).write_text(BROWSER_SAMPLE.format(is_held=is_held))
    options = ["-c", TESTS / "pytest.ini", "--rootdir=.", "-p", "plugins.throttle", "--numprocesses=1"]
    env = {**os.environ, "TMPDIR": str(tmp_path), "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", *options, *files]
    output = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True).stdout
    assert "3 passed" in output


def test_files_with_a_browser_are_named_so():
    imports = re.compile(r"^from [\w.]*\bui_(browser|support) import", re.MULTILINE)
    names = [path.name for path in TESTS.rglob("*.py") if imports.search(path.read_text())]
    assert names
    assert [name for name in names if not throttle.BROWSER_FILE.fullmatch(name)] == []
