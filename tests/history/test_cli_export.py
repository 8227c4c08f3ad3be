"""`roster kv export` and `roster kv import`."""

import base64
import json
import re

import pytest

from history.cli_support import KEY_MAX_BYTES, VALUE_MAX_BYTES, Cli
from programs.consul_support import start_agent
from prove.checks import http_get
from prove.logs import REJECTED_CALL_LOGS

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def cli(module_harness):
    return Cli(module_harness.new_cluster("export", size=1).start())


def entry(key, value=b"v", flags=0):
    return {"key": key, "flags": flags, "value": base64.b64encode(value).decode()}


def file(*entries):
    return json.dumps(entries).encode()


def test_round_trip_keeps_every_byte(cli):
    team = cli.with_token("team", "--write-keys", "all/*")
    entries = [entry(f"all/{number:03}") for number in range(300)]
    entries += [entry("all/empty", b""), entry("all/flags", bytes(range(256)), 2**64 - 1)]
    entries += [entry(f"all/{letter}".ljust(KEY_MAX_BYTES, "k"), bytes(VALUE_MAX_BYTES)) for letter in "xy"]
    entries.append({"key_base64": base64.b64encode(b"all/\xff").decode(), "flags": 0, "value": "DQo="})
    assert team.json("kv", "import", input=file(*entries))["created"] == str(len(entries))
    assert cli.get(b"all/\xff") == b"\r\n"
    saved = team.run("kv", "export", "all/").stdout
    assert json.loads(saved) == entries
    assert len(team.json("kv", "export", "all/x")) == 1
    cli.put("all/007", b"changed")
    counts = team.json("kv", "import", "-", input=saved)
    assert (counts["updated"], counts["unchanged"]) == ("1", str(len(entries) - 1))
    assert cli.get("all/007") == b"v"


def key_calls(cli) -> int:
    with http_get(f"http://{cli.cluster['n1'].client_address}/metrics") as page:
        text = page.read().decode()
    return sum(map(int, re.findall(r'(?m)^roster_requests_total\{method="[^"]*/(?:Range|Txn)",.*\} (\d+)$', text)))


def test_import_reads_many_keys_in_one_call(cli):
    content = file(*(entry(f"many/{number}") for number in range(1000)))
    cli.run("kv", "import", input=content)
    before = key_calls(cli)
    assert cli.json("kv", "import", input=content)["unchanged"] == "1000"
    assert 0 < key_calls(cli) - before < 20


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_import_reads_values_that_exceed_one_response(cli):
    content = file(*(entry(f"large/{number}", bytes(VALUE_MAX_BYTES)) for number in range(12)))
    assert cli.json("kv", "import", input=content)["created"] == "12"
    assert cli.json("kv", "import", input=content)["unchanged"] == "12"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_from_windows_load(cli, tmp_path, encoding):
    path, key = tmp_path / "keys.json", f"ü/{encoding}"
    path.write_text(json.dumps([entry(key)], indent=1, ensure_ascii=False), encoding, newline="\r\n")
    assert cli.lines("kv", "import", path, "--dry-run")[0] == f"create {key}"
    assert "not found" in cli.error("kv", "get", key)
    cli.run("kv", "import", path)
    assert cli.get(key) == b"v"


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_bad_file_writes_nothing(cli):
    good = [entry(f"bad/{number}") for number in range(130)]
    cli.put("leased", b"x", "--ttl", "1h")
    for content, reason in [
        (b"\n", "it is empty"),
        (file(*good)[:-1], "EOF"),
        (file(*good, good[0]), "entry 131: the key bad/0 appears twice"),
        (file(*good, entry("")), "1 to 4096 bytes"),
        (file(*good, entry("z", bytes(VALUE_MAX_BYTES + 1))), "more than"),
        (file(*good, {"key": "z", "value": "plain text"}), "not base64"),
        (file(*good, {"key": "z"}), "expected either value or text"),
        (file(*good, {**entry("z"), "ttl": 5}), "unknown field `ttl`"),
        (file(*good, entry("leased")), "has a lease"),
        (file(*good, entry("/roster/default/web/a")), "mount"),
    ]:
        assert reason in cli.error("kv", "import", input=content)
    narrow = cli.with_token("narrow", "--write-keys", "bad/*", "--read-keys", "z")
    assert "may not" in narrow.error("kv", "import", input=file(*good, entry("z")))
    assert cli.json("kv", "export", "bad/") == []


def test_export_leaves_out_leases_and_instances(cli):
    cli.run("register", "db/a", "--address", "10.0.0.1", "--port", 80, "--permanent")
    cli.run("kv", "import", input=file(entry("/a"), entry("/z")))
    cli.put("/leased", b"x", "--ttl", "1h")
    result = cli.run("kv", "export", "/")
    assert json.loads(result.stdout) == [entry("/a"), entry("/z")]
    assert b"keys left out" in result.stderr


def test_flags_and_locked_keys_of_consul_survive(cli, harness):
    api = start_agent(harness, cli.cluster, "--keys")
    cli.run("kv", "import", input=file(entry("config/a", b"1", 42)))
    cli.put("config/a", b"2")
    cli.run("kv", "rollback", "config/a")
    assert [(key["Flags"], key["Value"]) for key in api.get("kv/config/a")] == [(42, "MQ==")]
    session = api.call("PUT", "session/create", {}).ok()["ID"]
    api.put(f"kv/config/b?acquire={session}")
    assert cli.json("kv", "get", "config/b")["keys"][0]["lock"] == "holder"
    assert cli.json("kv", "export", "config/") == [entry("config/a", b"1", 42), entry("config/b", b"")]
