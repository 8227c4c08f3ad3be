"""Before log format 3, the web UI works without the history, and says why that is missing."""

import subprocess

import pytest
from playwright.sync_api import expect

from clients.ui_browser import rows, visit
from prove.logs import REJECTED_CALL_LOGS

from .ui_support import Team, confirm, edit


@pytest.mark.full
@pytest.mark.expected_logs(REJECTED_CALL_LOGS | {"kind=UPGRADE_INCOMPLETE": "the cluster has an old log format"})
def test_screens_say_why_there_is_no_history(harness):
    build = [harness.repo_root / "scripts" / "build-release", "21ca797e"]
    team = Team(harness, binary=subprocess.check_output(build, text=True).strip())
    team.cluster.cli("cluster", "settings", "format-max=2")
    team.server.terminate()
    team.cluster.binary = harness.binary
    team.cluster.heal()
    team.register("web/a", "10.0.0.1")
    team.put("config/a", "old")
    with team.page("alice", "/services") as page:
        for route, row in (("/services", "web"), ("/services/default/web", "a"), ("/keys/config/a", "Version 1")):
            visit(page, team.server, route, "log format 3")
            expect(rows(page)).to_have_text([row])
            expect(page.locator(".warning")).to_have_count(0)
        edit(page, "new")
        confirm(page)
    assert team.value("config/a") == b"new"
