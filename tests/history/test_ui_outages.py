"""Outages of every kind, as two teams see them in a browser, in `roster changes` and in Prometheus' format."""

import json
import os
import socket
import subprocess
from contextlib import closing

import pytest
from playwright.sync_api import expect

from clients.support import request
from clients.ui_browser import rows
from history.cli_support import Cli
from prove.checks import poll
from prove.logs import NO_QUORUM_LOGS, REJECTED_CALL_LOGS, REMOVAL_LOGS

from . import api_support as api
from .ui_support import Team

pytestmark = [
    pytest.mark.full,
    pytest.mark.expected_logs(REJECTED_CALL_LOGS | REMOVAL_LOGS | NO_QUORUM_LOGS),
]

ADDRESS = ("--address", "10.0.0.1", "--port", 80)


def spawn(team, name, token, *arguments):
    process = team.harness.new_process(name)
    variables = {"ROSTER_ENDPOINTS": team.cluster.endpoints, "ROSTER_TOKEN": token}
    process.spawn(
        [team.harness.binary, *map(str, arguments)], env=os.environ | variables
    )
    return process


def add_team(team, name):
    team.tokens[name] = team.cluster.create_token(name, "--write", f"{name}-*")
    return Cli(team.cluster, team.tokens[name])


def test_each_team_finds_its_outages_from_the_front_page(harness):
    team = Team(harness)
    red, blue = add_team(team, "red"), add_team(team, "blue")
    with closing(socket.create_server(("127.0.0.1", 0), backlog=500)) as server:
        check = (
            "--port",
            server.getsockname()[1],
            "--hold",
            "--check",
            "tcp",
            "--check-interval",
            "300ms",
        )
        spawn(
            team,
            "checked",
            red.token,
            "register",
            "red-checked/a",
            "--address",
            "127.0.0.1",
            *check,
        )
        poll(
            "the check passes",
            lambda: any(it["serving"] for it in red.json("services")["services"]),
            api.TIMEOUT_S,
        )
    red.run(
        "run",
        "red-crashed/a",
        "--ttl",
        "10m",
        "--require",
        "--",
        "sh",
        "-c",
        "exit 3",
        code=3,
    )
    red.run("register", "red-expired/a", *ADDRESS, "--ttl", "1s")
    for service, command in (
        ("drained", ["drain"]),
        ("weightless", ["update", "--weight", 0]),
        ("stopped", ["deregister"]),
    ):
        blue.run("register", f"blue-{service}/a", *ADDRESS, "--permanent")
        blue.run(*command, f"blue-{service}/a")
    causes = {
        "red": {
            "red-crashed": "exit status 3",
            "red-expired": "lease expired",
            "red-checked": "failed its check",
        },
        "blue": {"blue-drained": "drained", "blue-weightless": "weight 0"},
    }
    for name, services in causes.items():
        for service in services:
            poll(
                f"{service} has an outage",
                lambda service=service: api.outages(team.server.node, service),
                api.TIMEOUT_S,
            )
        with team.page(name, "/services") as page:
            for index, cause in enumerate(services.values()):
                expect(rows(page)).to_have_text(list(services))
                rows(page).nth(index).click()
                expect(page.get_by_role("heading", name="History")).to_have_count(1)
                expect(page.locator(".changes li").first).to_contain_text(
                    f"Outage began: {cause}"
                )
                page.go_back()
    assert api.outages(team.server.node, "blue-stopped") == []

    headers = {"authorization": f"Bearer {red.token}"}
    metrics = request(
        team.server, "GET", "/v1/service-metrics?all-namespaces", headers=headers
    ).body
    subprocess.run(["promtool", "check", "metrics"], input=metrics, check=True)
    serving = [
        it
        for it in metrics.decode().splitlines()
        if it.startswith("roster_service_serving_instances")
    ]
    assert serving == [
        f'roster_service_serving_instances{{namespace="default",service="{it}"}} 0'
        for it in sorted(causes["red"])
    ]
    assert request(team.server, "GET", "/v1/service-metrics").status == 401


def test_each_instance_keeps_its_own_facts(harness):
    team = Team(harness)
    ann = add_team(team, "ann")
    for number in range(1, 14):
        ann.run(
            "register",
            f"ann-web/w{number}",
            "--address",
            f"10.0.0.{number}",
            "--permanent",
        )
    for command, number in [
        ("drain", 1),
        ("undrain", 1),
        *(("drain", it) for it in range(2, 14)),
    ]:
        ann.run(command, f"ann-web/w{number}")
    assert "drained w2, w3" in ann.lines("changes", "--limit", 1)[1]
    assert "DRAINING (by ann)" in "".join(ann.lines("explain", "ann-web/w13"))
    with team.page("ann", "/services/default/ann-web/w1") as page:
        expect(page.locator(".changes li")).to_contain_text(
            ["Undrained by ann", "Drained by ann", "Registered by ann"]
        )
    ann.run(
        "register",
        "ann-web/w1",
        "--address",
        "10.9.9.9",
        "--permanent",
        "--meta",
        "rack=7",
    )
    row = ann.json("changes", "--limit", 1)["rows"][0]
    assert (row["author"]["token"], row["detail"]) == (
        "ann",
        "address 10.0.0.1 -> 10.9.9.9; metadata rack none -> 7",
    )


def test_follow_prints_each_row_once_through_a_failover(harness):
    team = Team(harness, size=3)
    ann = add_team(team, "ann")
    ann.run("register", "ann-web/0", *ADDRESS, "--permanent")
    follower = spawn(team, "follow", ann.token, "changes", "--follow", "-o", "json")

    def ids():
        lines = [
            json.loads(it)
            for it in follower.output().splitlines(keepends=True)
            if it.endswith("\n")
        ]
        return [id for row in lines for id in row.get("ids", [])]

    for number, server in enumerate(team.cluster, start=1):
        poll(
            "the rows are printed",
            lambda number=number: len(ids()) >= number,
            api.TIMEOUT_S,
        )
        server.kill()
        ann.run("register", f"ann-web/{number}", *ADDRESS, "--permanent")
        team.cluster.heal()
    poll("the last row is printed", lambda: "3" in ids(), api.TIMEOUT_S)
    assert ids() == ["0", "1", "2", "3"]
