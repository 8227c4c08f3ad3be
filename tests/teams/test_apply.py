"""`roster apply` makes the cluster agree with files."""

import re

import pytest

from access.token_support import closed_cluster
from history.cli_support import Cli
from prove.logs import REJECTED_CALL_LOGS
from prove.runner import REPO_ROOT

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS)]

EXAMPLE = re.search(r"```toml\n(.*?)```", (REPO_ROOT / "docs/operate/apply.md").read_text(), re.DOTALL)[1]
DIFFERS = 7


class Files:
    def __init__(self, cluster, directory):
        self.cli = Cli(cluster, cluster.token)
        self.directory, self.secrets = directory / "roster", directory / "secrets"
        (self.directory / "files/nested").mkdir(parents=True)

    def apply(self, text, *flags, code=0):
        (self.directory / "shop.toml").write_text(text)
        return self.cli.run("apply", "-f", self.directory, "--secrets", self.secrets, *flags, code=code)

    def changes(self, text, *flags, code=0):
        return [line.partition(": ")[0] for line in self.apply(text, *flags, code=code).stdout.decode().splitlines()]

    def revision(self):
        return self.cli.json("namespaces")["header"]["revision"]


@pytest.fixture
def files(harness, tmp_path):
    return Files(closed_cluster(harness), tmp_path)


def test_example_is_applied_once_and_pruned(files):
    (files.directory / "files/nested/logo").write_bytes(b"\xff\r\n")
    (files.directory / "files/.gitkeep").touch()
    created = [
        "setting prod:instances",
        "key config/shop/files/nested/logo",
        "key config/shop/pool",
        "instance prod/shop-db/primary",
        "split prod/shop-db",
        "token shop",
    ]
    expected = sorted(["update setting total-key-bytes", *(f"create {name}" for name in created)])
    revision = files.revision()
    assert sorted(files.changes(EXAMPLE, "--dry-run", code=DIFFERS)) == expected
    assert (files.revision(), files.secrets.exists()) == (revision, False)
    assert sorted(files.changes(EXAMPLE)) == expected
    secret, revision = files.secrets / "shop.token", files.revision()
    assert secret.stat().st_mode & 0o777 == 0o600
    shop = Cli(files.cli.cluster, secret.read_text().strip())
    assert shop.get("config/shop/files/nested/logo") == b"\xff\r\n"
    assert shop.lines("resolve", "shop-db", "-n", "prod") == ["10.0.0.5:5432"]
    as_saved_on_windows = "\ufeff" + EXAMPLE.replace("\n", "\r\n")
    assert files.changes(as_saved_on_windows, "--prune") == files.changes(EXAMPLE, "--dry-run") == []
    assert files.revision() == revision

    edited = EXAMPLE.replace("10.0.0.5", "10.0.0.6").replace('"prod/shop*"', '"prod/shop*", "web"')
    assert files.changes(edited) == ["update instance prod/shop-db/primary", "update token shop"]
    assert "write default/web" in shop.lines("auth", "whoami")[0]
    assert files.changes('name = "shop"') == []
    assert files.changes('name = "shop"', "--prune") == [f"remove {name}" for name in created]
    assert files.changes('name = "shop"', "--prune", "--dry-run") == []


def test_prune_spares_what_others_have_created(files):
    files.cli.put("a", b"there before")
    files.apply('name = "other"\nkeys = { d = "1" }')
    files.apply('name = "shop"\nkeys = { a = "1", b = "1", c = "1" }')
    files.cli.run("kv", "delete", "b")
    files.cli.put("b", b"1")
    assert files.changes('name = "shop"', "--prune") == ["remove key c"]
    assert b"--prune needs a line" in files.apply("", "--prune", code=2).stderr


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("[splits.web]\nv1 = 50", "must add up to 100"),
        ("[splits.web]\nv9 = 100", 'no instance has the version "v9"'),
        ('[instances."web/leased"]\naddress = "10.0.0.2"', "belongs to a running program"),
        ('[instances."web/a"]\nadress = "10.0.0.2"', "line 4, column 1"),
        ('[tokens.admin]\nread = "*"', "would lose its access"),
        ('[tokens.t]\nread = "*"\nsecret = "s"', "unknown field `secret`"),
        ('"/roster/default/web/x" = "1"', "mount"),
        ('[settings]\nversioned-keys = "off"', "erase"),
        ("[settings]\ninstances = 10000001", "max_instances"),
    ],
)
def test_one_fault_prevents_every_write(files, text, cause):
    files.cli.run("register", "web/leased", "--address", "10.0.0.1", "--ttl", "1h")
    revision = files.revision()
    assert cause in files.apply(f'[keys]\na = "1"\n{text}', code=1).stderr.decode()
    assert files.revision() == revision


def test_next_run_finishes_an_interrupted_one(files):
    text = 'name = "shop"\nkeys = { k = "1" }\n' + "".join(f'[instances."web/{id}"]\naddress = "h"\n' for id in "ab")
    files.cli.run("cluster", "settings", "default:instances=1")
    assert b"stopped at the instance default/web/b" in files.apply(text, code=1).stderr
    files.cli.run("cluster", "settings", "default:instances=off")
    assert files.changes(text) == ["create instance default/web/b"]
    assert len(files.changes('name = "shop"', "--prune")) == 3

    files.apply('[tokens.late]\nread = "*"')
    secret = files.secrets / "late.token"
    secret.rename(files.secrets / "late.token.new")
    files.apply('[tokens.late]\nread = "*"')
    assert Cli(files.cli.cluster, secret.read_text().strip()).json("auth", "whoami")["token"] == "late"


def test_team_applies_its_own_files(files):
    files.cli = files.cli.with_token("team", "--write", "web", "--write-keys", "apply/web")
    own = 'name = "web"\n[instances."web/a"]\naddress = "h"\n'
    assert b"may not" in files.apply(own + '[keys]\nother = "1"', code=1).stderr
    own += 'version = "v1"\n[instances."web/b"]\naddress = "h"\n[splits.web]\nv1 = 100\n'
    assert len(files.changes(own)) == 3
    files.cli.run("update", "web/a", "--weight", "50")
    assert files.changes(own) == files.changes(own.replace("version", "weight = 50\nversion")) == []
    assert len(files.changes('name = "web"', "--prune")) == 3
