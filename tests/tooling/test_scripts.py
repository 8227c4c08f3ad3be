"""Tests the scripts that decide what is tested and linted."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"
UNDEFINED_NAME = "print(REPO_ROOT)\n"
DEBUGGER = "debugger;\n"
UNTYPED = "def double(number):\n    return 2 * number\n"


def run(*command):
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=120)


def lint(directory, name, text):
    file = directory / name
    file.parent.mkdir(parents=True)
    file.write_text(text)
    file.chmod(0o755)
    return run(SCRIPTS / "lint", directory)


@pytest.mark.parametrize(
    ("name", "text", "finding"),
    [
        ("tests/clients/new.py", UNDEFINED_NAME, "F821"),
        ("scripts/lib/new.py", UNTYPED, "no-untyped-def"),
        ("scripts/new", "#!/usr/bin/env bash\nls $1\n", "SC2086"),
    ],
)
def test_new_files_are_linted(tmp_path, name, text, finding):
    result = lint(tmp_path, name, text)
    assert result.returncode == 1
    assert finding in result.stdout


@pytest.mark.skipif(not shutil.which("micromamba") and not shutil.which("biome"), reason="Biome is missing")
def test_new_javascript_is_linted(tmp_path):
    result = lint(tmp_path, "src/http/ui/new.js", DEBUGGER)
    assert result.returncode == 1
    assert "noDebugger" in result.stdout


@pytest.mark.parametrize(
    ("name", "text"),
    [("tests/clients/dns.py", UNDEFINED_NAME), ("tests/new.py", UNTYPED), ("src/http/ui/app.js", DEBUGGER)],
)
def test_old_files_are_exempt_and_tests_need_no_types(tmp_path, name, text):
    result = lint(tmp_path, name, text)
    assert result.returncode == 0, result.stdout


def test_mistyped_stage_is_rejected():
    result = run(SCRIPTS / "test", "--full", "rust", "prov")
    assert result.returncode == 2
    assert "unknown stage or option 'prov'" in result.stdout


@pytest.mark.parametrize("script", ["up", "test"])
def test_other_systems_are_pointed_to_compose(tmp_path, script):
    (tmp_path / "uname").write_text("#!/bin/sh\necho Darwin\n")
    (tmp_path / "uname").chmod(0o755)
    result = run("env", f"PATH={tmp_path}:{os.environ['PATH']}", SCRIPTS / script, "--help")
    assert result.returncode == 1
    assert "docker compose -f cluster/docker-compose.yml up --build" in result.stdout


def test_listed_stages_match_their_functions():
    listed = {line.split()[0] for line in run(SCRIPTS / "test", "--list").stdout.splitlines()[1:]}
    script = 'for name in env runs stages; do . "$0/$name.sh"; done; compgen -A function stage_'
    functions = run("bash", "-c", script, SCRIPTS / "lib").stdout.split()
    assert "rust" in listed
    assert listed == {name.removeprefix("stage_").replace("_", "-") for name in functions}


def test_summary_names_every_test_that_did_not_pass(tmp_path):
    named = [f"{verdict} [ 1.5s] some::name" for verdict in ("FAIL", "TIMEOUT", "SIGABRT", "ERROR", "SKIP", "SKIPPED")]
    log = tmp_path / "log"
    others = ["PASS other::name", "SIGSTOP of the leader  1  829 / 829", "<== rust: FAILED"]
    log.write_text("\n    ".join([*named, *others]))
    result = run("bash", "-c", '. "$0"; failed_or_skipped_tests "$1"', SCRIPTS / "lib/runs.sh", log)
    assert result.stdout.splitlines() == named


@pytest.mark.parametrize(
    ("arguments", "added"),
    [
        ("--test -C opt-level=1", " -C debug-assertions=off -C opt-level=0"),
        ("--test -C opt-level=1 -C debug-assertions=on", " -C opt-level=0"),
        ("--test -C opt-level=3", ""),
        ("--crate-type lib -C opt-level=1", ""),
    ],
)
def test_only_development_test_binaries_lose_their_optimization(arguments, added):
    assert run(SCRIPTS / "lib/rustc-for-tests", "echo", *arguments.split()).stdout == f"{arguments}{added}\n"
