import subprocess
from contextlib import closing

import pytest

from .container import UNSHARE
from .control_plane import ControlPlane
from .host import Host
from .terminal import EXAMPLES, Terminal


@pytest.fixture
def terminal(harness):
    if subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("needs permission to create a mount namespace with unshare")
    with closing(Host(harness, ControlPlane(harness))) as host:
        terminal = Terminal(harness, host)
        terminal.set_values(base=EXAMPLES["values"], voters="voters: {count: 1}")
        yield terminal
