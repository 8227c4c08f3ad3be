"""`roster kv history`, `diff` and `rollback`, the setting `versioned-keys`, and the marks of locks."""

import re

import pytest

from clients.keys.support import Holder, run, wait_for_contenders
from history.cli_support import VALUE_MAX_BYTES, Cli
from manual.examples import example


@pytest.fixture(scope="module")
def cli(module_harness):
    return Cli(module_harness.new_cluster("keys", size=1).start())


def test_compacted_change_is_found_and_undone(cli):
    key, ann = "config/app", cli.with_token("ann", "--write-keys", "config/*")
    good = cli.put(key, b"a\r\nb\n")
    between = cli.put("other", b"x")
    ann.put(key, b"a\r\n\x1b[2J")
    bad = ann.put(key, b"a\r\n\x1b[2J")
    before = cli.json("kv", "history", key)["changes"]
    cli.compact()
    assert ann.json("kv", "history", key)["changes"] == before
    assert [row.split()[4] for row in ann.lines("kv", "history", key, "-o", "wide")] == ["AUTHOR", "-", "ann", "-"]
    assert ann.get(key, "--rev", between) == b"a\r\nb\n"
    _, label, _, *lines = ann.lines("kv", "diff", key)
    assert label.endswith("by ann)")
    assert lines == [r" a\r", "-b", r"+\u{1b}[2J", r"\ No newline at end of value"]
    assert f"has revision {bad}, not {good}" in ann.error("kv", "rollback", key, "--if-revision", good)
    assert "no known version" in ann.error("kv", "rollback", key, "--to", between)
    assert ann.json("kv", "rollback", key)["toRevision"] == str(good)
    assert cli.get(key) == b"a\r\nb\n"
    assert not cli.json("kv", "diff", key, good)["changed"]


@pytest.mark.full
def test_history_adds_the_versions_to_what_the_node_knows(cli):
    revisions = [str(cli.put("config/busy", b"%d" % number)) for number in range(22)]

    def listed(*flags):
        found = cli.json("kv", "history", "config/busy", *flags)
        return [change["modRevision"] for change in found["changes"]], found["more"]

    assert listed() == (revisions, False)
    assert listed("--limit", 3) == (revisions[-3:], True)
    cli.compact()
    assert listed() == (revisions[2:], False)
    assert listed("--limit", 3) == (revisions[-3:], True)
    assert "compacted" in cli.error("kv", "get", "config/busy", "--rev", revisions[1])


@pytest.mark.full
def test_large_binary_versions_span_pages(cli):
    key, values = b"config/\xff", [bytes([byte]) * VALUE_MAX_BYTES for byte in (253, 254, 255)]
    first, second, _ = [cli.put(key, value) for value in values]
    cli.compact()
    assert cli.lines("kv", "diff", key, first, second)[2].startswith("binary values differ")
    cli.run("kv", "rollback", key, "--to", first)
    assert cli.get(key) == values[0]


@pytest.mark.full
def test_rollback_only_deletes_when_told_to(cli):
    key = "config/deleted"
    assert "no known versions" in cli.error("kv", "rollback", key)
    cli.put(key, b"1")
    assert "no known earlier value" in cli.error("kv", "rollback", key)
    deletion = cli.json("kv", "delete", key)["revision"]
    cli.compact()
    assert "not found" in cli.error("kv", "get", key, "--rev", deletion)
    assert cli.lines("kv", "diff", key)[3:] == ["-1"]
    cli.run("kv", "rollback", key)
    cli.run("kv", "delete", key)
    cli.put(key, b"bad")
    cli.run("kv", "rollback", key)
    assert cli.get(key) == b"1"
    assert cli.json("kv", "rollback", key, "--to", deletion)["deleted"]
    assert "not found" in cli.error("kv", "get", key)


@pytest.mark.full
def test_values_with_a_lease_are_neither_guessed_nor_restored(cli):
    key, lease = "config/leased", cli.json("kv", "put", "leased", "x", "--ttl", "1h")["leaseId"]
    first = cli.put(key, b"1")
    cli.put(key, b"2", "--lease", lease)
    unrecorded = cli.put(key, b"3", "--lease", lease)
    assert "it has a lease" in cli.error("kv", "rollback", key)
    assert "while it has a lease" in cli.notes("kv", "history", key)
    cli.run("lease", "revoke", lease)
    assert "had a lease" in cli.error("kv", "rollback", key)
    cli.compact()
    assert "had a lease" in cli.error("kv", "rollback", key)
    cli.run("kv", "rollback", key, "--to", first)
    assert cli.get(key) == b"1"
    assert "compacted" in cli.error("kv", "get", key, "--rev", unrecorded)


@pytest.mark.full
def test_compaction_changes_nothing_about_leased_values(cli):
    key = "config/temporary"
    cli.put(key, b"off")
    cli.put(key, b"on", "--ttl", "1h")
    cli.put(key, b"bad")
    cli.compact()
    assert "had a lease" in cli.error("kv", "rollback", key)
    cli.put(key, b"on", "--ttl", "1h")
    deletion = cli.json("kv", "delete", key)["revision"]
    unrecorded = cli.put(key, b"again", "--ttl", "1h")
    cli.run("kv", "delete", key)
    cli.compact()
    assert cli.json("kv", "history", key)["changes"][-1]["modRevision"] == deletion
    assert "compacted" in cli.error("kv", "get", key, "--rev", unrecorded)


@pytest.mark.full
def test_setting_only_erases_versions_with_force(harness):
    cli = Cli(harness.new_cluster("setting", size=1).start())

    def shown():
        return next(row.split()[1] for row in cli.lines("cluster", "settings") if row.startswith("versioned-keys"))

    for value in ("", "a/,", "a/,off", "a/*/b"):
        assert "invalid prefix" in cli.error("cluster", "settings", f"versioned-keys={value}", code=2)
    assert shown() == "config/"
    reader = cli.with_token("reader", "--read-keys", "a:b/*")
    assert "versioned-keys=CURRENT,PREFIX" in reader.notes("kv", "history", "a:b/c")
    for value, expected, erased in [
        ("config/, a:b/*", "a:b/,config/", []),
        ("*", "*", []),
        ("a:b/", "a:b/", ["*, except under the new prefixes"]),
        ("OFF", "off", ["a:b/"]),
    ]:
        command = ["cluster", "settings", f"versioned-keys={value}"]
        if erased:
            assert re.findall("erase the versions of the keys under (.*);", cli.error(*command)) == erased
            assert shown() != expected
            command.append("--force")
        cli.run(*command)
        assert shown() == expected
        assert cli.json("kv", "history", "a:b/c")["versioned"] == (expected != "off")


@pytest.mark.full
def test_list_marks_the_holder_of_a_lock(cli, harness):
    def marks(*arguments):
        return {key["value"]: key.get("lock") for key in cli.json("kv", "get", "--prefix", *arguments)["keys"]}

    holder = Holder(harness, cli.cluster, "job", "--value", "first")
    holder.wait_for_start()
    cli.put("job/blocker", b"plain")
    Holder(harness, cli.cluster, "job", "--value", "second")
    waiter = wait_for_contenders(cli.cluster, "job", 3)[2]["key"]
    assert cli.lines("kv", "get", "--prefix", "job/")[0].split() == ["KEY", "REVISION", "VALUE"]
    on_terminal = run(cli.cluster, "script", "-qec", "roster kv get --prefix job/", "/dev/null").stdout.decode()
    rows = sorted(row.split()[2:] for row in on_terminal.splitlines())
    assert rows == [["VALUE", "LOCK"], ["first", "holder"], ["plain"], ["second", "waiter"]]
    assert marks(waiter) == {"second": None}
    assert set(marks("job/", "--limit", 2).values()) == {None}
    holder.finish()
    assert marks("job") == {"plain": None, "second": "waiter"}


@pytest.mark.full
def test_examples_print_what_they_show(harness, tmp_path):
    cluster, time = harness.new_cluster("examples", size=1).start(), re.compile(r"\d{4}-\S+Z")
    for name in ("rollback", "export"):
        for step in example("docs/use/keys.md", name).split("$ ")[1:]:
            command, _, expected = step.partition("\n")
            output = run(cluster, "sh", "-c", f"cd {tmp_path} && {command}").stdout.decode()
            assert time.sub("TIME", output).strip() == time.sub("TIME", expected).strip()
