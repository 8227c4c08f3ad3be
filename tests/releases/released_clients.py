"""The agent and the three libraries of the last release, as programs that keep calling a secured cluster.

Each class holds one instance of the service `held` for as long as it runs. Its `call` raises if anything fails.
"""

import itertools
import subprocess
import sys
from contextlib import ExitStack

from agent_clients import TIMEOUT_S, redis_client, zookeeper_client
from clients.agent import Agent
from last_release import extract_release, release_binary
from libraries.drivers import Driver
from libraries.go_tools import go
from libraries.support import eventually
from programs.consul_kv.client import Client as ConsulKeys
from programs.consul_support import PASSING, Api
from prove.cluster import child_env

TTL_S = 15


def credentials(cluster, name, *grants):
    """Returns the variables of a program with a token of its own."""
    token = cluster.create_token(name, "--write", "held", "--write", name, *grants)
    return {"ROSTER_ENDPOINTS": cluster.endpoints, "ROSTER_CA": str(cluster.client_ca), "ROSTER_TOKEN": token}


class ReleasedDriver(Driver):
    """A driver that is started with the given command."""

    def __init__(self, command, log, **variables):
        self.log = log
        with log.open("ab") as stderr:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                env=child_env(**variables),
                text=True,
            )


class Library:
    """Registers and deregisters instances, and follows them with a discovery."""

    def __init__(self, name, driver):
        self.name = name
        self.driver = driver
        self.numbers = itertools.count()
        driver.register("held", service="held", id=name, port=80, ttl_ms=TTL_S * 1000)
        driver.discover("view", service=name, empty_grace_ms=0)

    @classmethod
    def python(cls, harness, cluster):
        source = extract_release(harness.new_dir("python"), "clients/python/src", "tests/libraries/python_driver.py")
        command = [sys.executable, source / "tests/libraries/python_driver.py", "sync"]
        variables = credentials(cluster, "python") | {"PYTHONPATH": str(source / "clients/python/src")}
        return cls("python", ReleasedDriver(command, source / "driver.log", **variables))

    @classmethod
    def go(cls, harness, cluster):
        source = extract_release(harness.new_dir("go"), "clients/go")
        go("build", "-o", source / "driver", "./internal/cmd/driver", cwd=source / "clients/go")
        return cls("go", ReleasedDriver([source / "driver"], source / "driver.log", **credentials(cluster, "go")))

    def call(self):
        port = 1000 + next(self.numbers)
        self.driver.register("brief", service=self.name, id=str(port), port=port, ttl_ms=TTL_S * 1000)
        eventually(lambda: self.driver.ids("view"), [str(port)])
        assert self.driver.ports("view", 1) == [port]
        self.driver.close("brief")

    def close(self):
        self.driver.kill()


class RustLibrary:
    """The release's commands, which are built on its Rust library."""

    def __init__(self, harness, cluster):
        self.binary = release_binary()
        self.env = child_env(**credentials(cluster, "rust", "--write-keys", "rust/*"))
        self.numbers = itertools.count()
        self.holder = harness.new_process("holder")
        self.holder.spawn(
            [self.binary, "register", "held/rust", "--port", 80, "--ttl", f"{TTL_S}s", "--hold"], self.env
        )
        self.watcher = harness.new_process("watcher")
        self.watcher.spawn([self.binary, "watch", "rust"], self.env)

    def run(self, *arguments):
        command = [self.binary, *arguments]
        result = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def call(self):
        name = f"call-{next(self.numbers):05}"
        self.run("register", f"rust/{name}", "--address", "10.0.0.1", "--port", "80", "--permanent")
        eventually(lambda: name in self.watcher.output())
        self.run("kv", "put", "rust/last", name)
        assert self.run("kv", "get", "rust/last") == name
        assert self.holder.alive, self.holder.output()

    def close(self):
        self.holder.kill()
        self.watcher.kill()


class AgentClients:
    """Uses the release's agent through Consul's API, DNS, Redis and ZooKeeper."""

    def __init__(self, harness, cluster):
        token_file = harness.new_dir("token") / "token"
        token_file.write_text(cluster.create_token("agent", "--write", "*", "--write-keys", "*"))
        flags = ["--keys", "--ca", cluster.client_ca, "--token-file", token_file]
        self.agent = Agent(harness, cluster.endpoints, *flags, binary=release_binary()).start()
        self.consul = Api.of(self.agent)
        self.consul.register("held", ID="agent", Address="10.0.0.1", Check=PASSING)
        self.keys = ConsulKeys(self.agent.address("consul"))
        self.numbers = itertools.count()
        self.connections = ExitStack()
        self.redis = self.connections.enter_context(redis_client(self.agent))
        self.zookeeper = self.connections.enter_context(zookeeper_client(self.agent))
        self.zookeeper.create("/session", ephemeral=True)

    def call(self):
        number = next(self.numbers)
        value = str(number).encode()
        address = f"10.1.{number // 256}.{number % 256}"
        self.consul.register("moving", Address=address)
        eventually(lambda: self.consul.resolve("moving.service.consul"), [address])
        eventually(lambda: self.redis.hkeys("service:moving"), [f"{address}:8080"])
        assert self.keys.put("agent/last", value.decode())
        assert self.keys.call("GET", "kv/agent/last?raw&consistent").body == value
        assert self.zookeeper.set("/session", value).version == number + 1

    def close(self):
        self.connections.close()
