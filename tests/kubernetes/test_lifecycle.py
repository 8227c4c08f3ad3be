"""Takes a release of the chart through the steps of docs/operate/kubernetes.md."""

import json
import subprocess
import time
from contextlib import closing

import pytest

from clients.mounted import OUTAGE_LOGS
from prove.checks import poll
from prove.logs import (
    LAST_NODE_LOGS,
    REJECTED_CALL_LOGS,
    REMOVAL_LOGS,
    REPLACED_CLUSTER_LOGS,
    STALE_REMOTE_LOGS,
    STOP_DELAYED_LOGS,
)

from .container import UNSHARE
from .control_plane import ControlPlane
from .host import Host
from .terminal import EXAMPLES, TIMEOUT_S, Terminal

pytestmark = pytest.mark.full

VOTERS = ["roster-0", "roster-1", "roster-2"]
REPLICAS = ["roster-replica-0", "roster-replica-1"]
RUNBOOK_LOGS = OUTAGE_LOGS | REJECTED_CALL_LOGS | REMOVAL_LOGS | REPLACED_CLUSTER_LOGS | STALE_REMOTE_LOGS


@pytest.mark.expected_logs(RUNBOOK_LOGS | LAST_NODE_LOGS | STOP_DELAYED_LOGS)
def test_release_keeps_its_data_through_every_runbook(harness):
    if subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("needs permission to create a mount namespace with unshare")
    steps = [install, upgrade, link_datacenter, lose_volume, grow, shrink, back_up, restore, install_without_tls]
    with closing(Host(harness, ControlPlane(harness))) as host:
        terminal = Terminal(harness, host)
        for step in steps:
            started_at = time.monotonic()
            step(terminal)
            assert instances(terminal) == ["a", "b"], step.__name__
            print(f"{step.__name__}: {time.monotonic() - started_at:.0f} s", flush=True)
        removed = {"roster-3", "roster-4"}
        assert {pod.name for pod in list(host.pods.values()) if pod.restarts} <= removed


def wait(description, probe):
    return poll(description, probe, TIMEOUT_S, 0.5)


def register(terminal, name, service="web", pod="roster-0"):
    terminal.roster(f"register {service} --id {name} --address 127.0.0.1 --port 80 --permanent", pod)


def instances(terminal, pod="roster-0"):
    return [it["key"]["id"] for it in json.loads(terminal.roster("list web -o json", pod))["instances"]]


def members(terminal):
    return json.loads(terminal.roster("cluster members -o json"))["members"]


def voters(terminal):
    return sorted(it["name"] for it in members(terminal) if it["role"] == "VOTER")


def curl(terminal, arguments):
    return terminal.run(f"kubectl exec roster-0 -- curl -sS --cacert /etc/roster/tls/ca.crt {arguments}")


def agent_instances(terminal, service="web"):
    url = f"https://roster-agent:8500/v1/catalog/service/{service}"
    return curl(terminal, f'-H "X-Consul-Token: $(cat ops.token)" {url}').count('"ServiceID"')


def eviction_status(terminal, pod):
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    return terminal.host.api.request("POST", f"pods/{pod}/eviction?dryRun=All", eviction)[0]


def assert_requires_first_token(terminal):
    url = "https://roster:7400/v1/services/web"
    # Only a request without a token has its host checked.
    assert "requires a token" in curl(terminal, url)
    assert "is not allowed" in curl(terminal, f"-H 'Host: other' {url}")
    assert '"instances"' in curl(terminal, f'-H "Authorization: Bearer $(cat ops.token)" {url}')


def install(terminal):
    terminal.set_values(base=EXAMPLES["values"])
    terminal.follow("install")
    assert voters(terminal) == VOTERS
    register(terminal, "a")
    register(terminal, "b")
    assert_requires_first_token(terminal)
    assert "cannot turn TLS on or off" in terminal.refused_upgrade("tls.secret=,insecure=true")


def upgrade(terminal):
    terminal.set_values(
        base=EXAMPLES["values"].replace('tag: "', 'tag: "after-'),
        agents=EXAMPLES["agent-values"].replace("enabled: true", "enabled: true, import: 'web*', remotes: false"),
        remotes=EXAMPLES["remote-values"].replace("roster.west.example.com", "west.default.svc"),
    )
    register(terminal, "a", service="db")
    terminal.follow("agent-token", "agent-namespace", "agent-certificate", "upgrade")
    terminal.run("kubectl rollout status statefulset/roster-replica; kubectl rollout status daemonset/roster-agent")
    for name in VOTERS + REPLICAS:
        assert ":after-" in terminal.host.pod(name).manifest["spec"]["containers"][0]["image"]
        assert instances(terminal, name) == ["a", "b"]
    assert (agent_instances(terminal), agent_instances(terminal, "db")) == (2, 0)
    agent = next(name for name in terminal.host.api.list("pods") if "agent" in name)
    assert terminal.run(f"kubectl exec {agent} -- find /etc -name '*.key'") == "/etc/roster-tls/tls.key\n"


def link_datacenter(terminal):
    terminal.run("""
        roster cert west-certs 'west=west.default.svc,*.west-nodes.default.svc'
        kubectl create secret generic west-tls --from-file=west-certs/west
        helm install west cluster/helm/roster --set datacenter=west,voters.count=1,tls.secret=west-tls --wait
        kubectl create secret generic west-ca --from-file=west-certs/ca.crt
        kubectl exec west-0 -- roster auth token create east --read '*' >token
        kubectl create secret generic west-token --from-file=token
    """)
    register(terminal, "in-west", pod="west-0")
    wait("east mirrors west", lambda: "in-west" in terminal.roster("list web --dc west || true"))


def lose_volume(terminal):
    wait("evictions are allowed", lambda: eviction_status(terminal, "roster-2") == 201)
    terminal.follow("replace")
    wait("the replacement has joined", lambda: [it["name"] for it in members(terminal)].count("roster-1") == 2)
    assert instances(terminal, "roster-1") == ["a", "b"]

    def is_repaired():
        status = eviction_status(terminal, "roster-2")
        is_learner = any(it["name"] == "roster-1" and it["role"] != "VOTER" for it in members(terminal))
        assert status == 429 or not is_learner
        register(terminal, "during-repair", service="db")
        return status == 201

    assert not is_repaired()
    wait("evictions are allowed again", is_repaired)
    assert voters(terminal) == VOTERS


def grow(terminal):
    terminal.set_values(voters="voters: {count: 5}")
    terminal.follow("upgrade")
    assert voters(terminal) == [*VOTERS, "roster-3", "roster-4"]


def shrink(terminal):
    assert "remove roster-3" in terminal.refused_upgrade("voters.count=3")
    assert "remove roster-4" in terminal.refused_upgrade("voters.count=3,removedMembers={roster-3}")
    assert "remove roster-replica-0" in terminal.refused_upgrade("replicas.count=0")
    terminal.set_values(voters="")
    terminal.follow("shrink")
    assert voters(terminal) == VOTERS


def back_up(terminal):
    terminal.follow("save", "backup-setup")
    assert "web" in terminal.run("roster snapshot inspect --list roster.backup && rm roster.backup")
    claim = terminal.host.api.list("persistentvolumeclaims")["roster-backups"]
    directory = terminal.host.directory / claim["metadata"]["uid"] / "roster"
    directory.mkdir(parents=True)
    oldest = directory / "20200101T000000Z.backup"
    oldest.touch()
    (directory / "20200102T000000Z.backup").touch()
    terminal.set_values(backup=EXAMPLES["backup-values"].replace('"0 * * * *", keep: 48', '"@every 10s", keep: 2'))
    terminal.follow("upgrade")
    wait("a scheduled job deletes the oldest backup", lambda: not oldest.exists())
    terminal.set_values(backup=EXAMPLES["backup-values"])
    terminal.follow("fetch")


def restore(terminal):
    register(terminal, "after-backup")
    wait("the agent lists the new instance", lambda: agent_instances(terminal) == 3)
    assert "cannot restore while data-roster-0 exists" in terminal.refused_upgrade("restore=true")
    terminal.follow("restore-empty", "restore-start")
    # The upload goes with the pod, which must not wait for another.
    terminal.run("kubectl delete pod roster-0; kubectl rollout status statefulset/roster")
    terminal.follow("upgrade")
    terminal.run("kubectl rollout status statefulset/roster-replica")
    for name in VOTERS + REPLICAS:
        assert instances(terminal, name) == ["a", "b"]
    assert voters(terminal) == VOTERS
    assert_requires_first_token(terminal)
    wait("the agent follows the restored cluster", lambda: agent_instances(terminal) == 2)


def install_without_tls(terminal):
    terminal.follow("agent-namespace")
    terminal.run("helm install plain cluster/helm/roster --set insecure=true,voters.count=1,agents.enabled=true --wait")
    register(terminal, "in-plain", pod="plain-0")
    assert "in-plain" in curl(terminal, "http://plain:7400/v1/services/web")
