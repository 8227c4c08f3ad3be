"""Collects the functions that `@check` registers, and adds the options that select them by name."""

import pytest

from prove.checks import CHECKS, CheckSkipped


def pytest_addoption(parser):
    parser.addoption("--only", nargs="+", metavar="NAME", help="run only these checks; NAME may also be a prefix")
    parser.addoption("--list", action="store_true", help="print the names of the checks instead of running them")


def pytest_pycollect_makemodule(module_path, parent):
    if not module_path.name.startswith("test_"):
        return CheckModule.from_parent(parent, path=module_path)


class CheckModule(pytest.Module):
    """A file whose checks run in the order of their registration, and share a harness."""

    def collect(self):
        module = self.obj.__name__
        return [self._new_item(check) for check in CHECKS if check.module == module]

    def _new_item(self, check):
        @pytest.mark.timeout(check.timeout_s, func_only=True)
        @pytest.mark.expected_logs(check.expected_logs)
        def run(module_harness, request):
            request.node.user_properties.append(("summary", check.run(module_harness) or ""))

        return CheckItem.from_parent(self, name=check.name, callobj=run)


class CheckItem(pytest.Function):
    def reportinfo(self):
        return self.path, 0, self.name


def has_name(item, name):
    """Returns True if `name` is the name of a check, or its first words."""
    return item.name == name or item.name.startswith(name + "-")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if names := config.getoption("only"):
        for name in names:
            if not any(has_name(item, name) for item in items):
                raise pytest.UsageError(f"unknown check {name}; use --list to see all checks")
        items[:] = [item for item in items if any(has_name(item, name) for name in names)]


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session):
    if session.config.getoption("list") and not session.testsfailed:
        print("\n".join(item.name for item in session.items))
        return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    try:
        return (yield)
    except CheckSkipped as reason:
        pytest.skip(f"{item.name}: {reason}")


def pytest_report_teststatus(report):
    """Shows what a check has measured."""
    if report.when == "call" and report.passed and (summary := dict(report.user_properties).get("summary")):
        return "passed", ".", f"PASSED {' '.join(summary.split())}"
