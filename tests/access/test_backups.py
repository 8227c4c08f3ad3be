"""Scheduled backups: their grant, the script of the timer, the metric and the alert."""

import json
import os
import re
import shutil
import subprocess

import pytest

from prove.checks import http_get
from prove.cluster import child_env, run_cli
from prove.logs import REJECTED_CALL_LOGS

from .token_support import TIMEOUT_S, closed_cluster

pytestmark = pytest.mark.expected_logs(REJECTED_CALL_LOGS)


def backup_age(server):
    with http_get(f"http://{server.client_address}/metrics") as page:
        return float(re.search(r"^roster_backup_age_seconds (\S+)", page.read().decode(), re.MULTILINE)[1])


def run_script(harness, cluster, token, directory, keep):
    if not (directory / "roster").exists():
        (directory / "roster").symlink_to(harness.binary)
    env = child_env(PATH=f"{directory}:{os.environ['PATH']}", DIRECTORY=str(directory / "backups"), KEEP=keep)
    env |= {"ROSTER_ENDPOINTS": cluster.endpoints, "ROSTER_TOKEN": token}
    script = harness.repo_root / "cluster/helm/roster/files/back-up.sh"
    return subprocess.run(["sh", script], env=env, timeout=TIMEOUT_S, check=False).returncode


def test_script_saves_and_prunes_with_a_node_down(harness, tmp_path):
    cluster = closed_cluster(harness, size=3)
    token, reader = cluster.create_token("backup", "--backups"), cluster.create_token("reader", "--read", "*")
    cluster["n1"].kill()
    cluster.wait_ready(["n2", "n3"])
    backups = tmp_path / "backups"
    backups.mkdir()
    old = [f"2020010{day}T000000Z.backup" for day in (1, 2, 3)]
    for name in [*old, "notes.txt"]:
        (backups / name).touch()

    for secret, keep in (reader, "1"), (token, "0"), (token, "two"):
        assert run_script(harness, cluster, secret, tmp_path, keep) != 0
    assert len(list(backups.iterdir())) == 4
    assert [backup_age(cluster[name]) for name in ("n2", "n3")] == [float("inf")] * 2

    assert run_script(harness, cluster, token, tmp_path, "2") == 0
    assert sorted(os.listdir(backups)) == [old[2], (backups / "latest").resolve().name, "latest", "notes.txt"]
    cluster.cli("snapshot", "inspect", backups / "latest")
    for server in cluster:
        server.kill()
    cluster.heal()
    assert min(map(backup_age, cluster)) < float("inf")


def test_backup_that_is_not_stored_does_not_count(harness):
    cluster = closed_cluster(harness)
    command = [harness.binary, "snapshot", "save", "-", "--endpoints", cluster.endpoints]
    with open("/dev/full", "wb") as full:
        result = subprocess.run(command, env=child_env(ROSTER_TOKEN=cluster.token), stdout=full, check=False)
    assert (result.returncode, backup_age(cluster["n1"])) == (1, float("inf"))


def test_grant_allows_nothing_else(harness):
    cluster = closed_cluster(harness)
    token = cluster.create_token("backup", "--backups")
    assert run_cli(harness.binary, cluster.endpoints, "auth", "whoami", token=token).stdout == "backup: backups\n"
    for command in "list", "kv get a", "kv put a b", "auth token list", "cluster settings":
        result = run_cli(harness.binary, cluster.endpoints, *command.split(), token=token)
        assert "its grants are: backups" in result.stderr, command


@pytest.mark.full
def test_alert_fires_a_day_after_the_last_backup(harness, tmp_path):
    if not shutil.which("promtool"):
        pytest.skip("promtool is missing: run scripts/setup --full")

    def case(keys, ages, hours_and_results):
        """The series have a sample every 5 min, so that none is stale."""
        series = [(f'roster_backup_age_seconds{{job="roster",instance="{it}"}}', age) for it, age in enumerate(ages)]
        series.append(('roster_keys{job="roster"}', f"{keys}x400"))
        alert = {
            "exp_labels": {"job": "roster", "severity": "warning"},
            "exp_annotations": {
                "summary": "roster has had no backup for more than a day",
                "runbook": "docs/operations.md#old-backups",
            },
        }
        return {
            "interval": "5m",
            "input_series": [{"series": name, "values": values} for name, values in series],
            "alert_rule_test": [
                {"eval_time": f"{hours}h", "alertname": "RosterBackupOld", "exp_alerts": [alert] * fires}
                for hours, fires in hours_and_results
            ],
        }

    never = "Inf " * 401
    cases = [
        case(0, [never, "0+300x400"], [(25, False), (27, True)]),
        # The node that has had the backup is down after an hour.
        case(0, [never, "0+300x12"], [(3, False), (23, False), (27, True)]),
        case(0, [never], [(30, False)]),
        case(5, [never], [(23, False), (25, True)]),
    ]
    rules = str(harness.repo_root / "cluster/observability/alerts.yml")
    (tmp_path / "tests.json").write_text(
        json.dumps({"rule_files": [rules], "evaluation_interval": "1h", "tests": cases})
    )
    subprocess.run(["promtool", "test", "rules", tmp_path / "tests.json"], check=True)
