"""Runs the examples for Prometheus, proxies, systemd and containers with the real programs.

An example is a fenced block after a comment `<!-- example: NAME -->`. Checks replace its host names, ports and paths
with their own, and otherwise use it verbatim.
"""

from __future__ import annotations

import getpass
import grp
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from manual import examples
from prove.checks import CheckFailed, CheckSkipped, assert_equal, check, http_get, poll, require
from prove.cluster import Process, child_env, free_port
from prove.runner import REPO_ROOT

TIMEOUT_S = 30
# HAProxy is in /usr/sbin, which isn't in every user's PATH.
SYSTEM_PATH = os.environ["PATH"] + ":/usr/sbin"
PAGES = ("docs/operate/monitoring.md", "docs/use/proxies.md", "docs/operate/deploy.md", "docs/operate/containers.md")


def example(name: str, replacements: dict | None = None) -> str:
    """Returns an example. Each text to replace must occur in it."""
    return replace_all(examples.example(PAGES, name), replacements or {})


def replace_all(text: str, replacements: dict) -> str:
    for old, new in replacements.items():
        require(old in text, f"the example doesn't contain {old!r}")
        text = text.replace(old, str(new))
    return text


def node_addresses(cluster) -> dict:
    """Maps the nodes' addresses in the examples to those of `cluster`."""
    return {f"registry-{number}.internal:7400": node.client_address for number, node in enumerate(cluster, 1)}


def require_program(program: str, package: str) -> None:
    if not shutil.which(program, path=SYSTEM_PATH):
        raise CheckSkipped(f"{program} is missing; on Debian: sudo apt-get install {package}")


def write_script(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)


class Sandbox(ExitStack):
    """A check's directory, which is also first in its PATH. Stops the check's processes on exit."""

    def __init__(self, harness, name: str):
        super().__init__()
        self.dir = harness.new_dir(name)
        (self.dir / "roster").symlink_to(harness.binary)
        self.env = child_env(PATH=f"{self.dir}:{SYSTEM_PATH}")

    def run(self, *command) -> str:
        """Runs a command that must succeed, and returns its output."""
        command = [str(part) for part in command]
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        result = subprocess.run(command, cwd=self.dir, env=self.env, check=False, **options)
        require(result.returncode == 0, f"{command[0]} exited with {result.returncode}: {result.stdout[-300:]}")
        return result.stdout

    def roster(self, endpoints: str, arguments: str) -> str:
        return self.run("roster", "--endpoints", endpoints, *arguments.split())

    def statuses(self, endpoints: str) -> list:
        """Returns the statuses of the instances of `web`."""
        instances = json.loads(self.roster(endpoints, "list web -o json"))["instances"]
        return [instance["status"] for instance in instances]

    def spawn(self, name: str, *command) -> Process:
        process = Process(self.dir / f"{name}.log")
        process.spawn(list(command), self.env, cwd=self.dir)
        self.callback(self._kill_group, process)
        return process

    @staticmethod
    def _kill_group(process: Process) -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(TIMEOUT_S)

    def start_instance(self, endpoints: str, name: str, port_name: str = "http") -> Backend:
        """Starts a backend, and registers it as `web/NAME` until the check ends."""
        backend = Backend(name)
        self.callback(backend.stop)
        # A drain covers all instances with the same first port.
        ports = f"--port other={ord(name)} --port {port_name}={backend.server_port}"
        options = f"--address 127.0.0.1 {ports} --zone zone-{name}"
        self.roster(endpoints, f"register web/{name} {options} --permanent")
        self.callback(self.roster, endpoints, f"deregister web/{name}")
        return backend


class Backend(ThreadingHTTPServer):
    """An HTTP server that responds with `NAME 1`, which is also a valid metric."""

    def __init__(self, name: str):
        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                body = f"{name} 1\n".encode()
                self.send_response(200)
                self.send_header("content-type", "text/plain; version=0.0.4")
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_):
                pass

        super().__init__(("127.0.0.1", free_port()), Handler)
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def stop(self) -> None:
        self.shutdown()
        self.server_close()


def get(url: str) -> str:
    try:
        with http_get(url) as response:
            return response.read().decode()
    except (OSError, HTTPException) as error:
        raise CheckFailed(f"GET {url}: {error!r}") from None


@check("prometheus")
def prometheus(harness):
    require_program("prometheus", "prometheus")
    cluster = harness.healthy_cluster()
    address = f"127.0.0.1:{free_port()}"
    expected = [("roster", node.client_address, "", "up") for node in cluster]

    def has_expected_targets():
        targets = json.loads(get(f"http://{address}/api/v1/targets"))["data"]["activeTargets"]
        actual = [(*(t["labels"].get(name, "") for name in ("job", "instance", "zone")), t["health"]) for t in targets]
        assert_equal(sorted(actual), sorted(expected), "targets")
        return True

    with Sandbox(harness, "prometheus") as box:

        def add_instance(name):
            backend = box.start_instance(cluster.endpoints, name, "metrics")
            expected.append(("web", f"127.0.0.1:{backend.server_port}", f"zone-{name}", "up"))

        add_instance("a")
        config = example("prometheus", {**node_addresses(cluster), "refresh_interval: 10s": "refresh_interval: 1s"})
        (box.dir / "prometheus.yml").write_text("global: {scrape_interval: 1s}\n" + config)
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
        box.spawn("prometheus", "prometheus", *options)
        poll("Prometheus scrapes the nodes and the instance", has_expected_targets, TIMEOUT_S, 0.2)
        samples = json.loads(get(f"http://{address}/api/v1/query?query=roster_disk_full"))["data"]["result"]
        assert_equal(len(samples), 3, "number of nodes with the metric roster_disk_full")

        box.roster(cluster.endpoints, "deregister web/a")
        expected.pop()
        add_instance("b")
        poll("Prometheus replaces the instance", has_expected_targets, TIMEOUT_S, 0.2)
    return "scrapes 3 nodes, and follows a replaced instance"


@contextmanager
def load(url: str):
    """Sends requests in the background. Yields a list of the responding backends' names, or of errors."""
    results, stopping = [], threading.Event()

    def send():
        while not stopping.wait(0.005):
            try:
                results.append(get(url).split()[0])
            except CheckFailed as error:
                results.append(error)

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield results
    finally:
        stopping.set()
        thread.join()


def check_proxy(box: Sandbox, cluster, name: str, port: int, allowed_resets=lambda: 0) -> str:
    """Verifies that a running proxy follows the instances of `web`, and that no request fails meanwhile.

    `allowed_resets` returns how many connections the proxy's own reloads may have reset.
    """
    url, endpoints = f"http://127.0.0.1:{port}/", cluster.endpoints
    write_script(box.dir / "roster-follow", example("roster-follow"))
    box.start_instance(endpoints, "a")
    box.spawn("follow", "sh", "-ec", example(f"follow-{name}", node_addresses(cluster)))
    poll(f"{name} forwards to the first instance", lambda: get(url) == "a 1\n", TIMEOUT_S)

    with load(url) as results:

        def wait_for_backends(*names) -> float:
            started_at, start = time.monotonic(), len(results)

            def has_settled():
                latest = results[start:][-12:]
                return len(latest) == 12 and set(latest) == set(names)

            poll(f"{name} forwards to exactly {names}", has_settled, TIMEOUT_S, 0.01)
            return time.monotonic() - started_at

        box.start_instance(endpoints, "b")
        c = box.start_instance(endpoints, "c")
        added_s = wait_for_backends("a", "b", "c")
        box.roster(endpoints, "drain web/a")
        # A drain outlasts its instance, and the next check uses the same cluster and id.
        box.callback(box.roster, endpoints, "undrain web/a")
        drained_s = wait_for_backends("b", "c")
    failures = [str(result) for result in results if isinstance(result, CheckFailed)]
    assert_equal([failure for failure in failures if "ConnectionResetError" not in failure], [], "failed requests")
    require(len(failures) <= allowed_resets(), f"the reloads don't explain these resets: {failures}")

    # The instance stays registered, like a crashed one whose lease hasn't expired yet.
    c.stop()
    assert_equal({get(url) for _ in range(4)}, {"b 1\n"}, "responses after a crash")
    return f"added after {added_s:.1f} s, drained after {drained_s:.1f} s, {len(failures)} of {len(results)} requests reset"


@check("haproxy")
def haproxy(harness):
    require_program("haproxy", "haproxy")
    port = free_port()
    with Sandbox(harness, "proxy") as box:
        (box.dir / "haproxy.cfg").write_text(f"listen web\n  mode http\n  bind 127.0.0.1:{port}\n")
        master = box.spawn("haproxy", "haproxy", "-W", "-db", "-f", box.dir / "haproxy.cfg")
        poll("HAProxy has started", lambda: "Loading success" in master.output(), TIMEOUT_S)
        # HAProxy's systemd unit sends the same signal.
        write_script(box.dir / "systemctl", f'#!/bin/sh\n[ "$*" = "reload haproxy" ] && kill -USR2 {master.pid}\n')
        replacements = {
            "/etc/haproxy": box.dir,
            "bind :80": f"bind 127.0.0.1:{port}",
            "user haproxy": f"user {getpass.getuser()}",
            "group haproxy": f"group {grp.getgrgid(os.getgid()).gr_name}",
        }
        write_script(box.dir / "update-haproxy", example("update-haproxy", replacements))
        return check_proxy(box, harness.healthy_cluster(), "haproxy", port)


@check("caddy")
def caddy(harness):
    require_program("caddy", "caddy")
    port = free_port()
    with Sandbox(harness, "proxy") as box:
        box.env.update(XDG_CONFIG_HOME=str(box.dir), XDG_DATA_HOME=str(box.dir))
        options = f"{{\n\tadmin 127.0.0.1:{free_port()}\n\tdefault_bind 127.0.0.1\n}}\n"
        (box.dir / "Caddyfile").write_text(options)
        server = box.spawn("caddy", "caddy", "run", "--config", "Caddyfile")
        poll("Caddy has started", lambda: "serving initial configuration" in server.output(), TIMEOUT_S)
        replacements = {"/etc/caddy": box.dir, ":80 {": f"{options}\n:{port} {{"}
        write_script(box.dir / "update-caddy", example("update-caddy", replacements))

        # Each reload but the first closes a listener, which resets the connections in its queue. The load has only one.
        def closed_listeners():
            return server.output().count('"uri":"/load"') - 1

        return check_proxy(box, harness.healthy_cluster(), "caddy", port, closed_listeners)


def verify_unit(box: Sandbox, name: str, text: str) -> dict:
    """Verifies a unit with systemd-analyze, and returns its settings."""
    (box.dir / name).write_text(text.replace("ExecStart=roster", f"ExecStart={box.dir}/roster"))
    # Unknown keys and invalid values only cause warnings.
    warnings = [line for line in box.run("systemd-analyze", "verify", box.dir / name).splitlines() if name in line]
    assert_equal(warnings, [], f"warnings about {name}")
    return dict(re.findall(r"^(\w+)=(.*)$", text.replace("\\\n", " "), re.MULTILINE))


@check("systemd-node")
def systemd_node(harness):
    require_program("systemd-analyze", "systemd")
    with Sandbox(harness, "systemd-node") as box:
        config = box.dir / "roster.toml"
        unit = replace_all((REPO_ROOT / "cluster" / "roster.service").read_text(), {"/etc/roster.toml": config})
        settings = verify_unit(box, "roster.service", unit)
        command = shlex.split(settings["ExecStart"])
        config.write_text(examples.example("docs/operate/setup.md", "config"))
        box.run(*command, "--check")

        config.write_text("misspelt = 1\n")
        code = box.spawn("invalid", *command).wait(TIMEOUT_S)
        assert_equal(code, int(settings["RestartPreventExitStatus"]), "exit code with an invalid configuration")

        default_config = (REPO_ROOT / "cluster" / "roster.toml").read_text()
        config.write_text(replace_all(default_config, {f"/var/lib/{settings['StateDirectory']}": box.dir / "data"}))
        address = f"127.0.0.1:{free_port()}"
        node = box.spawn("node", *command, "--client-addr", address, "--peer-addr", f"127.0.0.1:{free_port()}")
        poll("the node is ready", lambda: box.roster(address, "health --ready"), TIMEOUT_S)
        node.signal(signal.SIGTERM)
        assert_equal(node.wait(int(settings["TimeoutStopSec"])), 0, "exit code after SIGTERM")
    return "the unit is valid, and its command runs a node"


@check("systemd-service")
def systemd_service(harness):
    require_program("systemd-analyze", "systemd")
    cluster = harness.healthy_cluster()
    with Sandbox(harness, "systemd-service") as box:
        site = box.dir / "www"
        unit = example("service-unit", {"8080": free_port(), **node_addresses(cluster), "/srv/www": site})
        settings = verify_unit(box, "web.service", unit)

        def wait_for_statuses(*statuses):
            poll(f"the statuses are {statuses}", lambda: box.statuses(cluster.endpoints) == [*statuses], TIMEOUT_S, 0.2)

        site.mkdir()
        service = box.spawn("web", "env", settings["Environment"], *shlex.split(settings["ExecStart"]))
        wait_for_statuses("UP")
        # The server still accepts connections, but responds with 404.
        site.rmdir()
        wait_for_statuses("DOWN")
        service.signal(signal.SIGTERM)
        assert_equal(service.wait(TIMEOUT_S), int(settings["SuccessExitStatus"]), "exit code after SIGTERM")
        assert_equal(box.statuses(cluster.endpoints), [], "statuses after the service has stopped")
    return "the unit is valid, and its instance is UP, then DOWN, then deregistered"


# Stands in for the user's server. Perl is the only language with sockets in the base image.
WEB_SERVER = r"""#!/usr/bin/perl
use IO::Socket::INET;
my $server = IO::Socket::INET->new(LocalPort => 8080, Listen => 16) or die $!;
while (my $client = $server->accept) {
    while (<$client>) { last if /^\r$/ }
    print $client "HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
}
"""
# Prints the name of the base image, after pulling or creating it if necessary.
ENSURE_BASE_IMAGE = """for f in env say image; do . "$1/$f.sh"; done
    choose_base_image roster; ensure_base_image "$PWD"; echo "$IMAGE_BASE"
"""
ADDRESS_TEMPLATE = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"


@check("docker", timeout_s=300)
def docker(harness):
    require_program("docker", "docker.io")
    prefix = f"roster-integrations-{os.getpid()}"
    network, volume, node, container, image, web_image = (
        f"{prefix}-{name}" for name in ("network", "data", "node", "container", "image", "web")
    )
    endpoint = f"127.0.0.1:{free_port()}"
    with Sandbox(harness, "docker") as box:
        try:
            box.run("bash", "-c", "docker info || { echo SKIPPED; exit 1; }")
            base = box.run("bash", "-ec", ENSURE_BASE_IMAGE, "bash", REPO_ROOT / "scripts" / "lib").split()[-1]
        except CheckFailed as error:
            if "SKIPPED" not in str(error):
                raise
            raise CheckSkipped(f"needs a Docker daemon and a base image: {error}") from None
        cleanup = f"""docker rm -f -v {container} {node}; docker volume rm {volume}; docker network rm {network}
            docker image rm {web_image}:registered {web_image} {image}; true"""
        box.callback(box.run, "sh", "-c", cleanup)

        (box.dir / "image" / "dist").mkdir(parents=True)
        shutil.copy(harness.binary, box.dir / "image" / "dist" / "roster")
        shutil.copy(REPO_ROOT / "LICENSE", box.dir / "image")
        dockerfile = REPO_ROOT / "cluster" / "Dockerfile"
        box.run("docker", "build", "-f", dockerfile, f"--build-arg=BASE={base}", "--target=runtime", "-t", image, "image")
        (box.dir / ".dockerignore").write_text("*\n!web-server\n")
        write_script(box.dir / "web-server", WEB_SERVER)
        (box.dir / "Dockerfile").write_text(f"FROM {base}\nCOPY web-server /usr/local/bin/\n")
        box.run("docker", "build", "-t", web_image, ".")

        shared = {"services": network, "registry:7400": f"{node}:7400"}
        names = {"registry-data": volume, "--name registry": f"--name {node}", "roster:local": image}
        box.run("sh", "-ec", example("docker-node", {**shared, **names, "127.0.0.1:7400": endpoint}))
        (box.dir / "Dockerfile").write_text(example("dockerfile", {"my-web": web_image, "roster:local": image}))
        box.run("sh", "-ec", example("docker-service", {**shared, "my-web": web_image, "web-1": container}))

        poll("the container's instance is UP", lambda: box.statuses(endpoint) == ["UP"], TIMEOUT_S, 0.2)
        address = box.run("docker", "inspect", "-f", ADDRESS_TEMPLATE, container)
        assert_equal(box.roster(endpoint, "resolve web").strip(), f"{address.strip()}:8080", "address of the instance")
        box.run("docker", "stop", container)
        assert_equal(box.statuses(endpoint), [], "statuses after docker stop")

        names = {"name: services": f"name: {network}", "registry:7400": f"{node}:7400"}
        companion = example("companion", {**names, "my-web": web_image, "roster:local": image})
        (box.dir / "compose.yml").write_text(companion)
        check_companion(box, prefix, endpoint)
    return "a container registers its own address or another's, and is deregistered when it stops"


def check_companion(box: Sandbox, project: str, endpoint: str) -> None:
    plugin = subprocess.run(["docker", "compose", "version"], capture_output=True, check=False).returncode == 0
    compose = [*(["docker", "compose"] if plugin else ["docker-compose"]), "-p", project, "-f", "compose.yml"]
    box.callback(box.run, *compose, "down", "--volumes", "--timeout", "1")
    for step, status in (["up", "-d"], "UP"), (["kill", "web"], "DOWN"), (["start", "web"], "UP"):
        box.run(*compose, *step)
        poll(f"the instance is {status}", lambda it=status: box.statuses(endpoint) == [it], 2 * TIMEOUT_S, 0.2)
    box.run(*compose, "stop", "--timeout", "5", "web-registration")
    assert_equal(box.statuses(endpoint), [], "statuses after the companion has stopped")
    require("is out of service" in box.run(*compose, "logs", "web-registration"), "the companion didn't drain")
