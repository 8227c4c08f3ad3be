"""Callers without a token, such as grpc-java's xDS client, can get grants in place of a role."""

import grpc
import pytest

from clients.agent import Agent
from history.cli_support import Cli
from libraries.support import eventually
from programs.consul_support import Api
from prove.client import expect_error, select_services
from prove.logs import REJECTED_CALL_LOGS
from prove.stubs import pb

from .token_support import closed_cluster

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS)]


def test_grants_open_only_their_services_and_outlast_a_restore(harness, tmp_path):
    cluster = closed_cluster(harness)
    admin, nobody = Cli(cluster, cluster.token), Cli(cluster)
    admin.run("register", "web/a", "--address", "10.0.0.1", "--port", "80", "--permanent")
    assert admin.lines("auth", "anonymous", "--read", "web") == ["callers without a token may read default/web"]
    assert nobody.lines("resolve", "web") == ["10.0.0.1:80"]
    for denied in ("resolve", "db"), ("kv", "get", "config/a"), ("drain", "web/a"), ("auth", "status"):
        assert "its grants are: read default/web" in nobody.error(*denied)
    assert "none -> read default/web" in "".join(admin.lines("changes"))
    admin.run("snapshot", "save", tmp_path / "backup")
    restored = harness.new_cluster("restored", size=1)
    restored["n1"].flags["restore"] = tmp_path / "backup"
    restored.token = cluster.token
    assert Cli(restored.start()).lines("auth", "whoami") == ["no token: read default/web"]


def test_losing_a_grant_ends_its_watches(harness):
    cluster = closed_cluster(harness)
    cluster.cli("auth", "anonymous", "--read", "web")
    watch = cluster.nodes[0].with_token(None).registry.Watch(pb.WatchRequest(selector=select_services("web")), 60)
    next(watch)
    cluster.cli("auth", "anonymous", "--read", "db")
    with pytest.raises(grpc.RpcError, match="UNAUTHENTICATED|PERMISSION_DENIED"):
        list(watch)
    write = pb.SetAnonymousAccessRequest(role="NONE", grants=[pb.Grant(role="WRITE", services="web")])
    auth = cluster.nodes[0].auth
    expect_error(lambda: auth.SetAnonymousAccess(write), "INVALID_ARGUMENT", "INVALID_FIELD", path="grants[0]")


def test_agent_takes_no_grant_for_a_role(harness, tmp_path):
    cluster = closed_cluster(harness)
    cluster.cli("auth", "anonymous", "read")
    (tmp_path / "token").write_text(cluster.token)
    consul = Api.of(Agent(harness, cluster.endpoints, "--token-file", tmp_path / "token").start())
    cluster.cli("register", "db/a", "--address", "10.0.0.1", "--port", "80", "--permanent")
    eventually(lambda: "db" in consul.get("catalog/services"))
    cluster.cli("auth", "anonymous", "--read", "web")
    eventually(lambda: consul.get("catalog/services"), {})
