"""Services and checks from Consul's configuration files. A real Consul is the control."""

import json
import signal
import subprocess

import pytest

from clients.agent import Agent
from clients.consul.support import TIMEOUT_S
from clients.mounted import records
from clients.tokens.support import token_file
from prove.cluster import child_env
from prove.logs import REJECTED_CALL_LOGS

from .consul_support import PASSING, SYSTEMS, Api, Backend, eventually, pick
from .outside import program, start_consul

pytestmark = pytest.mark.full

UNUSED_FIELD_LOGS = {"ignoring a field that this kind of check": "the test passes one, which Consul accepts"}

HCL = """
# Both forms occur in Consul's manual.
services {
  name = "cache"
  port = 9001
  tags = ["${HOME}/a", "b",]
  meta { team = "web" }
  checks {
    id = "first"
    ttl = "1h"
  }
  checks {
    id = "second"
    ttl = "1h"
    status = "warning"
    notes = <<EOF
two
lines
EOF
  }
}
service = { name = "db", check = { ttl = "1h" } }
checks = [
  { id = "disk", ttl = "1h", status = "passing" },
  { name = "stock", service_id = "shop", ttl = "1h" },
]
"""


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("files", size=1).start()


@pytest.fixture
def start(request, harness, tmp_path):
    def start(system):
        if system == "consul":
            return Api(*start_consul(harness, more_flags=[f"-config-dir={tmp_path}"]))
        return Api.of(new_agent(harness, request.getfixturevalue("cluster"), tmp_path).start())

    return start


def new_agent(harness, cluster, directory, *flags):
    return Agent(harness, cluster.endpoints, "--consul-config-dir", directory, *flags)


def write(directory, *names, **more):
    services = [{"name": name, "check": {"ttl": "1h"}} for name in names]
    (directory / "services.json").write_text(json.dumps({"services": services, **more}))


def services(api):
    return sorted(api.get("catalog/services").keys() - {"consul"})


def statuses(api):
    return {id: check["Status"] for id, check in api.get("agent/checks").items()}


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.expected_logs(UNUSED_FIELD_LOGS)
def test_json_and_hcl_files_are_loaded(start, system, tmp_path):
    with Backend() as backend:
        shop = {"name": "shop", "port": 9000, "check": backend.check("/health", Shell="/bin/sh")}
        (tmp_path / "shop.json").write_text(json.dumps({"service": shop}))
        (tmp_path / "cache.hcl").write_text(HCL)
        (tmp_path / "empty.json").touch()
        api = start(system)
        eventually(lambda: api.statuses("checks/shop"), {"service:shop": "passing", "stock": "critical"})
    eventually(lambda: api.statuses("checks/cache"), {"first": "critical", "second": "warning"})
    eventually(lambda: services(api), ["cache", "db", "shop"])
    expected = {"Port": 9001, "Tags": ["${HOME}/a", "b"], "Meta": {"team": "web"}}
    assert pick(api.get("agent/service/cache"), expected) == expected
    assert (api.status("disk"), api.get("agent/checks")["second"]["Notes"]) == ("passing", "two\nlines\n")


@pytest.mark.parametrize("system", SYSTEMS)
def test_consul_reload_follows_the_directory(start, system, tmp_path):
    write(tmp_path, "old", "kept", check={"name": "disk", "ttl": "1h"})
    api = start(system)
    api.put("agent/check/pass/service:kept")
    eventually(lambda: services(api), ["kept", "old"])
    for name in ("new", "old"):
        write(tmp_path, name, "kept")
        command = [program("consul"), "reload", f"-http-addr={api.client_address}"]
        subprocess.run(command, env=child_env(), check=True, timeout=TIMEOUT_S)
        eventually(lambda: services(api), ["kept", name])
        assert statuses(api) == {"service:kept": "passing", f"service:{name}": "critical"}


@pytest.mark.expected_logs(UNUSED_FIELD_LOGS)
def test_reloads_and_restarts_spare_all_else(harness, cluster, tmp_path):
    write(tmp_path, "kept", "gone", service={"id": "one", "name": "before"})
    agent = new_agent(harness, cluster, tmp_path).start()
    api = Api.of(agent)
    api.register("client", Check={**PASSING, "ServiceID": "client", "Header": {"X-A": ["b"]}})
    api.put("agent/check/register", {"Name": "extra", "ServiceID": "kept", **PASSING})
    api.put("agent/check/pass/service:kept")
    record = records(cluster, "kept")

    write(tmp_path, "kept", "gone", service={"id": "one", "name": "after"})
    agent.process.signal(signal.SIGHUP)
    eventually(lambda: services(api), ["after", "client", "gone", "kept"])
    agent.close()
    write(tmp_path, "kept", "late")
    agent.start()
    eventually(lambda: api.ids("late"), ["late"])
    assert sorted(api.get("agent/services")) == ["client", "kept", "late"]
    assert (api.status("extra"), records(cluster, "kept")) == ("passing", record)


BAD_FILES = [
    ("z.json", '{\n"service": {"name": "a"\n"port": 1}}', "at line 3"),
    (
        "z.json",
        '{"services": [\n{"name": "a", "port": 70000},\n{"name": "b"}]}',
        "65535, in the definition that ends at line 2",
    ),
    ("z.json", '{"service": {"name": "new"}}', "is defined twice"),
    ("z.hcl", 'service {\n  name = "a"\n  token "secret"\n}', "at line 3"),
    ("z.hcl", "# a\n\nservice {\n  name = a\n}", "starts at line 3"),
    (
        "z.hcl",
        'services = [\n{ name = "a" },\n{ name = "b", prot = 1 }]',
        "prot: unsupported field, in the definition that starts at line 3",
    ),
    ("z.hcl", 'check = { name = "a", args = ["true"], interval = "1s" }', "needs --enable-script-checks"),
    ("z.hcl", 'check = { name = "a", ttl = "1s", service_id = "none" }', "which no file defines"),
]


@pytest.mark.expected_logs({"cannot reload": "the test writes bad files"})
def test_bad_file_changes_nothing(harness, cluster, tmp_path):
    write(tmp_path, "old")
    agent = new_agent(harness, cluster, tmp_path).start()
    api = Api.of(agent)
    write(tmp_path, "new")
    for name, text, reason in BAD_FILES:
        (tmp_path / name).write_text(text)
        response = api.call("PUT", "agent/reload")
        assert response.status == 400 and reason in response.body.decode() and b"secret" not in response.body
        assert list(api.get("agent/services")) == ["old"]
        (tmp_path / name).unlink()

    (tmp_path / "z.json").write_text("{")
    agent.process.signal(signal.SIGHUP)
    eventually(lambda: agent.process.output().count("z.json: EOF"), 1)
    agent.close()
    agent.start(wait=False)
    eventually(lambda: (agent.process.alive, agent.process.output().count("z.json: EOF")), (False, 2))


@pytest.mark.expected_logs({"ignoring": "the directory is that of a Consul agent"})
def test_ignored_settings_are_named(harness, cluster, tmp_path):
    text = 'encrypt = "secret"\nports {\n  https = -1\n}\nservice {\n  name = "a"\n  token = "secret"\n}\n'
    (tmp_path / "consul.hcl").write_text(text, encoding="utf-8-sig", newline="\r\n")
    (tmp_path / "web.json.bak").write_text("{")
    agent = new_agent(harness, cluster, tmp_path).start()
    eventually(lambda: services(Api.of(agent)), ["a"])
    log = agent.process.output()
    assert '{"encrypt", "ports", "token"}' in log and "web.json.bak" in log and "secret" not in log


@pytest.mark.expected_logs(REJECTED_CALL_LOGS)
def test_reload_needs_write_access_to_all_services(harness, cluster, tmp_path):
    api = Api.of(new_agent(harness, cluster, tmp_path, "--anonymous", "read").start())
    assert api.call("PUT", "agent/reload").status == 403
    for name, pattern, status in [("team", "web", 403), ("all", "*", 200)]:
        api.headers = {"X-Consul-Token": token_file(cluster, name, "--write", pattern).read_text().strip()}
        assert api.call("PUT", "agent/reload").status == status


@pytest.mark.expected_logs({"cannot reload": "the agent has no directory"})
def test_sighup_without_a_directory_only_warns(harness, cluster):
    agent = Agent(harness, cluster.endpoints).start()
    agent.process.signal(signal.SIGHUP)
    eventually(lambda: "only --consul-config-dir can be reloaded" in agent.process.output(), True)
    assert Api.of(agent).call("PUT", "agent/reload").status == 400
