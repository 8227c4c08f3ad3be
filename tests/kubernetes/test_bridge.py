"""Follows docs/use/kubernetes.md: the chart's sync in one direction, and CoreDNS in the other."""

import subprocess

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.support import eventually
from programs.outside import program
from prove.cluster import child_env, free_port

from .sync import API_OUTAGE_LOGS, ROSTER_OUTAGE_LOGS, create_service, endpoint, put_slice
from .terminal import EXAMPLES

pytestmark = pytest.mark.full

ACCOUNT = "system:serviceaccount:default:roster-sync"


@pytest.mark.expected_logs(OUTAGE_LOGS | API_OUTAGE_LOGS | ROSTER_OUTAGE_LOGS)
def test_chart_runs_the_sync_with_the_least_rights(terminal):
    def can(request):
        return terminal.run(f"kubectl auth can-i --as {ACCOUNT} {request} || true").strip() == "yes"

    api = terminal.host.api
    create_service(api, "web-v2", labels={}, selector={"app": "web"})
    put_slice(api, "web-v2", [endpoint("web-v2-7d4b9", "10.244.1.5")])
    terminal.follow("install", "sync-token")
    terminal.set_values(sync=EXAMPLES["sync-values"])
    terminal.follow("upgrade", "sync-label")
    terminal.run("kubectl rollout status deployment/roster-sync")
    eventually(lambda: "web-v2-7d4b9.default.east" in terminal.roster("list web"))
    assert can("watch endpointslices -A") and not can("list pods") and not can("patch services")

    terminal.set_values(sync=EXAMPLES["sync-values"].replace("}", ", fromNamespaces: [default]}"))
    terminal.follow("upgrade")
    terminal.run("kubectl rollout status deployment/roster-sync")
    assert can("list services") and not can("list services -n kube-system")
    put_slice(api, "web-v2", [endpoint("web-v2-9f2c1", "10.244.1.6")])
    eventually(lambda: terminal.roster("resolve web").strip(), "10.244.1.6:8080")


def test_coredns_forwards_to_the_agent(harness):
    cluster = harness.new_cluster("single", size=1).start()
    agent_port, port = free_port(), free_port()
    command = [harness.binary, "agent", "--dns", f"127.0.0.1:{agent_port}", "--data-dir", harness.new_dir("agent")]
    harness.new_process("agent").spawn(command, child_env(ROSTER_ENDPOINTS=cluster.endpoints))
    corefile = harness.new_dir("coredns") / "Corefile"
    text = EXAMPLES["corefile"].replace("10.96.0.53:8600", f"127.0.0.1:{agent_port}").replace(":53 ", f":{port} ")
    corefile.write_text(text.replace("{\n", "{\n    bind 127.0.0.1\n", 1))
    harness.new_process("coredns").spawn([program("coredns"), "-conf", corefile], child_env())

    def dig(*query):
        command = ["dig", "@127.0.0.1", "-p", str(port), "+short", "+time=1", "+tries=1", *query]
        return subprocess.run(command, capture_output=True, text=True).stdout.split()

    cluster.cli("register", "db/a", "--address", "10.0.0.7", "--port", "5432", "--permanent")
    eventually(lambda: dig("db.default.svc.roster"), ["10.0.0.7"])
    assert dig("db.service.consul", "+tcp") == ["10.0.0.7"]
    *_, number, target = dig("db.default.svc.roster", "SRV")
    assert (number, dig(target)) == ("5432", ["10.0.0.7"])
    cluster.cli("drain", "db/a")
    eventually(lambda: dig("db.default.svc.roster"), [])
