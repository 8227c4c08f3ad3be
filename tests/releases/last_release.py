"""Provides the binary and the files of the last release, from the repository's history."""

import subprocess
from pathlib import Path

from prove.runner import REPO_ROOT

RELEASE = "62c64fe1"


def release_binary() -> str:
    return subprocess.check_output([REPO_ROOT / "scripts/build-release", RELEASE], text=True).strip()


def extract_release(directory: Path, *paths: str) -> Path:
    """Copies files and directories of the release into `directory`, and returns that."""
    archive = subprocess.check_output(["git", "archive", RELEASE, *paths], cwd=REPO_ROOT)
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    return directory
