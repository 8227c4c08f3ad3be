"""The examples of the manual's Go page that use etcd's client."""

import os
from pathlib import Path

import pytest

from prove.cluster import child_env
from prove.go_client import DEBIAN_GOPATH
from prove.stubs import pb

from .go_tools import go
from .programs import examples
from .support import TIMEOUT_S, eventually

pytestmark = pytest.mark.full

PROGRAM = """package main

import ("context"; "fmt"; "log"; {imports}; "go.etcd.io/etcd/clientv3")

func check(err error) {{
    if err != nil {{
        log.Fatal(err)
    }}
}}

func main() {{
    ctx := context.Background()
    {statements}
}}
"""


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("single", size=1).start()


@pytest.fixture
def build(cluster, tmp_path):
    def build(example, package):
        sources = Path(os.environ["ROSTER_CACHE"]) / "go-etcd/usr/share/gocode"
        assert sources.is_dir(), "etcd's Go client is missing: run scripts/setup --full"
        blocks = examples("docs/use/go.md")
        statements = blocks["go-etcd"].replace("127.0.0.1:7400", cluster.endpoints) + blocks[example]
        (tmp_path / "main.go").write_text(PROGRAM.format(imports=f'"{package}"', statements=statements))
        go("build", "-o", "example", "main.go", cwd=tmp_path, GO111MODULE="off", GOPATH=f"{DEBIAN_GOPATH}:{sources}")
        return tmp_path / "example"

    return build


def start(harness, program):
    process = harness.new_process("example")
    process.spawn([program], child_env())
    return process


def test_watched_value_follows_its_key(harness, cluster, build):
    cluster.cli("kv", "put", "config/color", "blue")
    watcher = start(harness, build("go-etcd-watch", "time"))
    eventually(watcher.output, "color: blue\n")
    cluster.cli("kv", "put", "config/color", "green")
    cluster.cli("kv", "delete", "config/color")
    eventually(watcher.output, "color: blue\ncolor: green\ncolor: \n")


def test_next_candidate_leads_when_the_session_ends(harness, cluster, build):
    program = build("go-etcd-election", "go.etcd.io/etcd/clientv3/concurrency")
    first = start(harness, program)
    eventually(lambda: first.output().startswith("leading"))
    [lease] = cluster["n1"].node.leases.ListLeases(pb.ListLeasesRequest()).leases
    second = start(harness, program)
    eventually(lambda: cluster["n1"].metric("roster_watches"), 1)
    assert second.output() == ""

    cluster["n1"].node.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease.lease_id))
    assert first.wait(TIMEOUT_S) == 0
    assert "no longer leading" in first.output()
    eventually(lambda: second.output().startswith("leading"))
    first_token, second_token = (int(it.output().splitlines()[0].split()[-1]) for it in (first, second))
    assert first_token < second_token
