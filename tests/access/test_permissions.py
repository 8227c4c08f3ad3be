"""Runs the table of permissions with each kind of caller, and checks that it has a row for every command."""

import itertools
import json
import re
import socket
import struct
import time
import uuid

import pytest

from clients.zookeeper.support import frame
from libraries.support import eventually
from programs.eureka.client import instance
from programs.zookeeper.wire import ERRORS, OPEN_ACL, OPERATIONS
from prove.client import list_all, select_all
from prove.logs import REJECTED_CALL_LOGS
from prove.runner import REPO_ROOT

from . import permissions
from .permissions import DENIED, FILTERED, NEEDS_NAMESPACE, PUBLIC
from .teams import CLOSED, Teams, add_auth
from .token_support import TIMEOUT_S

pytestmark = pytest.mark.expected_logs(REJECTED_CALL_LOGS | {"rejecting a ZooKeeper": "some requests are unsupported"})

ADAPTERS = REPO_ROOT / "crates/agent/src/agent/adapters"
RED_DATA = re.compile(r"\bred\b", re.IGNORECASE)
OK = "OK"


# Spring reads these without a token.
EMPTY_LISTS = ("catalog/services", "catalog/nodes", "agent/services", "health/checks/red-web")


@pytest.fixture(scope="module")
def teams(module_harness):
    with Teams(module_harness) as teams:
        teams.add("red-db")
        teams.add("red-tree")
        teams.revoked = teams.token("revoked")
        teams.wide = teams.cluster.create_token("wide", "--write", "default/*")
        yield teams


@pytest.fixture(scope="module")
def agent(module_harness, teams):
    agent = teams.agent(*CLOSED, "--consul-config-dir", module_harness.new_dir("consul.d"))
    for name in ("red-web", "red-old"):
        agent.consul(teams.revoked, "PUT", "agent/service/register", {**permissions.SERVICE, "Name": name}).json()
    teams.revoke("revoked")
    agent.consul(teams.wide, "PUT", "catalog/register", permissions.EXTERNAL).json()
    teams.session = agent.consul(teams.red, "PUT", "session/create", {"Name": "red", "TTL": "1h"}).json()["ID"]
    assert agent.consul(teams.red, "PUT", f"kv/red/lock?acquire={teams.session}").json()
    assert agent.eureka(teams.red, "POST", "apps/RED-API", {"instance": instance("red-api")}).status == 204
    session = agent.session(teams.red)
    for path in ("/red", permissions.NODE):
        session.ok("create", path, b"private", OPEN_ACL, 0)
    eventually(lambda: agent.consul(teams.revoked, "GET", "agent/self").status, 403)
    return agent


def call_consul(agent, secret, requests):
    for request in requests:
        response = agent.consul(secret, *json.loads(json.dumps(request).replace("SESSION", agent.teams.session)))
        # `force-leave` looks for the agent only after it has admitted the caller.
        is_ok = response.status == 200 or response.text.startswith("no failed agent")
        yield OK if is_ok else f"{response.status} {response.text.partition(':')[0]}", response.text


def call_eureka(agent, secret, requests):
    for request in requests:
        response = agent.eureka(secret, *request)
        is_ok = response.status < 300 or (response.status == 404 and request[1].startswith("instances/"))
        challenge = response.headers.get("WWW-Authenticate", "").split()[:1]
        yield OK if is_ok else " ".join([str(response.status), *challenge]), response.text


def send_to_redis(agent, secret, commands):
    """Returns the replies to `AUTH` and to the commands, as one text."""
    commands = [["auth", secret], *commands] if secret else commands
    text = "".join(f"*{len(words)}\r\n" + "".join(f"${len(it)}\r\n{it}\r\n" for it in words) for words in commands)
    with socket.create_connection(("127.0.0.1", agent.ports["redis"]), TIMEOUT_S) as connection:
        connection.sendall(text.encode())
        connection.shutdown(socket.SHUT_WR)
        return connection.makefile().read()


def call_redis(agent, secret, requests):
    for commands in requests:
        text = send_to_redis(agent, secret, json.loads(json.dumps(commands).replace("NOW", f"{time.time() + 600:.0f}")))
        # The only scripts that run are another project's, so `EVAL` can only get as far as this error.
        is_ok = not text.splitlines()[-1].startswith("-") or "scripts are not supported" in text
        yield OK if is_ok else " ".join(dict.fromkeys(re.findall(r"^-(\w+)", text, re.MULTILINE))), text


def call_zookeeper(agent, secret, requests):
    session = agent.session()
    login = add_auth(session, secret) if secret else OK
    if login != OK:
        assert session.file.read() == b"", "the connection stays open"
        session = agent.session()
    for request in requests:
        error, fields = session.call(*request)
        error = OK if (request[0], error) == ("createTTL", "Unimplemented") else error
        yield error if OK in (error, login) else f"{login} {error}", str(fields)


# The rows and the client of each protocol, and its errors for a missing token, an unknown one, and a missing grant.
PROTOCOLS = {
    "consul": (permissions.CONSUL, call_consul, "403 Permission denied", "403 ACL not found", "403 Permission denied"),
    "eureka": (permissions.EUREKA, call_eureka, "401 Basic", "401 Basic", "403"),
    "redis": (permissions.REDIS, call_redis, "NOAUTH", "WRONGPASS NOAUTH", "NOPERM"),
    "zookeeper": (permissions.ZOOKEEPER, call_zookeeper, "NoAuth", "AuthFailed NoAuth", "NoAuth"),
}


def stored_data(cluster):
    keys = [cluster.cli("kv", "get", "--prefix", prefix) for prefix in ("red/", "/zookeeper/nodes/")]
    return list_all(cluster.nodes[0], select_all())[1], keys


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_each_command_admits_only_the_right_token(teams, agent, protocol):
    table, call, missing, unknown, no_grant = PROTOCOLS[protocol]

    def run(secret, rows=table):
        return zip(rows, call(agent, secret, [row[1:] for row in rows]), strict=True)

    before = stored_data(teams.cluster)
    for secret, error in [(None, missing), (str(uuid.UUID(int=1)), unknown), (teams.revoked, unknown)]:
        for row, (result, text) in run(secret):
            is_empty_list = secret is None and row[-1] in EMPTY_LISTS and text in ("{}", "[]")
            assert is_empty_list == (secret is None and row[-1] in EMPTY_LISTS), (row, text)
            assert result == (OK if row[0] == PUBLIC or is_empty_list else error), (row, text)
    for row, (result, text) in run(teams.blue):
        assert result == (no_grant if row[0] in (DENIED, NEEDS_NAMESPACE) else OK), (row, text)
        assert result != OK or not RED_DATA.search(text), row
    assert stored_data(teams.cluster) == before

    for row, (result, text) in run(teams.red):
        assert result == (no_grant if row[0] == NEEDS_NAMESPACE else OK), (row, text)
        assert row[0] != FILTERED or RED_DATA.search(text), row
    for row, (result, text) in run(teams.wide, [row for row in table if row[0] == NEEDS_NAMESPACE]):
        assert result == OK, (row, text)


def routes_in(*files):
    """Yields the words of each route: those of the literals in a `match` arm, or in a comparison with the path."""
    for file in files:
        source = (ADAPTERS / file).read_text().partition("\nfn unsupported")[0]
        arms = re.findall(r"^ +((?:Some\()?[(\[].*?)(?: if .*)? =>", source, re.MULTILINE)
        for pattern in arms + re.findall(r'path == ("/v1/\w+/.+?")', source):
            choices = [re.findall(r'"(.+?)"', it) for it in re.findall(r'"[^"]+"(?: \| "[^"]+")*', pattern)]
            for literals in itertools.product(*choices):
                yield {word for literal in literals for word in literal.split("/")} - {"", "v1", "eureka"}


@pytest.mark.parametrize(
    ("protocol", "files", "least"),
    [("consul", ["consul/mod.rs", "consul/query.rs", "consul/kv/mod.rs"], 45), ("eureka", ["eureka/routes.rs"], 15)],
)
def test_each_http_route_has_a_row(protocol, files, least):
    rows = [{method, *re.split("[/?]", path)} for _, method, path, *_ in PROTOCOLS[protocol][0]]
    routes = list(routes_in(*files))
    assert len(routes) >= least, "the routes have moved"
    assert [route for route in routes if not any(route <= row for row in rows)] == []


def test_each_redis_command_has_a_row(teams, agent):
    """Tries each word in the adapter's source as a command."""
    source = "".join(file.read_text() for file in (ADAPTERS / "redis").rglob("*.rs"))
    arguments = [["0"] * count for count in range(6)] + [["setname", "0"], ["exists"]]

    def is_command(word):
        replies = send_to_redis(agent, teams.blue, [[word, *it] for it in arguments])
        return replies.count("unknown command") < len(arguments)

    commands = set(filter(is_command, set(re.findall(r'"([a-z]+)"', source))))
    assert commands == {row[-1][0] for row in permissions.REDIS} | {"auth"}


def test_each_zookeeper_operation_has_a_row(teams, agent):
    """Tries each other code without arguments. The agent would close the connection for one that needs them."""
    session = agent.session(teams.blue)
    covered = {OPERATIONS[name][0] for name in ("auth", *(row[1] for row in permissions.ZOOKEEPER))}
    for code in sorted(set(range(-20, 130)) - covered):
        session.socket.sendall(frame(struct.pack("!ii", 1, code)))
        assert ERRORS[struct.unpack("!iqi", session.read_frame())[2]] == "Unimplemented", code
