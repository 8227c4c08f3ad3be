"""Checks that the generated reference matches the binary."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_reference_is_up_to_date(tmp_path):
    command = [sys.executable, ROOT / "scripts/flag-reference", os.environ["ROSTER_BIN"], "--output", tmp_path]
    subprocess.run(command, check=True, timeout=300)
    for name in ("flags.md", "commands.md"):
        committed = (ROOT / "docs/reference" / name).read_text()
        assert committed == (tmp_path / name).read_text(), 'run scripts/flag-reference "$ROSTER_BIN"'
