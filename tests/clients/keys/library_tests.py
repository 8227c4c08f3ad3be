"""Runs python-etcd3's own tests, from the archive that scripts/setup downloads."""

from __future__ import annotations

import os
import shutil
import tarfile
from contextlib import ExitStack, closing
from importlib.metadata import version
from pathlib import Path
from xml.etree import ElementTree

from prove.checks import assert_equal, check, require
from prove.cluster import child_env

from ..support import url
from .support import OLD_PYTHON

# This is the only test that fails with etcd 3.4. It would also enable authentication on whatever listens on port 2379.
EXCLUDED = "test_user_pwd_auth"
TOTAL, MIN_PASSED = 81, 76
# The tests that fail, by reason. All others must pass.
EXPECTED_FAILURES = {
    "there are no alarms": ["create_alarm_all_members", "create_alarm_specific_member", "list_alarms", "disarm_alarm"],
    "backups don't have etcd's format": ["snapshot"],
}
# The tests mostly sleep, so these groups run at the same time. Each has a cluster of the given size.
GROUPS = {"test_lock": 1, "watch": 1, "not test_lock and not watch": 3}


def start_cluster(harness, size: int):
    """Starts a cluster whose nodes have the names that the tests expect."""
    cluster = harness.new_cluster("library-tests", size=0)
    servers = [cluster.add(f"pifpaf{number}") for number in range(size)]
    cluster.initial_cluster = ",".join(f"{server.name}={server.peer_address}" for server in servers)
    cluster.start().wait_for_addresses()
    return cluster


def start_tests(harness, cluster, directory: Path, selection: str, report: Path):
    node = cluster.leader()
    others = " ".join(str(server.pid) for server in cluster.others(node.name))
    env = child_env(PYTHON_ETCD_HTTP_URL=url(node), OTHER_NODE_PIDS=others, TEST_ETCD_VERSION="v3.4", no_proxy="*")
    options = ["-p", "etcd3_plugin", "--disable-warnings", "--tb=short", "--junitxml", report]
    process = harness.new_process("pytest")
    process.spawn([OLD_PYTHON, "-m", "pytest", *options, "-k", f"{selection} and not {EXCLUDED}"], env, cwd=directory)
    return process


@check("library-tests", timeout_s=300)
def library_tests_pass(harness):
    root, name = harness.new_dir("python-etcd3"), f"etcd3-{version('etcd3')}"
    with tarfile.open(Path(os.environ["ROSTER_CACHE"], f"{name}.tar.gz")) as archive:
        archive.extractall(root, [member for member in archive if member.name.startswith(f"{name}/tests/")])
    shutil.copy(Path(__file__).with_name("etcd3_plugin.py"), root / name)
    with ExitStack() as stack:
        processes = []
        for selection, size in GROUPS.items():
            cluster = stack.enter_context(closing(start_cluster(harness, size)))
            processes.append(start_tests(harness, cluster, root / name, selection, root / f"{len(processes)}.xml"))
        for process in processes:
            process.wait(240)

    cases = [case for report in root.glob("*.xml") for case in ElementTree.parse(report).iter("testcase")]
    assert_equal(len({(case.get("classname"), case.get("name")) for case in cases}), TOTAL, "number of tests")
    # A test case has child elements if it failed, was skipped, or had an error in a fixture.
    failed = {case.get("name").removeprefix("test_") for case in cases if len(case)}
    expected = {name for names in EXPECTED_FAILURES.values() for name in names}
    assert_equal(sorted(failed - expected), [], f"unexpected failures in {processes[0].log.parent}/pytest-*.log")
    assert_equal(sorted(expected - failed), [], "expected failures that didn't happen")
    passed = TOTAL - len(failed)
    require(passed >= MIN_PASSED, f"only {passed} of {TOTAL} tests pass, want {MIN_PASSED}")
    return f"{passed} of the {TOTAL} tests of {name} that pass with etcd 3.4 pass"
