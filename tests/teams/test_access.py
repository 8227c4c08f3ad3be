"""A team's token lists what it may read, follows a change of its grants, and takes what people type."""

import socket
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest

from access.teams import CLOSED, Teams
from access.token_support import closed_cluster
from clients.keys.support import run
from history.cli_support import Cli
from libraries.support import eventually
from prove.client import expect_error, select_all
from prove.cluster import child_env
from prove.logs import REJECTED_CALL_LOGS
from prove.stubs import pb

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS)]


def add(cli, name):
    cli.run("register", name, "--address", "10.0.0.1", "--port", "80", "--permanent")


@pytest.fixture(scope="module")
def admin(module_harness):
    cluster = closed_cluster(module_harness)
    cli = Cli(cluster, cluster.token)
    for name in "prod/bank/a", "prod/shop/a", "prod/shop-db/a", "secret/vault/a", "staging/shop/a":
        add(cli, name)
    return cli


def test_lists_have_what_the_token_may_read_and_say_so(admin):
    team = admin.with_token("lists", "--read", "prod/shop*", "--read", "staging/*")
    services = team.json("services", "-A")
    names = [f"{it['namespace']}/{it['service']}" for it in services["services"]]
    assert (names, services["restricted"]) == (["prod/shop", "prod/shop-db", "staging/shop"], True)
    assert [it["key"]["service"] for it in team.json("list", "-n", "prod")["instances"]] == ["shop", "shop-db"]
    assert [line.split() for line in team.lines("namespaces")[1:]] == [["prod", "2", "2"], ["staging", "1", "1"]]
    for command in ["services"], ["services", "--lost", "-A"], ["list", "-A"]:
        assert "only the services that this token may read" in team.notes(*command)
    assert not team.json("services", "-n", "staging")["restricted"]
    for forbidden in ["list", "bank", "-n", "prod"], ["services", "-n", "secret"]:
        assert "may not read" in team.error(*forbidden)


def test_only_a_request_that_allows_it_is_filtered(admin):
    node = admin.cluster.nodes[0].with_token(admin.cluster.create_token("api", "--read", "prod/shop*"))
    selector = select_all()
    expect_error(lambda: node.registry.List(pb.ListRequest(selector=selector)), "PERMISSION_DENIED", "NOT_ALLOWED")
    selector.only_readable = True
    first = node.registry.List(pb.ListRequest(selector=selector, page_size=1))
    last = node.registry.List(pb.ListRequest(selector=selector, page_size=1, page_token=first.next_page_token))
    assert [page.instances[0].key.service for page in (first, last)] == ["shop", "shop-db"]
    assert not last.next_page_token
    resumed = node.registry.Watch(pb.WatchRequest(selector=selector, after=first.position), 60)
    assert next(resumed).kind == pb.WatchResponse.SNAPSHOT
    watch = node.registry.Watch(pb.WatchRequest(selector=selector, now=True), 60)
    counts = node.registry.WatchServices(pb.WatchServicesRequest(all_namespaces=True, only_readable=True), 60)
    assert [it.service for it in next(counts).services] == ["shop", "shop-db"]
    next(watch)
    for name in "prod/bank/b", "prod/shop/b":
        add(admin, name)
        admin.run("deregister", name)
    admin.run("drain", "prod/shop/a")
    assert next(it for response in watch for it in response.changes).instance.key.service == "shop"
    assert next(it for response in counts for it in response.services).service == "shop"
    admin.run("undrain", "prod/shop/a")


def test_running_program_follows_a_change_of_its_grants(harness, admin):
    team = admin.with_token("ann+ci@example.com", "--read", "prod/shop")
    watch = harness.new_process("watch")
    variables = child_env(ROSTER_ENDPOINTS=admin.cluster.endpoints, ROSTER_TOKEN=team.token)
    watch.spawn([harness.binary, "watch", "shop", "-n", "prod"], variables)
    eventually(lambda: "10.0.0.1" in watch.output())
    update = ("auth", "token", "update", "ann+ci@example.com")
    admin.run(*update, "--like", "ann+ci@example.com", "--write-keys", "config/shop/")
    team.put("config/shop/pool", b"8")
    add(admin, "prod/shop/later")
    eventually(lambda: "later" in watch.output())
    admin.run("deregister", "prod/shop/later")
    admin.run(*update, "--read", "staging/*")
    eventually(lambda: "may not read prod/shop" in watch.output())
    assert "-read prod/shop; -write keys config/shop/*; +read staging/*" in "".join(admin.lines("changes"))
    stale = pb.UpdateTokenRequest(name="ann+ci@example.com", expected_grants=[pb.Grant(role="ADMIN")])
    auth = admin.cluster.nodes[0].auth
    expect_error(lambda: auth.UpdateToken(stale), "INVALID_ARGUMENT", "INVALID_FIELD", path="expected_grants")


def test_open_connection_to_an_agent_gains_a_grant(harness):
    with Teams(harness) as teams:
        redis = teams.agent(*CLOSED).redis(teams.red)
        teams.add("blue-shop")
        teams.cluster.cli("auth", "token", "update", "red", "--like", "red", "--read", "blue-shop")
        connection = redis.client_id()
        eventually(lambda: "services:blue-shop" in str(redis.keys("services:*")))
        assert redis.client_id() == connection


def test_flag_wins_over_the_variable(admin):
    def in_prod(*arguments):
        variables = (f"ROSTER_TOKEN={admin.token}", "ROSTER_NAMESPACE=prod")
        return run(admin.cluster, "env", *variables, "roster", *arguments).stdout.decode()

    admin.put("config/pushed", b"1")
    assert "staging" in in_prod("list", "-A")
    assert "staging" in in_prod("services", "-A")
    assert "10.0.0.1" in in_prod("get", "staging/shop/a")
    assert "config/pushed" in in_prod("changes")
    assert "config/pushed" not in in_prod("changes", "-n", "prod")
    in_prod("drains", "-A")


def test_what_people_type_is_understood_or_refused(admin):
    assert "web --namespace prod" in admin.error("register", "prod/web", "--address", "h", code=2)
    assert "missing instance id" in admin.error("get", "web", code=2)
    admin.put("typed/a", b"1")
    assert admin.lines("kv", "list", "typed/", "--keys-only") == ["typed/a"]
    assert admin.lines("version") == admin.lines("--version")
    assert admin.json("cluster", "settings", "total-key-bytes=1GiB")["settings"]["maxTotalKeyBytes"] == str(1 << 30)
    assert admin.json("changes", "--since", "2020-01-08")["rows"]


class Health(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.path == "/health" else 404)
        self.end_headers()


def test_short_forms_of_checks(harness):
    cluster = harness.new_cluster("checks", size=1).start()
    with ThreadingHTTPServer(("127.0.0.1", 0), Health) as server, socket.create_server(("127.0.0.1", 0)) as other:
        Thread(target=server.serve_forever, daemon=True).start()
        checks = {"a": (server.server_port, "/health"), "b": (1, f"tcp://127.0.0.1:{other.getsockname()[1]}")}
        for id, (port, check) in checks.items():
            command = ["register", f"web/{id}", "--address", "127.0.0.1", "--port", port, "--hold", "--check", check]
            harness.new_process(id).spawn([harness.binary, *command], child_env(ROSTER_ENDPOINTS=cluster.endpoints))
        eventually(lambda: [it["status"] for it in Cli(cluster).json("list")["instances"]], ["UP", "UP"])
        server.shutdown()
