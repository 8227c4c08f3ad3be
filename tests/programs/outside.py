"""Finds the outside programs that `scripts/setup --full` installs, and starts the original servers."""

import json
import os
import socket
import urllib.request
from pathlib import Path

import pytest

from prove.checks import poll
from prove.cluster import child_env, free_port

DIRECTORIES = {
    "consul": "consul/bin",
    "coredns": "coredns/bin",
    "etcd": "etcd-server/usr/bin",
    "geckodriver": "geckodriver/bin",
    "helm": "kubernetes-helm/bin",
    "kube-apiserver": "kubernetes-server/bin",
    "kube-controller-manager": "kubernetes-server/bin",
    "kubectl": "kubernetes-client/bin",
    "prometheus": "prometheus/bin",
    "traefik": "traefik/bin",
}
JARS = Path("/usr/share/java")


def program(name):
    """Returns the path of a program, or skips the test if it is missing."""
    path = Path(os.environ["ROSTER_CACHE"], DIRECTORIES[name], name)
    if not path.exists():
        pytest.skip(f"{name} is missing: install micromamba, and run scripts/setup --full")
    return path


def start_consul(harness, node="host1", more_flags=()):
    """Starts a real Consul, and returns the addresses of its HTTP API and of its DNS."""
    ports = {name: free_port() for name in ("http", "dns", "server", "serf_lan")}
    config = harness.new_dir("consul") / "consul.json"
    config.write_text(json.dumps({"ports": {**ports, "serf_wan": -1, "grpc": -1}, "disable_update_check": True}))
    flags = ["-dev", f"-node={node}", "-bind=127.0.0.1", "-log-level=warn", f"-config-file={config}"]
    harness.new_process("consul").spawn([program("consul"), "agent", *flags, *more_flags], child_env())
    address = f"127.0.0.1:{ports['http']}"
    poll("Consul is ready", lambda: try_get(f"http://{address}/v1/health/node/{node}"), 60)
    return address, f"127.0.0.1:{ports['dns']}"


def java(harness, *libraries):
    """Returns the command that runs Java with ZooKeeper and other libraries, or skips the test if one is missing."""
    jars = [JARS / f"{name}.jar" for name in ("zookeeper", "slf4j-simple", *libraries)]
    for jar in jars:
        if not jar.exists():
            pytest.skip(f"{jar} is missing: run scripts/setup --full")
    # ZooKeeper and Curator resolve the machine's name, which is slow if DNS doesn't know it.
    hosts = harness.new_dir("java") / "hosts"
    hosts.write_text(f"127.0.0.1 localhost {socket.gethostname()}\n")
    properties = [f"-Djdk.net.hosts.file={hosts}", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
    tuning = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m"]
    return ["java", *tuning, *properties, "-cp", ":".join(map(str, jars))]


def start_zookeeper(harness):
    """Starts a real ZooKeeper, and returns its address."""
    directory, port = harness.new_dir("zookeeper"), free_port()
    settings = {"dataDir": directory, "clientPortAddress": "127.0.0.1", "clientPort": port, "tickTime": 2000}
    settings |= {"forceSync": "no", "admin.enableServer": "false", "4lw.commands.whitelist": "*"}
    config = directory / "zoo.cfg"
    config.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    arguments = ["-Dznode.container.checkIntervalMs=1000", "org.apache.zookeeper.server.ZooKeeperServerMain", config]
    process = harness.new_process("zookeeper")
    process.spawn([*java(harness), *arguments], child_env())

    def is_serving():
        assert process.alive, process.output()
        try:
            with socket.create_connection(("127.0.0.1", port), 5) as connection, connection.makefile("rb") as response:
                connection.sendall(b"srvr")
                return b"Mode: standalone" in response.read()
        except OSError:
            return False

    poll("ZooKeeper is ready", is_serving, 60, 0.2)
    return f"127.0.0.1:{port}"


def try_get(url):
    """Returns the JSON at `url`, or None if the request fails."""
    try:
        with urllib.request.urlopen(url, timeout=5) as response:
            return json.load(response)
    except OSError:
        return None
