"""Registers and discovers an instance with the installed Python library. Usage: library_smoke_test.py ROSTER"""

import subprocess
import sys

import roster

with subprocess.Popen(
    [sys.argv[1], "dev", "--nodes", "3", "--port", "0"], stdout=subprocess.PIPE, text=True
) as cluster:
    try:
        assert cluster.stdout is not None
        endpoints = cluster.stdout.readline().strip().removeprefix("export ROSTER_ENDPOINTS=")
        with roster.register("web", port=8080, endpoints=endpoints), roster.discover("web", endpoints=endpoints) as web:
            assert web.pick().port == 8080
    finally:
        cluster.terminate()
