"""The harnesses that own the tests' processes, and the scan of those processes' logs after each test."""

import fcntl
import os
import shutil
import signal
import termios
from contextlib import contextmanager, suppress

import pytest

from prove.load import stop_background_clients
from prove.logs import format_unexpected_lines
from prove.runner import DEFAULT_SEED, REPO_ROOT, Harness, binary_under_test, new_root
from prove.stubs import generate_stubs

_open_harnesses = []
# The harnesses that were open when a test failed. Their directories are kept.
_failed_harnesses = set()


def pytest_addoption(parser):
    parser.addoption("--seed", type=int, default=DEFAULT_SEED, help=f"random seed (default: {DEFAULT_SEED})")
    parser.addoption("--keep", action="store_true", help="keep data and logs even if all tests pass")
    parser.addoption("--threads", type=int, help="the number of threads with which each node serves clients")


def pytest_configure():
    # Nodes run in process groups of their own, so only the fixtures can end them. A shell's background job ignores
    # SIGINT, and would pass that on to the programs under test.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    # Programs under test, such as `roster lock`, must not find the developer's terminal.
    if os.getsid(0) != os.getpid():
        with suppress(OSError), open("/dev/tty") as terminal:
            fcntl.ioctl(terminal, termios.TIOCNOTTY)


@pytest.fixture(scope="session", autouse=True)
def grpc_stubs(tmp_path_factory):
    generate_stubs(REPO_ROOT / "proto", tmp_path_factory.mktemp("stubs"))


@contextmanager
def open_harness(config):
    binary = binary_under_test()
    assert os.access(binary, os.X_OK), f"{binary} not found; run scripts/build or set ROSTER_BIN"
    harness = Harness(binary, new_root("test"), config.getoption("seed"))
    harness.threads = config.getoption("threads")
    _open_harnesses.append(harness)
    try:
        yield harness
    finally:
        _open_harnesses.remove(harness)
        harness.close()
    if harness not in _failed_harnesses:
        late_lines = harness.unexpected_logs({})
        assert not late_lines, f"{format_unexpected_lines(late_lines)}; see {harness.root}"
        if not config.getoption("keep"):
            shutil.rmtree(harness.root, ignore_errors=True)


@pytest.fixture
def harness(pytestconfig):
    """Owns the processes of one test."""
    with open_harness(pytestconfig) as harness:
        yield harness


@pytest.fixture(scope="module")
def module_harness(pytestconfig):
    """Owns the processes that the tests of one file share."""
    with open_harness(pytestconfig) as harness:
        yield harness


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    expected = {part: reason for mark in item.iter_markers("expected_logs") for part, reason in mark.args[0].items()}
    try:
        yield
    finally:
        stop_background_clients()
        lines = [line for harness in _open_harnesses for line in harness.unexpected_logs(expected)]
        item.add_report_section("call", "unexpected log lines", "\n".join(lines))
    if lines:
        pytest.fail(format_unexpected_lines(lines), pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed:
        _failed_harnesses.update(_open_harnesses)
    report.sections += [("data and logs", str(harness.root)) for harness in _open_harnesses]
    return report


def pytest_terminal_summary(terminalreporter, config):
    if config.getoption("keep"):
        sections = {section for report in terminalreporter.stats.get("passed", []) for section in report.sections}
        for title, directory in sorted(sections):
            if title == "data and logs":
                terminalreporter.line(f"{title}: {directory}")
