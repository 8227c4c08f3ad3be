"""Beyond loopback, callers without a token only get what an operator has given them."""

from contextlib import ExitStack

import pytest

from libraries.support import eventually
from prove.logs import OPEN_CLUSTER_LOGS, REJECTED_CALL_LOGS

from .hosts import Site

STEP_LOGS = {"not ready: an operator must take a step": "nobody has closed the cluster"}

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS)]


@pytest.fixture
def site(harness):
    """A node without TLS that has a secret."""
    with ExitStack() as cleanup:
        site = Site(harness, cleanup, 1)
        site.nodes[0].start("--insecure").wait_ready()
        site.cli("kv", "put", "db/password", "hunter2")
        yield site


def assert_refused(site, cause):
    for arguments in ("kv", "get", "db/password"), ("auth", "token", "create", "intruder", "--admin"):
        result = site.run(*arguments, "--timeout", "2s")
        assert (result.stdout, cause in result.stderr) == ("", True), result.stderr


def test_restore_with_tls_closes_an_open_backup(site, tmp_path):
    [node] = site.nodes
    site.cli("snapshot", "save", tmp_path / "backup")
    node.stop()
    node.data_dir = tmp_path / "restored"
    node.start("--tls", site.issue_certificates() / "n1", "--restore", tmp_path / "backup").wait_ready()
    assert_refused(site, "requires a token")
    assert node.admin("kv", "get", "db/password").stdout.strip() == "hunter2"


@pytest.mark.expected_logs(STEP_LOGS)
@pytest.mark.parametrize("role", ["none", "read", "admin"])
def test_node_that_gets_tls_waits_for_a_choice(site, role):
    [node] = site.nodes
    node.stop()
    flags = "--tls", site.issue_certificates() / "n1"
    node.start(*flags)
    eventually(lambda: "roster auth anonymous none" in node.output())
    assert not node.is_ready()
    assert_refused(site, "roster auth anonymous none")

    for arguments in ("token", "create", "ops", "--admin"), ("anonymous", role):
        assert node.admin("auth", *arguments).returncode == 0
    node.wait_ready()
    node.stop()
    node.start(*flags).wait_ready()
    results = site.run("kv", "get", "db/password"), site.run("kv", "put", "other", "1")
    assert [it.returncode == 0 for it in results] == [role != "none", role == "admin"]


@pytest.mark.expected_logs(OPEN_CLUSTER_LOGS)
def test_insecure_keeps_a_node_with_tls_open(site):
    [node] = site.nodes
    node.stop()
    node.start("--tls", site.issue_certificates() / "n1", "--insecure").wait_ready()
    assert site.cli("kv", "get", "db/password") == "hunter2"
