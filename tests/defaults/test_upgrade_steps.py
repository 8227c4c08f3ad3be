"""An installation of the last release upgrades by the changelog's steps, and each skipped step is named."""

from contextlib import ExitStack

import pytest

from access.certificates import root_ca
from libraries.names import holds_for
from libraries.support import TIMEOUT_S, eventually
from prove.logs import MIXED_VERSION_LOGS, OPEN_CLUSTER_LOGS, REJECTED_CALL_LOGS
from releases.last_release import release_binary

from .hosts import ADDRESS, Site
from .test_anonymous_admins import STEP_LOGS

NAME = "nodes.example.test"
FORMAT_DELAY_S = 60
LOGS = STEP_LOGS | OPEN_CLUSTER_LOGS | MIXED_VERSION_LOGS | REJECTED_CALL_LOGS
LOGS |= {"upgrade is waiting for an unreachable member": "the test stops a node"}

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(LOGS)]


def files(node):
    return {path: path.read_bytes() for path in node.data_dir.rglob("*") if path.is_file()}


def assert_exits(node, step, *flags):
    before = files(node)
    assert node.start(*flags).process.wait(TIMEOUT_S) > 0
    assert step in node.output()
    assert files(node) == before


def test_open_cluster_with_a_company_ca_is_upgraded(harness, tmp_path):
    with ExitStack() as cleanup:
        site = Site(harness, cleanup, 3)
        first, root = site.nodes[0], root_ca(tmp_path)
        old = ["--tls", root.issue("node", [NAME], addresses=[ADDRESS]).mount(tmp_path / "tls")]
        new = [*old, "--peer-name", NAME]
        site.variables["ROSTER_CA"] = root.path
        for node in site.nodes:
            node.start(*old, "--cancel-future-watches", binary=release_binary())
        first.wait_ready()
        assert first.admin("auth", "anonymous", "admin").returncode == 0
        site.cli("kv", "put", "config/color", "blue")
        site.cli("cluster", "settings", "format-max=4")

        first.stop()
        assert_exits(first, "--cancel-future-watches", *new, "--cancel-future-watches")
        assert_exits(first, "set --peer-name", *old)
        first.start(*new)
        eventually(lambda: "roster auth anonymous none" in first.output())
        assert not first.is_ready()
        # The other nodes serve the callers that the first one turns away.
        for number in range(5):
            site.cli("register", f"web/{number}", "--address", ADDRESS, "--port", f"8{number}", "--permanent")
        assert "may do everything" in first.admin("auth", "status").stdout

        site.variables["ROSTER_TOKEN"] = site.cli("auth", "token", "create", "ops", "--admin")
        site.cli("auth", "anonymous", "none")
        first.wait_ready()
        for node in site.nodes[1:]:
            node.stop()
            node.start(*new).wait_ready()
        site.cli("kv", "put", "config/color", "green")
        assert "log format 5" in site.run("kv", "history", "config/color", "--erase").stderr

        site.cli("cluster", "settings", "format-max=auto")
        eventually(lambda: any("upgraded format=5" in it.output() for it in site.nodes), True, 3 * FORMAT_DELAY_S)
        first.stop()
        first.start(*new).wait_ready()
        assert "blue" in first.admin("kv", "history", "config/color").stdout
        assert len(site.cli("resolve", "web").split()) == 5
        site.cli("kv", "history", "config/color", "--erase")
        assert "blue" not in site.cli("kv", "history", "config/color")


def test_node_that_waits_for_a_step_can_be_rolled_back(harness):
    with ExitStack() as cleanup:
        site = Site(harness, cleanup, 1)
        [node], flags = site.nodes, ("--tls", site.issue_certificates() / "n1")
        node.start(*flags, binary=release_binary()).wait_ready()
        assert node.admin("auth", "anonymous", "admin").returncode == 0
        node.stop()
        node.start(*flags)
        holds_for(FORMAT_DELAY_S + 15, lambda: "format upgraded" in node.output(), False)
        node.stop()
        node.start(*flags, binary=release_binary()).wait_ready()
