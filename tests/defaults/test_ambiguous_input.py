"""The command line refuses input that probably means something else, and both meanings can be written."""

import json

import pytest

from clients.keys.support import fails, kv, put, run

USAGE = 2
LISTS = [
    (["--tag", "a,b"], "--tag a --tag b"),
    (["--tag", "a=1,b=2"], "--tag a=1 --tag b=2"),
    (["--meta", "a=1,b=two words"], "--meta a=1 --meta 'b=two words'"),
]


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("input", size=1).start()


def value_of(cluster, key):
    return run(cluster, "roster", "kv", "get", key).stdout


def instances(cluster, *arguments):
    return json.loads(cluster.cli("list", *arguments, "-o", "json")).get("instances", [])


@pytest.mark.parametrize(("flags", "advice"), LISTS)
def test_list_in_one_flag_is_refused(cluster, flags, advice):
    for command in "register refused/a", "register refused/a --hold", "update refused/a", "list", "watch":
        fails(cluster, USAGE, f"{advice}; for one with a comma, add --literal", *command.split(), *flags)
    fails(cluster, USAGE, advice, "run", "refused", *flags, "--", "echo", "started")
    assert instances(cluster, "refused") == []


def test_commas_can_be_written(cluster):
    lists = ["--tag", "a,b", "--meta", "a=1,b=2"]
    cluster.cli("register", "web/a", "--permanent", "--literal", *lists)
    (record,) = instances(cluster, "web", "--literal", *lists)
    assert (record["tags"], record["metadata"]) == (["a,b"], {"a": "1,b=2"})
    fails(cluster, USAGE, "repeat --tag -TAG", "update", "web/a", "--tag", "-a,b")
    fails(cluster, USAGE, "--meta a- --meta b-", "update", "web/a", "--meta", "a-,b-")
    cluster.cli("update", "web/a", "--tag", "-a,b", "--literal")
    cluster.cli("update", "web/a", "--tag", "traefik.entrypoints=web,secure", "--meta", "a=b,c")
    (record,) = instances(cluster, "web")
    assert (record["tags"], record["metadata"]) == (["traefik.entrypoints=web,secure"], {"a": "b,c"})


def test_filter_that_would_match_nothing_is_refused(cluster):
    fails(cluster, USAGE, "--meta build=42", "list", "--meta", "build:42")
    fails(cluster, USAGE, "--zone a --zone b", "list", "--zone", "a,b")
    assert instances(cluster, "--meta", "build:42", "--zone", "a,b", "--literal") == []


def test_failed_pipe_and_file_name_keep_the_value(cluster):
    put(cluster, "settings", "me@example.com")
    fails(cluster, USAGE, "kv put KEY ''", "kv", "put", "settings")
    fails(cluster, USAGE, "kv put KEY ''", "kv", "put", "settings", "-")
    fails(cluster, USAGE, "kv put KEY < app.toml", "kv", "put", "settings", "@app.toml")
    assert value_of(cluster, "settings") == b"me@example.com"
    for arguments, stdin, expected in [
        (["@a", "--literal"], b"", b"@a"),
        ([""], b"", b""),
        ([], b"@b", b"@b"),
        (["--literal"], b"", b""),
    ]:
        put(cluster, "settings", *arguments, input=stdin)
        assert value_of(cluster, "settings") == expected


def test_text_in_place_of_base64_writes_nothing(cluster):
    put(cluster, "debug", "false")
    file = json.dumps([{"key": "another", "text": "1"}, {"key": "debug", "value": "true"}]).encode()
    fails(cluster, USAGE, 'write "text" in place of "value"', "kv", "import", input=file)
    assert value_of(cluster, "debug") == b"false"
    fails(cluster, 1, "not found", "kv", "get", "another")
    kv(cluster, "import", "--literal", input=file)
    assert value_of(cluster, "debug") == b"\xb6\xbb\x9e"


def test_star_is_no_wildcard(cluster):
    put(cluster, "star/*a", "1")
    commands = ["kv get", "kv watch", "kv delete", "kv rollback --to 1", "changes", "import etcd 127.0.0.1:1"]
    for command in [*(f"{it} --prefix" for it in commands), "kv export"]:
        fails(cluster, USAGE, "no wildcard, so write star/", *command.split(), "star/*")
    assert kv(cluster, "delete", "--prefix", "star/*", "--literal")["deleted"] == "1"


def test_deleting_a_directory_needs_prefix(cluster):
    put(cluster, "jobs/10", "1")
    for key in "jobs", "jobs/":
        fails(cluster, USAGE, "kv delete --prefix jobs/", "kv", "delete", key)
        assert kv(cluster, "delete", key, "--literal")["deleted"] == "0"
    assert kv(cluster, "delete", "jobs/1")["deleted"] == "0"
