"""Prints the names that a binary offers, except those that a .names file already has.

Usage: names.py BINARY

Each line of a .names file is `scope: name name...`. The first word of the scope is the kind of its names.
"""

import contextlib
import http.client
import json
import os
import re
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path

TIMEOUT_SECONDS = 60
# A scope and a name in it.
Entry = tuple[str, str]

# The error for each of these files lists the keys or values that are valid in the place of `unknown`.
CONFIG_PROBES = {
    "server": "unknown = 1",
    "server remote": "remote = [{unknown = 1}]",
    "agent": "unknown = 1",
    "agent services": "services = [{unknown = 1}]",
    "agent mounts": "mounts = [{unknown = 1}]",
    "agent mounts.publish": "mounts = [{publish = {unknown = 1}}]",
    "agent mounts.adapter": 'mounts = [{adapter = "unknown"}]',
    "agent mounts.expire": 'mounts = [{expire = "unknown"}]',
}


def environment(variables: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("ROSTER_")} | variables


def run(binary: str, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [binary, *arguments]
    return subprocess.run(command, env=environment(variables), capture_output=True, text=True, timeout=TIMEOUT_SECONDS)


@contextlib.contextmanager
def dev_cluster(binary: str, *arguments: str, **variables: str) -> Iterator[dict[str, str]]:
    """Runs `roster dev` on free ports, and yields its addresses by protocol."""
    with tempfile.TemporaryDirectory() as data:
        command = [binary, "dev", "--port", "0", "--data-dir", data, "-o", "json", *arguments]
        with subprocess.Popen(command, env=environment(variables), stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout
                addresses = json.loads(process.stdout.readline())
                yield addresses | {"endpoints": ",".join(addresses["endpoints"])}
            finally:
                process.kill()


def request(address: str, method: str, path: str, body: str | None = None) -> tuple[int, str]:
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path, body, {"Content-Type": "application/json"} if body else {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def aliases(text: str) -> list[str]:
    return [name for names in re.findall(r"\[alias(?:es)?: (.*?)\]", text) for name in names.split(", ")]


def option_names(text: str) -> Iterator[str]:
    """Returns the flags, `flag=value` pairs and `$VARIABLE`s in a command's help."""
    for block in re.split(r"(?m)^(?= {2}[-<\[]| {6}--|\S)", text):
        if match := re.match(r" +(?:(-\w), )?(--[\w-]+|[<\[])", block):
            flags = [match[2], *aliases(block)] if match[2].startswith("--") else []
            values = re.findall(r"(?m)^ +- ([\w-]+)(?::|$)", block)
            values += "".join(re.findall(r"\[possible values: (.*?)\]", block)).replace(",", "").split()
            yield from filter(None, [match[1], *flags])
            yield from (f"{flag}={value}" for flag in flags or ["ARGUMENT"] for value in values)
            yield from ("$" + name for name in re.findall(r"\[env: (\w+)", block))


def command_line(binary: str, *command: str) -> Iterator[Entry]:
    scope = " ".join(["roster", *command])
    result = run(binary, *command, "--help", COLUMNS="1000")
    result.check_returncode()
    text = result.stdout.partition("\nExamples:")[0]
    own_options = text.partition("\nGlobal options:")[0] if command else text
    yield from ((scope, name) for name in option_names(own_options) if not command or name not in ("-h", "--help"))
    listing = text.partition("\nCommands:\n")[2].partition("\n\n")[0]
    yield from ((scope, name) for name in aliases(listing))
    for name in re.findall(r"(?m)^  (?!help )(\S+)", listing):
        yield scope, name
        yield from command_line(binary, *command, name)


def config_keys(binary: str) -> Iterator[Entry]:
    with tempfile.NamedTemporaryFile() as file:
        for scope, text in CONFIG_PROBES.items():
            Path(file.name).write_text(text)
            expected = run(binary, scope.split()[0], "--config", file.name).stderr.partition("`unknown`, expected")[2]
            yield from ((f"config {scope}", key) for key in re.findall("`(.*?)`", expected))


def routes(binary: str) -> Iterator[Entry]:
    """Returns the routes of the OpenAPI document, with their `?parameter`s."""
    with dev_cluster(binary) as addresses:
        status, body = request(addresses["endpoints"], "GET", "/v1/openapi.json")
    paths = json.loads(body)["paths"] if status == 200 and body else {}
    for path, operations in paths.items():
        for method, operation in operations.items():
            yield f"http {method.upper()}", path
            for parameter in operation.get("parameters", []):
                if parameter["in"] == "query":
                    yield f"http {method.upper()} {path}", "?" + parameter["name"]


def metrics(binary: str) -> Iterator[Entry]:
    with dev_cluster(binary) as addresses:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            _, page = request(addresses["endpoints"], "GET", "/metrics")
            # The free space is missing until the node has measured it for the first time.
            if "roster_disk_free_bytes" in page or "roster_disk_full" not in page or time.monotonic() > deadline:
                break
            time.sleep(0.05)
    yield from ((f"metrics {kind}", name) for name, kind in re.findall(r"(?m)^# TYPE (\S+) (\S+)", page))


def agent_metrics(binary: str) -> Iterator[Entry]:
    with dev_cluster(binary, "--agent") as addresses:
        # A counter with labels appears with its first sample.
        request(addresses["consul"], "GET", "/")
        _, page = request(addresses["consul"], "GET", "/metrics")
    yield from ((f"agent-metrics {kind}", name) for name, kind in re.findall(r"(?m)^# TYPE (\S+) (\S+)", page))


OBSERVERS: dict[str, Callable[[str], Iterator[Entry]]] = {
    "roster": command_line,
    "config": config_keys,
    "http": routes,
    "metrics": metrics,
    "agent-metrics": agent_metrics,
}


def recorded() -> Iterator[Entry]:
    for file in sorted(Path(__file__).parent.glob("*.names")):
        for scope, names in re.findall(r"(?m)^([^#].*?): (.*)", file.read_text().replace("\n    ", " ")):
            yield from ((scope, name) for name in names.split())


def render(entries: set[Entry]) -> str:
    scopes: dict[str, list[str]] = {}
    for scope, name in sorted(entries):
        scopes.setdefault(scope, []).append(name)
    lines = (f"{scope}: {' '.join(names)}" for scope, names in scopes.items())
    return "\n".join(textwrap.fill(line, 120, subsequent_indent="    ", break_on_hyphens=False) for line in lines)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    print(render({entry for observe in OBSERVERS.values() for entry in observe(sys.argv[1])} - set(recorded())))
