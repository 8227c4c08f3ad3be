"""Starting datacenters: their order, their configuration, and `roster dev`."""

import json
import re
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.support import TIMEOUT_S, eventually
from prove.checks import poll
from prove.cluster import run_cli
from prove.logs import STALE_REMOTE_LOGS
from prove.runner import Harness

from .sites import Sites

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | STALE_REMOTE_LOGS)]

# These configurations are rejected before the node opens a connection.
BAD_TABLES = [
    *(({"name": name}, "must not be one of") for name in ("any", "service", "addr", "svc")),
    *(({"name": name}, "1 to 63") for name in ("", "a.b", "x" * 64)),
    ({"name": "EAST"}, "must differ"),
    ({"name": None}, "name"),
    *(({"endpoints": value}, "endpoints") for value in (None, [], ["127.0.0.1:port"])),
    *(({"max-age": value}, "max-age") for value in ("2s", "soon", "-1s")),
    ({"import": "a/b/c"}, "import"),
    ({"max_age": "5m"}, "max_age"),
]


@pytest.mark.parametrize("order", [("east", "west"), ("west", "east")], ids="-".join)
def test_clusters_start_in_either_order(new_sites: Callable[..., Sites], order: tuple[str, str]) -> None:
    sites = new_sites()
    first, second = (sites[name] for name in order)
    first.start()
    first.add("web/a")
    eventually(lambda: bool(first.mirror(second.name).error))
    second.start()
    second.add("web/b")
    sites.sync()
    assert first.read("web", second.name) == (second.name, ["b"])
    assert second.read("web", first.name) == (first.name, ["a"])


def test_bad_configurations_are_explained(new_sites: Callable[..., Sites]) -> None:
    east = new_sites().east
    valid = east.remotes["west"]
    # This address reaches the test's own link, but doesn't count as loopback.
    exposed = {"endpoints": [valid["endpoints"][0].replace("127.0.0.1", "[::ffff:127.0.0.1]")]}
    cases = [({"west": valid | table}, text) for table, text in [*BAD_TABLES, (exposed, "--insecure")]]
    cases += [({"west": valid, "WEST": valid}, "must differ"), (dict.fromkeys("abcdefghi", valid), "at most 8")]
    for remotes, text in cases:
        east.remotes = remotes
        east.write_config()
        east.server.expect_start_failure(text)
    east.config.write_text('datacenter = "any"')
    east.server.expect_start_failure("must not be one of")
    assert not east.server.data_dir.exists()


def test_unusable_remotes_are_reported(new_sites: Callable[..., Sites], tmp_path: Path) -> None:
    east = new_sites().east
    valid = east.remotes["west"]
    cases = {
        "loop": ({"endpoints": [east.server.client_address]}, "this cluster itself"),
        "no-ca": ({"ca": tmp_path / "missing"}, "cannot read"),
        "bad-ca": ({"ca": east.config}, "invalid ca"),
        "no-token": ({"token-file": tmp_path / "missing"}, "token-file"),
    }
    east.remotes = {name: valid | table for name, (table, _) in cases.items()}
    east.start()
    eventually(
        lambda: [east.mirror(name) for name, (_, text) in cases.items() if text not in east.mirror(name).error], []
    )
    assert {east.read("web", name) for name in cases} == {"NOT_READY"}


@pytest.mark.parametrize("flags", [[], ["--tls", "--nodes", "3"]], ids=["plain", "tls"])
def test_dev_links_datacenters_and_keeps_their_data(harness: Harness, flags: list[str]) -> None:
    command = [harness.binary, "dev", "--datacenters", "east,west", "--port", "0", "-o", "json", *flags]

    def cli(site: dict[str, Any], *args: str) -> str:
        credentials = ["--ca", site["ca"], "--token-file", site["tokenFile"]] if flags else []
        result = run_cli(harness.binary, ",".join(site["endpoints"]), *args, *credentials)
        return (result.stderr if result.returncode else result.stdout).strip()

    for is_first_run in (True, False):
        process = harness.new_process("dev")
        process.spawn([*command, "--data-dir", harness.root / "dev"])
        ready = poll("the endpoints", lambda it=process: re.search(r"^{.*}\n", it.output(), re.M | re.S), TIMEOUT_S)
        east = json.loads(ready[0])
        assert "remotes" in east, process.output()
        west = east["remotes"]["west"]
        assert "CURRENT" in cli(east, "datacenters") and "CURRENT" in cli(west, "datacenters")
        if is_first_run:
            print(cli(west, "register", "web/w1", "--address", "127.0.0.1", "--port", "2001", "--permanent"))
        eventually(partial(cli, east, "resolve", "web", "--dc", "any"), "127.0.0.1:2001")
        process.signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 0


@pytest.mark.parametrize("names", ["east,east", "east,any", "east,", "../east", ",".join("abcdefghij")])
def test_dev_rejects_bad_names(harness: Harness, names: str) -> None:
    process = harness.new_process("dev")
    process.spawn([harness.binary, "dev", "--port", "0", "--datacenters", names])
    assert process.wait(TIMEOUT_S) > 0
    assert "--datacenters" in process.output()


def test_cluster_with_another_name_is_not_mirrored(new_sites: Callable[..., Sites]) -> None:
    sites = new_sites()
    east = sites.east
    east.remotes["north"] = east.remotes.pop("west")
    sites.west.start()
    east.start()
    eventually(lambda: east.mirror("north").error, 'its endpoints lead to the datacenter "west"')
    assert east.read("web", "north") == "NOT_READY"
