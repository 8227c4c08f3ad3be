"""Installs the chart, and upgrades from a released one, on a real API server."""

import json
import subprocess

import pytest

from clients.mounted import OUTAGE_LOGS
from libraries.support import eventually
from prove.logs import REJECTED_CALL_LOGS
from prove.runner import REPO_ROOT

from .terminal import EXAMPLES, TIMEOUT_S

ACCESS_LOGS = {"rejected a connection": "the test connects without TLS"}

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS | REJECTED_CALL_LOGS | ACCESS_LOGS)]

RELEASE = "21ca797e"
CHART = "cluster/helm/roster"
PODS = "*.roster-nodes.default.svc"
FIRST_POD = "roster-0.roster-nodes.default.svc"
OPEN_AGENTS = "agents: {enabled: true, tokenSecret: roster-agent}"
KEPT_OPEN = "agents: {enabled: true, tokenSecret: roster-agent, insecure: true, anonymous: write}"
TOKEN = '-H "Authorization: Bearer $(cat ops.token)"'
AGENT = "roster-agent:8500/v1/health/service/web"


def upgrade(terminal, flags="-f values.yaml", chart=CHART):
    """Returns the chart's notes, once the pods have been replaced."""
    notes = terminal.run(f"helm upgrade roster {chart} {flags}")
    terminal.run("kubectl rollout status statefulset/roster; kubectl rollout status daemonset/roster-agent")
    return notes


def status(terminal, arguments):
    curl = "curl -s -o /dev/null -w '%{http_code}' --cacert /etc/roster/tls/ca.crt"
    return int(terminal.run(f"kubectl exec roster-0 -- {curl} {arguments} || true"))


def peer_names(terminal):
    [container] = terminal.host.pod("roster-0").manifest["spec"]["containers"]
    names = [it.removeprefix("--peer-name=") for it in container["args"] if it.startswith("--peer-name=")]
    return names + [it["value"] for it in container["env"] if it["name"] == "ROSTER_PEER_NAME"]


def policies(terminal):
    return [it["spec"] for it in json.loads(terminal.run("kubectl get networkpolicy -o json"))["items"]]


def assert_agents_are_closed(terminal):
    assert status(terminal, f"{TOKEN} https://{AGENT}") == 200
    assert status(terminal, f"{TOKEN} http://{AGENT}") != 200
    assert status(terminal, f"https://{AGENT}") == 403


def install_release(terminal, pod_name):
    if subprocess.run(["git", "cat-file", "-e", RELEASE], cwd=REPO_ROOT, capture_output=True).returncode:
        pytest.skip(f"needs the commit {RELEASE}")
    terminal.run(f"git -C '{REPO_ROOT}' archive --prefix=released/ {RELEASE}:{CHART} | tar -x")
    terminal.run(EXAMPLES["install"].replace(CHART, "./released").replace(PODS, pod_name))
    terminal.follow("agent-token", "agent-namespace")
    terminal.set_values(agents=OPEN_AGENTS)
    upgrade(terminal, chart="./released")
    terminal.roster("register web --id old --address 127.0.0.1 --port 80 --permanent")


def test_new_install_is_closed_and_stays_so(terminal):
    terminal.follow("install", "agent-token", "agent-namespace", "agent-certificate")
    assert peer_names(terminal) == [PODS]
    terminal.set_values(agents=OPEN_AGENTS)
    assert "set either agents.tlsSecret" in terminal.refused_upgrade("agents.enabled=true")

    terminal.set_values(agents=EXAMPLES["agent-values"].replace("count: 2", "count: 0"))
    terminal.run("""
        roster cert certs other=other
        kubectl create secret generic other --from-file=certs/other
        kubectl create secret generic copy --from-file=certs/roster
    """)
    assert f"lacks the name {PODS}" in terminal.refused_upgrade("tls.secret=other")
    assert "join as a node" in terminal.refused_upgrade("agents.tlsSecret=copy")
    assert "join as a node" in terminal.refused_upgrade("agents.checkTlsSecret=other,tls.anyPeerName=true")
    assert "WARNING" not in upgrade(terminal, "-f values.yaml --set agents.checkTlsSecret=other")
    assert peer_names(terminal) == [PODS]
    [policy] = policies(terminal)
    nodes = {"podSelector": {"matchLabels": {"roster/member-of": "roster"}}}
    assert {it["ports"][0]["port"]: it.get("from") for it in policy["ingress"]} == {7500: [nodes], 7400: None}
    assert_agents_are_closed(terminal)


def test_client_port_has_its_own_certificate_and_ca(terminal):
    terminal.follow("install", "agent-token", "agent-namespace")
    terminal.run(f"""
        roster cert public 'port={PODS}' --client ops
        kubectl create secret generic port --from-file=public/port
        kubectl create secret generic clients --from-file=ca.crt=public/client-ca.crt
    """)
    terminal.set_values(agents=OPEN_AGENTS)
    upgrade(terminal, "-f values.yaml --set agents.insecure=true,tls.clientSecret=port,tls.clientCaSecret=clients")
    assert [status(terminal, f"{token} http://{AGENT}") for token in (TOKEN, "")] == [200, 403]
    flags = f"--resolve {FIRST_POD}:7400:{terminal.host.pod('roster-0').address} --cacert public/ca.crt"
    flags += " --cert public/clients/ops/tls.crt --key public/clients/ops/tls.key"
    terminal.run(f"curl -fsS {flags} https://{FIRST_POD}:7400/v1/services")


def test_upgrade_with_other_names_only_warns(terminal):
    install_release(terminal, FIRST_POD)
    assert "set either agents.tlsSecret" in terminal.refused_upgrade("agents.enabled=true")
    assert "set agents.anonymous" in terminal.refused_upgrade("agents.insecure=true")
    terminal.set_values(agents=KEPT_OPEN)
    upgrade(terminal)
    pods = set(terminal.host.pods)
    for flags in ("--reuse-values", "-f values.yaml"):
        notes = upgrade(terminal, flags)
        assert all(value in notes for value in ("tls.peerName", "networkPolicy.enabled"))
        assert (set(terminal.host.pods), policies(terminal)) == (pods, [])
        assert status(terminal, f"http://{AGENT}") == 200

    upgrade(terminal, f"-f values.yaml --set tls.peerName={FIRST_POD}")
    assert "tls.peerName" not in upgrade(terminal)
    assert peer_names(terminal) == [FIRST_POD]
    assert "old" in terminal.roster("list web")


def test_upgrade_gets_the_peer_name_and_migrates_its_agents(terminal):
    install_release(terminal, PODS)
    terminal.set_values(agents=KEPT_OPEN)
    assert "tls.peerName" not in upgrade(terminal)
    assert peer_names(terminal) == [PODS]
    eventually(lambda: status(terminal, f"http://{AGENT}"), 200, TIMEOUT_S)

    terminal.follow("agent-certificate")
    terminal.set_values(agents=EXAMPLES["migration-values"])
    assert "aren't closed yet" in upgrade(terminal)
    assert [status(terminal, f"{scheme}://{AGENT}") for scheme in ("http", "https")] == [200, 200]
    terminal.set_values(agents=EXAMPLES["migration-values"].partition("  tlsOptional")[0])
    upgrade(terminal)
    assert "old" in terminal.roster("list web")
    assert_agents_are_closed(terminal)
