"""One node for all tests of input, and ways to call it."""

import http.client
import json
import os
import subprocess
from contextlib import closing

import pytest

from prove.cluster import child_env

TIMEOUT_S = 60


@pytest.fixture(scope="module")
def node(module_harness):
    return module_harness.new_cluster("node", size=1).start()["n1"]


@pytest.fixture
def call(node):
    """Returns a function that sends an HTTP request, asserts its status, and returns the JSON of the response."""

    def send(line, body=None, status=200):
        method, path = line.split()
        data = json.dumps(body) if isinstance(body, dict) else body
        with closing(http.client.HTTPConnection(node.client_address, timeout=TIMEOUT_S)) as connection:
            connection.request(method, path, data, {"content-type": "application/json"})
            response = connection.getresponse()
            text = response.read()
        assert response.status == status, text
        return json.loads(text) if text.startswith((b"{", b"[")) else text

    return send


@pytest.fixture
def roster(node, tmp_path):
    """Returns a function that runs a command against the node in a temporary directory, and asserts its exit code."""

    def run(*arguments, code=0, stdout=subprocess.PIPE, **variables):
        result = subprocess.run(
            [os.environ["ROSTER_BIN"], *map(str, arguments)],
            env=child_env(**{"ROSTER_ENDPOINTS": node.client_address, **variables}),
            cwd=tmp_path,
            stdout=stdout,
            stderr=subprocess.PIPE,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert result.returncode == code, result.stderr
        return result

    return run
