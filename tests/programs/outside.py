"""Finds the outside programs that `scripts/setup --full` installs, and starts the original servers."""

import json
import os
import urllib.request
from pathlib import Path

import pytest

from prove.checks import poll
from prove.cluster import child_env, free_port

DIRECTORIES = {
    "consul": "consul/bin",
    "etcd": "etcd-server/usr/bin",
    "kube-apiserver": "kubernetes-server/bin",
    "traefik": "traefik/bin",
}


def program(name):
    """Returns the path of a program, or skips the test if it is missing."""
    path = Path(os.environ["ROSTER_CACHE"], DIRECTORIES[name], name)
    if not path.exists():
        pytest.skip(f"{name} is missing: install micromamba, and run scripts/setup --full")
    return path


def start_consul(harness, node="host1"):
    """Starts a real Consul, and returns the addresses of its HTTP API and of its DNS."""
    ports = {name: free_port() for name in ("http", "dns", "server", "serf_lan")}
    config = harness.new_dir("consul") / "consul.json"
    config.write_text(json.dumps({"ports": {**ports, "serf_wan": -1, "grpc": -1}, "disable_update_check": True}))
    flags = ["-dev", f"-node={node}", "-bind=127.0.0.1", "-log-level=warn", f"-config-file={config}"]
    harness.new_process("consul").spawn([program("consul"), "agent", *flags], child_env())
    address = f"127.0.0.1:{ports['http']}"
    poll("Consul is ready", lambda: try_get(f"http://{address}/v1/health/node/{node}"), 60)
    return address, f"127.0.0.1:{ports['dns']}"


def try_get(url):
    """Returns the JSON at `url`, or None if the request fails."""
    try:
        with urllib.request.urlopen(url, timeout=5) as response:
            return json.load(response)
    except OSError:
        return None
