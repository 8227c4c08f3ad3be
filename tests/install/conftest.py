"""Fixtures for Docker's base image, and for clusters of an installed binary."""

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from prove.cluster import Cluster

from .commands import CHECKOUT, succeeds

EXIT_SKIPPED = 77


def ensure_base_image(directory: Path, binary: str = "") -> str:
    """Returns the name of a Debian image that can run the binary, or skips the test."""
    if not succeeds("docker", "info"):
        pytest.skip("needs a Docker daemon")
    script = """for library in env say image; do . "scripts/lib/$library.sh"; done
        [ -z "$2" ] || choose_base_image "$2" || { say_error "the binary's glibc is too new"; exit "$STAGE_SKIPPED"; }
        ensure_base_image "$1" >&2
        say "$IMAGE_BASE"
    """
    result = subprocess.run(
        ["bash", "-ec", script, "-", directory, binary], cwd=CHECKOUT, capture_output=True, text=True
    )
    if result.returncode == EXIT_SKIPPED:
        pytest.skip(result.stderr.strip())
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


@pytest.fixture
def base_image(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The base image of the Dockerfile."""
    return ensure_base_image(tmp_path_factory.mktemp("image"))


@pytest.fixture
def image_for_binary(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A Debian image that runs the binary under test."""
    return ensure_base_image(tmp_path_factory.mktemp("image"), os.environ["ROSTER_BIN"])


@pytest.fixture
def start_cluster(harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[Path], Cluster]:
    """A function that starts three nodes of a binary, outside the checkout."""
    monkeypatch.chdir(tmp_path)

    def start(binary: Path) -> Cluster:
        harness.binary = str(binary)
        return harness.new_cluster("cluster").start()

    return start
