"""Checks that the binary still has the commands, settings, routes and metrics of every release."""

import json
import os
import re

import grpc
import pytest

from releases.interface import names, python_library


@pytest.fixture(scope="module")
def binary():
    return os.environ["ROSTER_BIN"]


@pytest.fixture(scope="module")
def addresses(binary):
    with names.dev_cluster(binary, "--agent", "--eureka") as addresses:
        yield addresses


def released(kind):
    entries = [(scope, name) for scope, name in names.recorded() if scope.split()[0] == kind]
    assert entries
    return entries


def assert_all_exist(kind, exists):
    """Also tries an unknown name in each scope, to show that `exists` would notice a removal."""
    entries = [(scope.removeprefix(f"{kind} "), name) for scope, name in released(kind)]
    assert [entry for entry in entries if not exists(*entry)] == []
    unknown = {(scope, "/unknown" if name.startswith("/") else "unknown") for scope, name in entries}
    assert [entry for entry in unknown if exists(*entry)] == []


@pytest.mark.parametrize("kind", names.OBSERVERS)
def test_released_names_are_listed(binary, kind):
    missing = set(released(kind)) - set(names.OBSERVERS[kind](binary))
    assert not missing, names.render(missing)


def test_python_library_has_its_released_signatures():
    assert python_library.recorded()
    assert sorted(python_library.recorded() - set(python_library.describe_library())) == []


def test_hidden_commands_exist(binary):
    assert_all_exist("hidden", lambda *command: names.run(binary, *command, "--help").returncode == 0)


def test_pages_are_served(addresses):
    assert_all_exist("page", lambda *route: names.request(addresses["endpoints"], *route)[0] < 400)


def test_consul_routes_are_served(addresses):
    def exists(method, path):
        status, body = names.request(addresses["consul"], method, path)
        return status != 405 and "is not supported" not in body

    assert_all_exist("consul", exists)


def test_eureka_routes_are_served(addresses):
    assert_all_exist("eureka", lambda *route: "is not supported" not in names.request(addresses["eureka"], *route)[1])


def test_etcd_gateway_routes_are_served(addresses):
    def exists(prefix, path):
        # The body is malformed, so that no call changes anything or keeps a stream open.
        return names.request(addresses["endpoints"], "POST", prefix + path, "]")[0] not in (404, 501)

    assert_all_exist("gateway", exists)


def test_grpc_methods_are_served(addresses):
    def exists(service, method):
        # The message is malformed, so that no call changes anything or keeps a stream open.
        call = channel.unary_stream(f"/{service}/{method}")(b"\xff", timeout=names.TIMEOUT_SECONDS)
        try:
            list(call)
        except grpc.RpcError as error:
            assert error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
        return call.code() != grpc.StatusCode.UNIMPLEMENTED

    with grpc.insecure_channel(addresses["endpoints"], [("grpc.enable_http_proxy", 0)]) as channel:
        assert_all_exist("grpc", exists)


def test_connect_route_is_served(addresses):
    status, body = names.request(addresses["endpoints"], "POST", "/roster.v1.Cluster/ListMembers", "{}")
    assert status == 200
    assert len(json.loads(body)["members"]) == 1


def test_token_variable_is_sent(binary, addresses):
    result = names.run(binary, "services", ROSTER_ENDPOINTS=addresses["endpoints"], ROSTER_TOKEN="roster_unknown")
    assert "TOKEN_INVALID" in result.stderr


def test_lock_sets_its_variables(binary, addresses):
    command = ["printenv", "ROSTER_LOCK_KEY", "ROSTER_FENCING_TOKEN"]
    result = names.run(binary, "lock", "job", "--", *command, ROSTER_ENDPOINTS=addresses["endpoints"])
    assert re.fullmatch(r"job/\w+\n\d+\n", result.stdout), result.stderr


def test_failover_benchmark_sets_its_variables(binary, addresses, tmp_path):
    # The command fails, which ends the benchmark.
    command = f"printenv ROSTER_LEADER ROSTER_LEADER_ENDPOINT > '{tmp_path}/leader'; false"
    flags = ["--kill-command", command, "--settle=1ms", "--rate=1", "--timeout=60s"]
    result = names.run(binary, "bench", "failover", *flags, ROSTER_ENDPOINTS=addresses["endpoints"])
    assert (tmp_path / "leader").exists(), result.stderr
    assert (tmp_path / "leader").read_text().split() == ["n1", addresses["endpoints"]]


def test_ui_directory_variable_is_read(binary, tmp_path):
    (tmp_path / "app.js").write_text("// edited")
    with names.dev_cluster(binary, ROSTER_UI_DIR=str(tmp_path)) as addresses:
        assert names.request(addresses["endpoints"], "GET", "/ui/app.js") == (200, "// edited")


@pytest.mark.parametrize("source", ["flag", "variable", "file"])
@pytest.mark.parametrize(
    ("records", "entries", "error"),
    [
        (200, None, ""),
        (200, 200, ""),
        (99, None, "--log-kept-records: must be at least 100"),
        (200, 300, "--log-kept-entries: is 300, but its old name --log-kept-records is 200"),
    ],
)
def test_log_kept_records_is_an_alias(binary, tmp_path, source, records, entries, error):
    file = tmp_path / "roster.toml"
    file.write_text(f"log-kept-records = {records}" if source == "file" else "")
    flags = ["--check", "--name=n1", f"--data-dir={tmp_path}/data", f"--config={file}"]
    flags += [f"--log-kept-records={records}"] if source == "flag" else []
    flags += [f"--log-kept-entries={entries}"] if entries else []
    variables = {"ROSTER_LOG_KEPT_RECORDS": str(records)} if source == "variable" else {}
    result = names.run(binary, "server", *flags, **variables)
    assert result.returncode == (2 if error else 0), result.stderr
    assert error in result.stderr


def test_hold_conflicts_with_lease_mode(binary, addresses):
    flags = ["--hold=shared", "--lease-mode=own"]
    result = names.run(binary, "bench", "memory", *flags, ROSTER_ENDPOINTS=addresses["endpoints"])
    assert result.returncode == 2
    assert "'--lease-mode <MODE>' cannot be used multiple times" in result.stderr
