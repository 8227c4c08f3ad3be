"""What a caller may do on a closed agent, compared with a Consul that denies by default."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from programs.switch.secured import ConsulClient, SecuredConsul
from prove.cluster import child_env, free_port
from prove.logs import REJECTED_CALL_LOGS

from .teams import CLOSED, Teams

pytestmark = pytest.mark.expected_logs(REJECTED_CALL_LOGS)

KEYS = ["config/api", "config/api/a", "config/api/b/c", "config/api2/a", "config/shared", "config/shared2", "other"]
DENY = 'acl = {\n  enabled = true\n  default_policy = "deny"\n  tokens {\n    agent = "secret"\n  }\n}\n'


@pytest.fixture(scope="module")
def teams(module_harness):
    with Teams(module_harness) as teams:
        yield teams


@pytest.fixture(scope="module")
def reader_token(teams):
    return teams.cluster.create_token("reader", "--read-keys", "config/api/*", "--read-keys", "config/shared")


@pytest.fixture(scope="module", params=["closed", "open", pytest.param("consul", marks=pytest.mark.full)])
def clients(request, module_harness, teams, reader_token):
    """Returns a client that may do everything, and one that may read some keys."""
    if request.param == "consul":
        consul = SecuredConsul(module_harness)
        rules = 'key_prefix "config/api/" { policy = "read" } key "config/shared" { policy = "read" }'
        admin, token = consul.api, consul.create_token("reader", rules)["SecretID"]
    else:
        flags = CLOSED if request.param == "closed" else ["--anonymous", "write"]
        agent = teams.agent(*flags, name=request.param)
        admin, token = ConsulClient(agent.address("consul"), teams.cluster.token), reader_token
    for key in KEYS:
        admin.ok("PUT", f"kv/{key}", "1")
    return admin, admin.with_token(token)


def test_some_routes_need_no_token(clients):
    for token in None, "00000000-0000-0000-0000-000000000001":
        for path in "status/leader", "status/peers", "catalog/datacenters":
            assert clients[0].with_token(token).ok("GET", path)


def test_lists_of_keys_are_filtered(clients):
    _, reader = clients
    readable = ["config/api/a", "config/api/b/c", "config/shared"]
    for prefix in "", "config", "config/api", "config/api/", "config/api/b":
        expected = [key for key in readable if key.startswith(prefix)]
        assert [it["Key"] for it in reader.ok("GET", f"kv/{prefix}?recurse")] == expected
        assert reader.ok("GET", f"kv/{prefix}?keys") == expected
    assert reader.ok("GET", "kv/config/api/?keys&separator=/") == ["config/api/a", "config/api/b/"]
    assert [reader.call("GET", f"kv/{query}")[0] for query in ("other?recurse", "other?keys", "other")] == [
        404,
        404,
        403,
    ]


def test_tree_in_a_transaction_is_filtered(clients):
    results = clients[1].ok("PUT", "txn", [{"KV": {"Verb": "get-tree", "Key": "config/api"}}])["Results"]
    assert [it["KV"]["Key"] for it in results] == ["config/api/a", "config/api/b/c"]


@pytest.mark.parametrize("clients", ["closed", pytest.param("consul", marks=pytest.mark.full)], indirect=True)
def test_stranger_gets_an_empty_list_of_services(clients):
    admin, _ = clients
    admin.ok("PUT", "agent/service/register", {"Name": "web", "Port": 80})
    assert admin.with_token(None).ok("GET", "catalog/services") == {}


def test_filtered_list_blocks_until_a_readable_key_changes(teams, reader_token):
    agent = teams.agent(*CLOSED, name="blocking")
    teams.cluster.cli("kv", "put", "config/api/a", "1")
    for prefix, status in ("config", 200), ("other", 404):
        first = agent.consul(reader_token, "GET", f"kv/{prefix}?recurse")
        again = agent.consul(
            reader_token, "GET", f"kv/{prefix}?recurse&wait=1ms&index={first.headers['X-Consul-Index']}"
        )
        assert (again.status, again.headers["X-Consul-Index"]) == (status, first.headers["X-Consul-Index"])
        assert again.headers["X-Consul-Results-Filtered-By-ACLs"] == "true"
    index = agent.consul(reader_token, "GET", "kv/config?recurse").headers["X-Consul-Index"]
    with ThreadPoolExecutor(1) as pool:
        query = pool.submit(agent.consul, reader_token, "GET", f"kv/config?keys&index={index}")
        teams.cluster.cli("kv", "put", "config/hidden", "1")
        teams.cluster.cli("kv", "put", "config/api/new", "1")
        assert "config/api/new" in query.result().json()
    teams.cluster.cli("kv", "del", "config/api/new")


@pytest.mark.expected_logs({"rejected a connection": "the test sends plain text to the port with TLS"})
def test_consul_keeps_a_port_with_tls_and_one_without(teams):
    https = f"127.0.0.1:{free_port()}"
    agent = teams.agent(*teams.tls_flags(), "--consul-https", https, "--dns-allow", "none", name="two-ports")
    for client in ConsulClient(agent.address("consul")), ConsulClient(https, ca=teams.ca):
        assert [client.with_token(it).call("PUT", "kv/red/a")[0] for it in (None, teams.red)] == [403, 200]
    assert ConsulClient(https, teams.red).call("PUT", "kv/red/a") == (400, "this port requires TLS: use https://\n")
    agent.ca = None
    series = [line.split()[0] for line in agent.consul(None, "GET", "/metrics").text.splitlines() if line[0] != "#"]
    assert len(series) == len(set(series))


def run_agent(teams, *flags):
    command = [teams.harness.binary, "agent", "--endpoints", teams.cluster.endpoints, "--name", "dry"]
    command += ["--address", "127.0.0.1", "--consul", f"127.0.0.1:{free_port()}", *flags]
    env = child_env(ROSTER_TOKEN=teams.agent_token.read_text())
    result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=60, check=False)
    return result.returncode, result.stderr


def test_agent_that_is_more_open_than_consul_fails_its_dry_run(teams, tmp_path):
    (tmp_path / "consul.hcl").write_text(DENY)
    code, error = run_agent(teams, "--consul-config-dir", tmp_path, "--dry-run")
    assert (code, "--anonymous none" in error.splitlines()[-1], "secret" in error) == (1, True, False)
    assert run_agent(teams, "--consul-config-dir", tmp_path, "--anonymous", "none", "--dry-run")[0] == 0


def test_dry_run_fails_where_a_start_does(teams, tmp_path):
    (tmp_path / "damaged").mkdir()
    (tmp_path / "damaged/services.json").write_text("{")
    (tmp_path / "twice.toml").write_text('[[services]]\nname = "web"\n' * 2)
    for flags in [
        ["--client-tls", tmp_path / "missing"],
        ["--check-tls", tmp_path / "missing"],
        ["--data-dir", tmp_path / "damaged"],
        ["--data-dir", tmp_path / "twice.toml" / "below"],
        ["--config", tmp_path / "twice.toml"],
        ["--consul-https", "127.0.0.1:1"],
        ["--redis", "127.0.0.1:1", "--zookeeper", "0.0.0.0:1", "--insecure"],
    ]:
        (dry_code, dry_error), (code, error) = run_agent(teams, *flags, "--dry-run"), run_agent(teams, *flags)
        assert (dry_code, dry_error.splitlines()[-1]) == (code, error.splitlines()[-1])
        assert code != 0
    (tmp_path / "token").write_text("roster_unknown")
    assert "unknown" in run_agent(teams, "--token-file", tmp_path / "token", "--dry-run")[1].splitlines()[-1]


def test_dry_run_names_the_grant_that_the_agent_lacks(teams, tmp_path):
    (tmp_path / "web.hcl").write_text('{"service": {"name": "web"}}')
    for number, (grants, missing) in enumerate(
        [
            (["--write", "default/*"], "--read '*'"),
            (["--read", "*", "--write", "consul.nodes"], "--write default/web"),
        ]
    ):
        (tmp_path / "token").write_text(teams.cluster.create_token(f"narrow-{number}", *grants))
        flags = ["--token-file", tmp_path / "token", "--consul-config-dir", tmp_path]
        code, error = run_agent(teams, *flags, "--dry-run")
        assert (code, f"lacks {missing}" in error) == (1, True), error
