"""No client sends a token in plain text beyond loopback, unless its endpoint says `http://`."""

import itertools
import select
import socket
import stat
import subprocess
from contextlib import ExitStack

import pytest

from libraries.drivers import KINDS, Driver, DriverError
from libraries.moving_host import Namespace
from libraries.names import holds_for
from libraries.support import TIMEOUT_S, eventually
from prove.cluster import child_env

# An address of the test's own network namespace. The node has the port 7400, and 7401 only records connections.
REMOTE = "192.0.2.1"
REFUSED = [
    f"{REMOTE}:7401",
    "registry.test:7401",
    "localhost.test:7401",
    f"[::ffff:{REMOTE}]:7401",
    f"127.0.0.1:7400,{REMOTE}:7401",
    f"{REMOTE}:7401,http://{REMOTE}:7400",
]
ALLOWED = [
    "127.0.0.1:7400",
    "127.8.9.10:7400",
    "localhost:7400",
    "[::1]:7402",
    f"http://{REMOTE}:7400",
    "HTTP://registry.test:7400",
    f"http://127.0.0.1:7400,{REMOTE}:7400",
]


class Site:
    """A node without TLS, on which only a token may write."""

    def __init__(self, harness, cleanup):
        self.harness, self.cleanup = harness, cleanup
        self.numbers = itertools.count(1)
        self.namespace = Namespace(cleanup)
        self.namespace.ip(f"address add {REMOTE}/32 dev lo")
        self.data_dir = harness.new_dir("n1")
        flags = ["--name", "n1", "--data-dir", self.data_dir, "--client-addr", "0.0.0.0:7400,[::1]:7402", "--insecure"]
        with self.namespace.entered():
            self.recorder = cleanup.enter_context(socket.create_server((REMOTE, 7401)))
            command = [harness.binary, "server", *flags, "--client-advertise-addr", f"{REMOTE}:7401"]
            harness.new_process("server").spawn(command, child_env())
        eventually(lambda: self.run("list").returncode, 0)
        self.token = self.run("auth", "token", "create", "ops", "--admin").stdout.strip()
        assert self.run("auth", "anonymous", "read", ROSTER_TOKEN=self.token).returncode == 0

    def run(self, *arguments, **variables):
        command = [*self.namespace.prefix, self.harness.binary, *arguments]
        return subprocess.run(command, env=child_env(**variables), capture_output=True, text=True, timeout=TIMEOUT_S)

    def driver(self, kind, **variables):
        with self.namespace.entered():
            driver = Driver(kind, self.harness.root / f"driver-{next(self.numbers)}.log", **variables)
        self.cleanup.callback(driver.kill)
        return driver

    def register(self, kind, endpoints):
        """Registers an instance with the token, and returns the error, if any."""
        variables = {"ROSTER_ENDPOINTS": endpoints, "ROSTER_TOKEN": self.token}
        if kind == "command":
            result = self.run("register", "web", "--address", REMOTE, "--port", "80", "--permanent", **variables)
            return result.stderr if result.returncode else None
        driver = self.driver(kind, **variables)
        try:
            driver.register("r", service="web", port=next(self.numbers))
        except DriverError as error:
            return str(error)
        except (AssertionError, BrokenPipeError):
            assert driver.process.wait(TIMEOUT_S) != 0
            return driver.log.read_text()
        driver.close("r")
        driver.process.kill()
        return None

    def is_contacted(self):
        return bool(select.select([self.recorder], [], [], 0)[0])


@pytest.fixture
def site(harness, resolver):
    resolver.publish({"registry.test": REMOTE, "localhost.test": REMOTE})
    with ExitStack() as cleanup:
        yield Site(harness, cleanup)


@pytest.mark.parametrize("kind", ["command", *KINDS])
def test_token_needs_loopback_or_an_explicit_scheme(site, kind):
    for endpoints in REFUSED:
        error = site.register(kind, endpoints)
        assert not site.is_contacted(), endpoints
        for part in ("refusing to send a token in plain text", "ROSTER_CA", "https://", "http://"):
            assert part in error, endpoints
        assert site.token not in error
    for endpoints in [*ALLOWED, f"unix:{site.data_dir}/admin.sock"] if kind == "command" else ALLOWED:
        assert site.register(kind, endpoints) is None, endpoints
    assert site.run("list", ROSTER_ENDPOINTS=f"{REMOTE}:7400").returncode == 0


@pytest.mark.full
@pytest.mark.parametrize("kind", KINDS)
def test_learned_member_gets_the_token_only_with_http(site, kind):
    def start(endpoints):
        driver = site.driver(kind, ROSTER_ENDPOINTS=endpoints, ROSTER_TOKEN=site.token)
        # The Python library only keeps its connections while something uses them.
        driver.discover("d", service="web")
        return driver

    def is_contacted_by(driver):
        # The Rust library looks for members after a call.
        driver.register("r", service="web", port=next(site.numbers))
        driver.close("r")
        return site.is_contacted()

    careful = start("127.0.0.1:7400")
    holds_for(3, lambda: is_contacted_by(careful), False)
    trusting = start("http://127.0.0.1:7400")
    eventually(lambda: is_contacted_by(trusting))


@pytest.mark.full
def test_agent_and_mirror_refuse_to_start(site, tmp_path):
    (tmp_path / "token").write_text(site.token)
    (tmp_path / "node.toml").write_text(f"""
        [[remote]]
        name = "west"
        endpoints = ["{REMOTE}:7401"]
        token-file = "{tmp_path}/token"
    """)
    agent = ["agent", "--redis", "127.0.0.1:6379", "--endpoints", f"{REMOTE}:7401", "--token-file", tmp_path / "token"]
    mirror = ["server", "--name", "n2", "--config", tmp_path / "node.toml", "--insecure"]
    mirror += ["--client-addr", "127.0.0.1:7410", "--peer-addr", "127.0.0.1:7510", "--data-dir", tmp_path / "n2"]
    for command in (agent, mirror):
        result = site.run(*command)
        assert result.returncode != 0 and f"write http://{REMOTE}:7401" in result.stderr
    assert not site.is_contacted()


@pytest.mark.full
@pytest.mark.parametrize("kind", KINDS)
def test_only_its_owner_can_read_a_cache_file(site, kind, tmp_path):
    cache = tmp_path / "web.cache"
    cache.touch(0o644)
    site.driver(kind).discover("d", service="web", cache_file=cache)
    eventually(lambda: cache.stat().st_size > 0)
    assert stat.S_IMODE(cache.stat().st_mode) == 0o600
