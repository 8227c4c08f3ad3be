"""Health checks behave as in Consul, and `roster run` has the same HTTP probes."""

import base64
import ssl
import subprocess

import pytest

from clients.agent import Agent
from clients.consul.support import api as native_api
from clients.consul.support import statuses
from prove.cluster import child_env, run_cli

from .consul_support import PASSING, SYSTEMS, Api, Backend, eventually, start_system

BASIC_AUTH = "Basic " + base64.b64encode(b"user:s3cret@").decode()


@pytest.fixture(scope="module", params=SYSTEMS)
def apis(module_harness, request):
    return start_system(module_harness, request.param)


@pytest.fixture(scope="module")
def cluster(module_harness):
    return module_harness.new_cluster("checks", size=1).start()


@pytest.fixture
def backend():
    with Backend() as server:
        yield server


@pytest.fixture
def tls_backend(module_harness, tmp_path):
    subprocess.run(
        [module_harness.binary, "cert", tmp_path, "web"],
        capture_output=True,
        check=True,
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "web" / "tls.crt", tmp_path / "web" / "tls.key")
    with Backend(context) as server:
        yield server


@pytest.mark.full
def test_tcp_check_with_tls_needs_a_handshake(harness, tls_backend):
    api, _ = start_system(harness, "roster")
    check = {"TCP": tls_backend.address, "Interval": "1s", "TCPUseTLS": True}
    api.register("tls", Checks=[{**check, "TLSSkipVerify": True}, {**check, "Status": "passing"}])
    eventually(lambda: api.statuses("checks/tls"), {"service:tls:1": "passing", "service:tls:2": "critical"})


def test_https_check_sends_its_request(apis, tls_backend):
    api, _ = apis
    check = {
        "HTTP": f"https://user:s3cret%40@{tls_backend.address}/a?b",
        "Interval": "1s",
        "Method": "POST",
    }
    check |= {"Header": {"X-Probe": ["1", "2"], "Host": ["shop"]}, "Body": "ping"}
    api.register("tls", Checks=[{**check, "TLSSkipVerify": True}, {**check, "Status": "passing"}])
    eventually(
        lambda: api.statuses("checks/tls"),
        {"service:tls:1": "passing", "service:tls:2": "critical"},
    )
    seen = tls_backend.requests["/a?b"]
    assert (seen.method, seen.body, seen.headers.get_all("X-Probe")) == (
        "POST",
        "ping",
        ["1", "2"],
    )
    assert (seen.headers["Authorization"], seen.headers.get_all("Host")) == (
        BASIC_AUTH,
        ["shop"],
    )


@pytest.mark.parametrize(("status", "expected"), [(302, ("GET", "")), (307, ("POST", "ping"))])
def test_redirect_is_followed(apis, backend, status, expected):
    api, _ = apis
    backend.statuses["/old"] = status
    api.register(f"moved{status}", Check=backend.check("/old", Method="POST", Body="ping"))
    eventually(lambda: api.status(f"service:moved{status}"), "passing")
    assert (
        backend.requests["/target"].method,
        backend.requests["/target"].body,
    ) == expected


def test_status_429_is_a_warning_with_its_own_weight(apis, backend):
    api, reader = apis
    backend.statuses["/busy"] = 429
    for port, name in enumerate(["busy", "idle"], 1):
        api.register(
            "load",
            ID=name,
            Port=port,
            Weights={"Passing": 5, "Warning": 1},
            Check=backend.check(f"/{name}"),
        )
    eventually(
        lambda: reader.statuses("checks/load"),
        {"service:busy": "warning", "service:idle": "passing"},
    )
    assert reader.ids("load?passing") == ["idle"]
    weights = {it.split()[2]: int(it.split()[1]) for it in reader.resolve("load.service.consul", "SRV")}
    assert weights["2"] == 5 * weights["1"] > 0


def test_warning_wakes_a_blocking_query(apis):
    api, reader = apis
    api.register("woken", Check=PASSING)
    eventually(lambda: reader.ids("woken?passing"), ["woken"])
    index = reader.call("GET", "health/service/woken").headers["X-Consul-Index"]
    api.put("agent/check/warn/service:woken?note=slow")
    [entry] = reader.get(f"health/service/woken?index={index}")
    assert (entry["Checks"][1]["Status"], entry["Checks"][1]["Output"]) == (
        "warning",
        "slow",
    )


def test_registering_again_keeps_the_status(apis):
    api, _ = apis
    ids = ["service:again", "of-service", "of-node"]

    def register(ttl):
        api.register("again", Check={"TTL": ttl})
        api.put(
            "agent/check/register",
            {"Name": "of-service", "ServiceID": "again", "TTL": ttl},
        )
        api.put("agent/check/register", {"Name": "of-node", "TTL": ttl})

    register("1h")
    for check_id in ids:
        api.put(f"agent/check/pass/{check_id}")
    for ttl in ("1h", "2h"):
        register(ttl)
        assert [api.status(check_id) for check_id in ids] == ["passing"] * 3
    api.put("agent/check/deregister/of-node")


def test_failing_node_check_is_listed_as_such(apis):
    api, reader = apis
    api.register("hosted", Check=PASSING)
    api.put("agent/check/register", {"Name": "disk", "TTL": "1h"})
    eventually(
        lambda: (
            "disk" in reader.statuses("state/critical"),
            reader.ids("hosted?passing"),
        ),
        (True, []),
    )
    assert reader.statuses("checks/hosted") == {"service:hosted": "passing"}
    api.put("agent/check/deregister/disk")


def test_aliases_and_agent_health_follow_a_service(apis):
    api, reader = apis
    api.register("origin", Check=PASSING)
    api.register("near", Check={"AliasService": "origin"})
    reader.register("far", Check={"AliasNode": "host1", "AliasService": "origin"})
    for status, code in {"warning": 429, "critical": 503, "passing": 200}.items():
        api.put("agent/check/update/service:origin", {"Status": status})
        eventually(
            lambda: [api.status("service:near"), reader.status("service:far")],
            [status] * 2,
        )
        by_id = api.call("GET", "agent/health/service/id/origin")
        assert (by_id.status, by_id.json()["AggregatedStatus"]) == (code, status)
        by_name = api.call("GET", "agent/health/service/name/origin?format=text")
        assert (by_name.status, by_name.body.decode()) == (code, status)
    assert api.call("GET", "agent/health/service/name/unknown").status == 404


def test_certificates_are_verified_and_secrets_stay_local(harness, cluster, tls_backend, tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    agent = Agent(harness, cluster.endpoints, "--log", "debug").start()
    api = Api.of(agent)
    check = {
        "HTTP": f"https://user:s3cret%40@{tls_backend.address}/?key=s3cret",
        "Interval": "1s",
    }
    check |= {"Header": {"X-Key": ["s3cret"]}, "Body": "s3cret"}
    api.register(
        "secret",
        Checks=[{**check, "TLSServerName": name} for name in ("localhost", "other")],
    )
    expected = [("passing", ""), ("critical", "tls certificate not trusted")]
    eventually(
        lambda: [(it["Status"], it["Output"]) for it in api.get("health/checks/secret")],
        expected,
    )
    visible = f"{native_api(cluster, 'GET', 'instances')} {api.get('agent/checks')} {agent.process.output()}"
    assert "s3cret" not in visible
    assert BASIC_AUTH not in visible


def test_probes_report_why_they_do_not_pass(harness, cluster, backend):
    api = Api.of(Agent(harness, cluster.endpoints, "--enable-script-checks").start())
    backend.statuses["/target"] = 302
    checks = [
        backend.check("/target"),
        backend.check("/target", DisableRedirects=True),
        {"Args": ["test", "a;b", "=", "c"], "Interval": "1s"},
        backend.check("/", FailuresBeforeWarning=1, FailuresBeforeCritical=1_000),
    ]
    api.register("reasons", Checks=checks)
    eventually(lambda: api.status("service:reasons:4"), "passing")
    backend.statuses["/"] = 500
    expected = [
        "critical: too many redirects",
        "critical: http 302",
        "warning: exit 1",
        "warning: http 500",
    ]
    eventually(
        lambda: [f"{it['Status']}: {it['Output']}" for it in api.get("health/checks/reasons")],
        expected,
    )


def test_roster_run_has_the_http_options(harness, cluster, tls_backend):
    tls_backend.statuses["/old"] = 308
    flags = [
        "--check",
        f"https://user:s3cret%40@{tls_backend.address}/old",
        "--check-tls-skip-verify",
    ]
    flags += [
        "--check-method",
        "post",
        "--check-header",
        "X-Probe: a:b",
        "--check-body",
        "ping",
    ]
    command = [harness.binary, "run", "ran", "--id", "a", *flags, "--", "sleep", "600"]
    harness.new_process("run").spawn(command, child_env(ROSTER_ENDPOINTS=cluster.endpoints))
    eventually(lambda: statuses(cluster, "ran"), {"a": "UP"})
    seen = tls_backend.requests["/target"]
    assert (seen.method, seen.body) == ("POST", "ping")
    assert (seen.headers["X-Probe"], seen.headers["Authorization"]) == (
        "a:b",
        BASIC_AUTH,
    )


@pytest.mark.parametrize(
    ("check", "header", "error"),
    [
        ("exec:true", "a: b", "http://"),
        ("http://:1", "a", "NAME:VALUE"),
        ("http://:1", "a: b\r\nc: d", "control"),
    ],
)
def test_roster_run_rejects_unusable_headers(cluster, check, header, error):
    flags = ["--check", check, "--check-header", header]
    result = run_cli(cluster.binary, cluster.endpoints, "run", "bad", *flags, "--", "true")
    assert result.returncode != 0
    assert error in result.stderr


def test_saved_script_needs_its_flag(harness):
    cluster = harness.new_cluster("scripts", size=1).start()
    agent = Agent(harness, cluster.endpoints, "--enable-script-checks").start()
    Api.of(agent).put("agent/check/register", {"Name": "disk", "Args": ["true"], "Interval": "1h"})
    agent.close()
    agent.process.spawn([part for part in agent.process.popen.args if part != "--enable-script-checks"])
    assert agent.process.wait(20) != 0
    assert 'the script check "disk"' in agent.process.output()
