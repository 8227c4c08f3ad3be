"""A pytest plugin that points python-etcd3's tests at a given cluster. It runs in the old virtual environment.

PYTHON_ETCD_HTTP_URL is the node to call, and OTHER_NODE_PIDS lists the processes of the other nodes.
"""

import contextlib
import functools
import os
import signal
from urllib.parse import urlparse

import etcd3
import pytest
from hypothesis import HealthCheck, settings

# Each example runs etcdctl, so the default of 100 examples would take minutes. The tests inherit this profile.
settings.register_profile("short", max_examples=3, database=None, suppress_health_check=list(HealthCheck))
settings.load_profile("short")


@contextlib.contextmanager
def without_quorum():
    pids = [int(pid) for pid in os.environ["OTHER_NODE_PIDS"].split()]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


@pytest.fixture(autouse=True)
def use_given_cluster(request, monkeypatch):
    """Keeps the tests from calling port 2379, and from pausing processes that they find by name."""
    node = urlparse(os.environ["PYTHON_ETCD_HTTP_URL"])
    monkeypatch.setattr(etcd3, "client", functools.partial(etcd3.client, host=node.hostname, port=node.port))
    monkeypatch.setattr(request.module, "_out_quorum", without_quorum)
