"""Runs the script of the chart's backup job."""

import subprocess
from pathlib import Path

import pytest

from prove.runner import REPO_ROOT

pytestmark = pytest.mark.full

OLD = [f"2020010{day}T000000Z.backup" for day in (1, 2, 3)]


@pytest.mark.parametrize(("keep", "kept"), [(1, []), (3, OLD[1:]), (9, OLD)])
def test_only_a_successful_backup_deletes_the_oldest(harness, tmp_path, keep, kept):
    cluster = harness.new_cluster("backup", size=1).start()
    for name in [*OLD, "manual.backup"]:
        (tmp_path / name).touch()
    command = ["sh", REPO_ROOT / "cluster/helm/roster/files/back-up.sh"]
    env = {
        "PATH": f"{Path(harness.binary).parent}:/usr/bin:/bin",
        "ROSTER_ENDPOINTS": cluster.endpoints,
        "DIRECTORY": tmp_path,
        "KEEP": str(keep),
    }
    assert subprocess.run(command, env=env | {"ROSTER_TOKEN_FILE": "missing"}).returncode != 0
    assert {path.name for path in tmp_path.iterdir()} == {*OLD, "manual.backup"}
    subprocess.run(command, env=env, check=True)
    latest = (tmp_path / "latest").resolve(strict=True).name
    assert {path.name for path in tmp_path.iterdir()} == {*kept, latest, "latest", "manual.backup"}
