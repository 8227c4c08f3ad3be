"""Tests how scripts/test runs stages, remembers their results, and treats skips."""

import os
import re
import subprocess
from pathlib import Path

import pytest

LIBRARY = Path(__file__).resolve().parents[2] / "scripts/lib"
SCRIPT = """
set -euo pipefail
. "$LIBRARY/say.sh"; . "$LIBRARY/runs.sh"
RUN_RESUMES=$RESUME RUN_IS_STRICT=$STRICT
new() { define_stage "$1" default "$2" 1 ''; eval "stage_$1() { echo $1 >>../started; $3; }"; }
new good one true
new bad one false
new unable one 'echo "SKIPPED: no Docker"; return "$STAGE_SKIPPED"'
new partial one 'echo "SKIPPED [1] needs root"'
new editor one 'echo edited >source'
new packer one 'touch ../package'
still_holds_packer() { test -e ../package; }
new sender one 'echo >../pipe'
new receiver idle 'read -r <../pipe && [ "$(nice)" = 19 ] && touch ../received'
new timed alone 'test -e ../received'
new compiled one 'echo output'
new writer one 'echo edited >page.md'
ignore_paths '[.]md$' compiled writer
start_run
run_stages dev "$@"
print_summary
"""


@pytest.fixture
def source(tmp_path):
    (tmp_path / "checkout").mkdir()
    (file := tmp_path / "checkout/source").write_text("original")
    return file


@pytest.fixture
def run(tmp_path, source):
    """A function that runs stages, and returns the exit code and the stages that started."""

    def run(*stages, resume="no", strict="no"):
        (started := tmp_path / "started").write_text("")
        variables = {"ROSTER_ROOT": source.parent, "ROSTER_CACHE": tmp_path / "cache", "LIBRARY": LIBRARY}
        env = {**os.environ, **variables, "RESUME": resume, "STRICT": strict}
        result = subprocess.run(["bash", "-c", SCRIPT, "test", *stages], cwd=source.parent, env=env, timeout=120)
        return result.returncode, started.read_text().split()

    return run


def test_resume_repeats_what_has_not_passed(run):
    assert run("bad", "good", "unable", "partial") == (1, ["bad", "good", "unable", "partial"])
    assert run("bad", "good", "unable", "partial", resume="yes") == (1, ["bad", "unable", "partial"])
    assert run("good") == (0, ["good"])


def test_resume_repeats_a_stage_after_an_edit(run, source):
    run("good")
    source.write_text("edited")
    assert run("good", resume="yes") == (0, ["good"])


def test_resume_keeps_a_stage_that_ignores_the_edited_file(run, source, tmp_path):
    run("good", "compiled")
    source.with_name("page.md").write_text("new")
    assert run("good", "compiled", resume="yes") == (0, ["good"])
    runs = [log.parent for log in tmp_path.glob("cache/test-runs/*/dev/good.log")]
    assert [(directory / "compiled.log").read_text() for directory in runs] == 2 * ["output\n"]


@pytest.mark.parametrize("name", ["source", "new-file", "page.md.in"])
def test_resume_repeats_such_a_stage_after_any_other_edit(run, source, name):
    run("compiled")
    source.with_name(name).write_text("edited")
    assert run("compiled", resume="yes") == (0, ["compiled"])


def test_edit_of_an_ignored_file_passes_a_strict_run(run):
    assert run("writer", strict="yes") == (0, ["writer"])


def test_ignored_rust_tests_name_no_ignored_path():
    """The stages `rust-slow` and `rust-full` run these tests, and aren't repeated after an edit of such a path."""
    root = LIBRARY.parents[1]
    files = [file for directory in ("src", "crates", "tests") for file in (root / directory).rglob("*.rs")]
    files = [file for file in files if "#[ignore" in file.read_text()]
    assert files
    path = re.compile(r'"[^"\s]*(\.md|\.py|\bdocs/[^"\s]*|\bclients/[^"\s]*)"')
    assert [file for file in files if path.search(file.read_text())] == []


def test_stage_does_not_count_for_files_that_changed_during_it(run, source):
    run("editor")
    source.write_text("original")
    assert run("editor", resume="yes") == (0, ["editor"])


def test_edit_during_a_stage_fails_a_strict_run(run):
    assert run("editor", strict="yes") == (1, ["editor"])


def test_resume_repeats_a_stage_whose_product_is_gone(run, tmp_path):
    run("packer")
    assert run("packer", resume="yes") == (0, [])
    (tmp_path / "package").unlink()
    assert run("packer", resume="yes") == (0, ["packer"])


def test_resume_repeats_a_stage_with_other_binaries(run, monkeypatch):
    run("good")
    monkeypatch.setenv("RUSTFLAGS", "other")
    assert run("good", resume="yes") == (0, ["good"])


@pytest.mark.parametrize("stage", ["unable", "partial"])
def test_skip_fails_a_strict_run(run, stage):
    assert run("good", stage)[0] == 0
    assert run("good", stage, resume="yes", strict="yes") == (1, [stage])


def test_lanes_run_side_by_side_before_the_timed_stages(run, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    code, started = run("timed", "receiver", "sender")
    assert (code, started[-1]) == (0, "timed")
