"""Commands read flags, variables and files as people write them."""

import codecs
import json
import os

import pytest

from clients.mounted import OUTAGE_LOGS

pytestmark = pytest.mark.expected_logs(OUTAGE_LOGS)

SERVER = ["server", "--name", "n1", "--data-dir", "data", "--check"]
REMOTE = ["--client-addr", ":7400", "--client-advertise-addr", "n1:7400"]
USAGE_ERROR = 2


def test_peer_urls_form_a_cluster(harness):
    cluster = harness.new_cluster("urls", size=2)
    cluster.initial_cluster = ",".join(f"{server.name}=http://{server.peer_address}/" for server in cluster)
    for server in cluster:
        server.flags = {"peer_advertise_addr": f"http://{server.peer_address}", "client_addr": f":{server.client_port}"}
    members = json.loads(cluster.start().cli("cluster", "members", "-o", "json"))["members"]
    assert [member["peerAddress"] for member in members] == [server.peer_address for server in cluster]


def test_warning_is_a_log_level(harness):
    cluster = harness.new_cluster("warning", size=1, log_level="warning").start()
    cluster["n1"].terminate()
    assert "INFO" not in cluster["n1"].output()


def test_register_normalizes_its_options(roster):
    roster("register", "db", "--address", "db.example.", "--port", 80, "--ttl", 300)
    instance = json.loads(roster("get", "db/db.example:80", "-o", "JSON").stdout)["instance"]
    assert (instance["address"], instance["ttl"]) == ("db.example", "300s")


def test_boolean_variables_accept_numbers(roster):
    roster(*SERVER, *REMOTE, ROSTER_INSECURE="1")
    assert "--insecure" in roster(*SERVER, *REMOTE, code=USAGE_ERROR, ROSTER_INSECURE="0").stderr


def test_empty_variables_are_unset(roster, node):
    roster("list", ROSTER_CA="", ROSTER_TOKEN_FILE="")
    roster("list", ROSTER_ENDPOINTS="", ROSTER_DATA_DIR=str(node.data_dir))
    roster(*SERVER, ROSTER_CONFIG="", ROSTER_TLS="", ROSTER_INSECURE="", ROSTER_HEARTBEAT="")
    for variable in ("ROSTER_JOIN", "ROSTER_INITIAL_CLUSTER"):
        assert variable in roster(*SERVER, code=USAGE_ERROR, **{variable: ""}).stderr


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (["list", "--endpoints", "127.0.0.1:1 127.0.0.1:2"], "commas"),
        ([*SERVER, "--join", "127.0.0.1:1 127.0.0.1:2"], "commas"),
        ([*SERVER, "--initial-cluster", "n1=https://127.0.0.1:7500"], "requires --tls"),
        ([*SERVER, "--heartbeat", "100"], "100ms"),
        ([*SERVER, "--log", "verbose"], "invalid level"),
        (["cert", "certs", "n1", "--valid-for", "365"], "365d"),
        (["agent", "--dns", ":0"], "--insecure"),
    ],
)
def test_usage_error_names_the_cause(roster, arguments, cause):
    assert cause in roster(*arguments, code=USAGE_ERROR).stderr


@pytest.mark.parametrize("command", ["server", "agent"])
def test_config_error_gives_the_line(roster, tmp_path, command):
    (tmp_path / "roster.toml").write_text('[[mounts]]\nadapter = "etcd"\nname = "n1"\n')
    error = roster(command, "--config", "roster.toml", code=USAGE_ERROR).stderr
    assert """line 3, column 1, in 'name = "n1"'""" in error
    assert "must come before the first [[table]]" in error


@pytest.mark.parametrize("arguments", ["server --config", "agent --config", "list --token-file", "list --ca"])
def test_huge_file_is_refused_by_size(roster, tmp_path, arguments):
    with open(tmp_path / "huge", "wb") as file:
        file.truncate(64 << 20)
    assert "16 MiB" in roster(*arguments.split(), "huge", code=USAGE_ERROR).stderr


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_credentials_may_have_a_byte_order_mark(harness, roster, tmp_path, encoding):
    roster("cert", "other", "n1")
    roster("cert", "certs", "n1")
    certs = tmp_path / "certs"
    # The CA that counts is the second in a bundle of two files.
    bundle = [codecs.BOM_UTF8 + (tmp_path / name / "ca.crt").read_bytes() for name in ("other", "certs")]
    (tmp_path / "bundle").write_bytes(b"".join(bundle))
    for path in (certs / "n1").iterdir():
        path.write_text(path.read_text(), encoding)
    cluster = harness.new_cluster(encoding, size=1)
    cluster["n1"].flags = {"tls": certs / "n1"}
    cluster.client_ca = certs / "ca.crt"
    (tmp_path / "token").write_text(cluster.start().token + "\r\n", encoding)
    for ca in (certs / "n1/ca.crt", "bundle"):
        roster("list", "--endpoints", cluster.endpoints, "--ca", ca, "--token-file", "token")


def test_get_shows_tags_and_metadata(roster):
    roster("register", "web/a", "--address", "127.0.0.1", "--permanent", "--tag", "blue", "--meta", "build=42")
    assert roster("get", "web/a").stdout.splitlines()[2:] == ["", "tag   blue", "meta  build=42"]


def test_snapshot_save_writes_to_standard_output(roster, tmp_path):
    roster("register", "saved/a", "--address", "127.0.0.1", "--permanent")
    with open(tmp_path / "backup", "wb") as file:
        assert "to standard output" in roster("snapshot", "save", "-", stdout=file, TMPDIR=str(tmp_path)).stderr
    assert os.listdir(tmp_path) == ["backup"]
    assert "saved" in roster("snapshot", "inspect", "backup", "--list").stdout


def test_snapshot_save_needs_a_reader(roster):
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        assert "cannot write output" in roster("snapshot", "save", "-", stdout=pipe, code=1).stderr
    controller, terminal = os.openpty()
    with open(controller, "rb"), open(terminal, "wb") as file:
        assert "redirect" in roster("snapshot", "save", "-", stdout=file, code=USAGE_ERROR).stderr
