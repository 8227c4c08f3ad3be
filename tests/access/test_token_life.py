"""Lookups of tokens by hash, tokens that expire, and adopted secrets."""

import re
import uuid
from contextlib import closing

import grpc
import pytest

import roster
from clients.support import request
from programs.etcd.client import Client, error_of
from prove.checks import poll
from prove.client import expect_error, select_services, stale_read
from prove.cluster import run_cli
from prove.logs import NO_QUORUM_LOGS, REJECTED_CALL_LOGS
from prove.stubs import pb

from .token_support import TIMEOUT_S, closed_cluster, look_up, refusal, sha256, token_names

LOOKUPS_MAX = 256
# Long enough to use a token before its end, even on a busy machine.
LIFETIME = "15s"

pytestmark = [
    pytest.mark.expected_logs(REJECTED_CALL_LOGS),
    pytest.mark.expected_logs({"alarm raised kind=TOKEN_EXPIRING": "the tests use tokens until they expire"}),
]


@pytest.fixture(scope="module")
def cluster(module_harness):
    return closed_cluster(module_harness)


def adopt(cluster, name, *flags, encoding="utf-8"):
    secret, path = str(uuid.uuid5(uuid.NAMESPACE_DNS, name)), cluster.root / f"{name}.secret"
    path.write_bytes(f"{secret}\r\n".encode(encoding))
    assert secret not in cluster.create_token(name, "--write", "web", "--secret-file", path, *flags)
    return secret, path


def test_any_token_looks_up_others_in_order(cluster):
    first, second, gone = (cluster.create_token(name, "--read", name) for name in ("first", "second", "gone"))
    cluster.cli("auth", "token", "revoke", "gone")
    found = look_up(cluster.nodes[0].with_token(first), second, "unknown", gone, first)
    assert [token and token.name for token in found] == ["second", None, None, "first"]
    assert found[0].grants[0].services == "default/second"
    assert not found[0].HasField("expires_at")


def test_only_lookups_in_use_count_as_calls(cluster):
    node, secret = cluster.nodes[0], cluster.create_token("counted", "--read", "web")
    for in_use in (False, True):
        look_up(node, secret, in_use=in_use)
        [usage] = [it for it in node.auth.GetAuthStatus(pb.GetAuthStatusRequest()).tokens if it.caller == "counted"]
        assert usage.HasField("since_last_call") == in_use


def test_lookup_of_the_largest_tokens_ends_early(cluster):
    node, grants = cluster.nodes[0], [pb.Grant(role=pb.Grant.READ, keys="k" * 4096)] * 64
    secret = node.auth.CreateToken(pb.CreateTokenRequest(name="n" * 253, grants=grants)).secret
    assert len(look_up(node, *[cluster.token] * LOOKUPS_MAX)) == LOOKUPS_MAX
    found = look_up(node, *[secret] * LOOKUPS_MAX)
    assert {len(token.grants) for token in found} == {64}
    assert sum(token.ByteSize() for token in found) < 2 << 20
    too_many = [secret] * (LOOKUPS_MAX + 1)
    expect_error(lambda: look_up(node, *too_many), "INVALID_ARGUMENT", "INVALID_FIELD", path="secret_hashes")
    node.auth.RevokeToken(pb.RevokeTokenRequest(name="n" * 253))


@pytest.mark.full
def test_leader_revokes_only_expired_tokens(cluster):
    lasting = cluster.create_token("lasting", "--read", "web", "--valid-for", "90d")
    brief = cluster.create_token("brief", "--read", "web", "--valid-for", "1s")
    poll("the leader revokes the token", lambda: "brief" not in token_names(cluster), TIMEOUT_S)
    token, expired = look_up(cluster.nodes[0], lasting, brief)
    assert (token.expires_at.seconds - token.created_at.seconds, expired) == (90 * 86400, None)
    table = cluster.cli("auth", "token", "list")
    assert re.search(r"lasting .* in 89d23h ", table)
    assert re.search(r"admin .* never ", table)


def test_invalid_lifetime_is_refused(cluster):
    for text, reason in {"90": "add a unit", "0s": "1s to 36500d", "200y": "1s to 36500d"}.items():
        assert reason in refusal(cluster, "create", "invalid", "--admin", "--valid-for", text)
    zero = pb.CreateTokenRequest(name="invalid", valid_for={"seconds": 0})
    expect_error(lambda: cluster.nodes[0].auth.CreateToken(zero), "INVALID_ARGUMENT", "INVALID_FIELD", path="valid_for")


@pytest.mark.full
@pytest.mark.expected_logs(NO_QUORUM_LOGS)
def test_cut_off_node_refuses_an_expired_token(harness):
    cluster = harness.new_cluster("cut-off")
    certs = cluster.root / "certs"
    cluster.cli("cert", certs, "n1", "n2", "n3", "--client", "app")
    for server in cluster:
        server.flags.update(tls=certs / server.name, client_ca=certs / "client-ca.crt")
    cluster.client_ca = certs / "ca.crt"
    server = cluster.start().follower()
    secret = cluster.create_token("app", "--read", "web", "--read-keys", "a", "--valid-for", LIFETIME)
    holder = server.node.with_token(secret)
    stale_list = pb.ListRequest(selector=select_services("web"), read=stale_read())
    # Without messages or a limit on its age, only the token's end can close this watch.
    quiet = pb.WatchRequest(selector=select_services("web"), max_age={}, progress_interval={"seconds": 3600})
    watch = holder.registry.Watch(quiet, timeout=TIMEOUT_S)
    next(watch)
    files = [(certs / name).read_bytes() for name in ("ca.crt", "clients/app/tls.key", "clients/app/tls.crt")]
    with closing(Client(server.client_address, credentials=grpc.ssl_channel_credentials(*files))) as certified:
        for other in cluster.others(server.name):
            other.kill()
        holder.registry.List(stale_list)
        certified.call("Range", key=b"a", serializable=True)

        assert "token app has expired" in str(expect_error(lambda: list(watch), "UNAUTHENTICATED", "TOKEN_INVALID"))
        # The node can't tell whether the token has been created again, so it doesn't call it unknown.
        assert error_of(holder.registry.List, stale_list)[0] == "UNAVAILABLE"
        assert error_of(certified.call, "Range", key=b"a", serializable=True)[0] == "UNAVAILABLE"
        assert error_of(look_up, server.node, cluster.token)[0] == "UNAVAILABLE"

        cluster.heal()
        assert error_of(certified.call, "Range", key=b"a")[0] == "UNAUTHENTICATED"
    poll("the new leader revokes the token", lambda: "app" not in token_names(cluster), TIMEOUT_S)
    cluster.assert_same_state()


@pytest.mark.full
def test_last_admin_token_expires_after_an_alarm(harness):
    cluster = closed_cluster(harness)
    server = cluster["n1"]
    cluster.create_token("last", "--admin", "--valid-for", LIFETIME)
    cluster.cli("auth", "token", "revoke", "admin")
    poll("the token expires", lambda: "token expired token=last" in server.output(), TIMEOUT_S)
    assert "expire soon: last" in server.output()
    cluster.create_admin_token()
    assert token_names(cluster) == ["admin"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_adopted_file_works_as_a_token_file(cluster, encoding):
    secret, path = adopt(cluster, encoding, encoding=encoding)
    assert cluster.cli("auth", "whoami", "--token-file", path) == f"{encoding}: write default/web"
    assert run_cli(cluster.binary, cluster.endpoints, "auth", "whoami", token=secret).stdout.startswith(encoding)


def test_adopted_secret_works_on_each_api(cluster):
    server, (secret, path) = cluster["n1"], adopt(cluster, "adopted", "--write-keys", "a")
    with roster.register("web", port=80, endpoints=cluster.endpoints, token_file=path):
        headers = {"Authorization": f"Bearer {secret}", "Host": "registry.example"}
        assert len(request(server, "GET", "/v1/services/web", None, headers).ok()["instances"]) == 1
    with closing(Client(server.client_address)) as etcd:
        login = request(server, "POST", "/v3/auth/authenticate", {"name": "any", "password": secret}).ok()
        etcd.call("Put", [("token", login["token"])], key=b"a")
    assert request(server, "POST", "/v3/kv/range", {"key": "YQ=="}, {"Authorization": secret}).ok()["count"] == "1"
    cluster.cli("auth", "token", "revoke", "adopted")
    assert request(server, "GET", "/v1/services/web", None, headers).status == 403
    assert request(server, "GET", "/v1/services/web", None, {"Authorization": f"Bearer {secret}"}).status == 401


@pytest.mark.full
def test_followers_accept_an_adopted_secret_at_once(harness):
    cluster = closed_cluster(harness, size=3)
    leader, follower = cluster.leader().node, cluster.follower().node
    for name in map(str, range(50)):
        secret, grants = name * 32, [pb.Grant(role=pb.Grant.ADMIN)]
        leader.auth.CreateToken(pb.CreateTokenRequest(name=name, grants=grants, secret_hash=sha256(secret)))
        assert follower.with_token(secret).auth.GetCaller(pb.GetCallerRequest()).token == name


def test_unusable_secret_is_refused(cluster, tmp_path):
    path = tmp_path / "secret"
    for text, reason in {
        "x" * 31 + "\n": "has 31 characters; at least 32",
        "x" * 32 + "\ny": "expected one secret",
        "ä" * 32: "ASCII",
        "x" * 1025: "at most 1024",
        cluster.token: "already belongs to a token",
    }.items():
        path.write_bytes(text.encode())
        assert reason in refusal(cluster, "create", "refused", "--admin", "--secret-file", path)
    assert "x" * 32 not in refusal(cluster, "create", "refused", "--admin", "--secret-file", "x" * 32)
    assert "refused" not in token_names(cluster)
