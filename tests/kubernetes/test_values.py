"""Renders the chart without a cluster."""

import json
import os
import re
import subprocess
import tomllib

import pytest

from programs.outside import program
from prove.runner import REPO_ROOT

from .container import expand

pytestmark = pytest.mark.full

CHART = REPO_ROOT / "cluster/helm/roster"
REMOTE = {"name": "west", "endpoints": ["west:7400"]}
AGENTS = {"enabled": True, "tokenSecret": "a", "tlsSecret": "b", "dnsAllow": ["web"]}
SYNC = {"enabled": True, "cluster": "east", "tokenSecret": "a"}


def render(values):
    command = [program("helm"), "template", "roster", CHART, "--kubeconfig", os.devnull, "-f", "-"]
    text = json.dumps({"tls": {"secret": "tls"}} | values)
    return subprocess.run(command, input=text, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"voter": {}}, "'voter' not allowed"),
        ({"voters": {"storage": {"class": "a"}}}, "'class' not allowed"),
        ({"remotes": [REMOTE | {"token": "a"}]}, "'token' not allowed"),
        ({"remotes": [REMOTE | {"caSecret": "a"}] * 2}, "its name must differ"),
        ({"remotes": [REMOTE]}, "caSecret is missing"),
        ({"datacenter": "any"}, "/datacenter"),
        ({"voters": {"count": 2}}, "/voters/count"),
        ({"sync": SYNC | {"fromNamespaces": ["a=b", "c"]}}, "as in c=c"),
        ({"replicas": {"count": 14}}, "at most 16"),
        ({"tls": {}}, "set either tls.secret"),
        ({"insecure": True}, "set either tls.secret"),
        ({"agents": AGENTS | {"tokenSecret": ""}}, "agents.tokenSecret is missing"),
        ({"agents": AGENTS | {"tlsSecret": ""}}, "set either agents.tlsSecret"),
        ({"agents": AGENTS | {"insecure": True}}, "set either agents.tlsSecret"),
        ({"agents": AGENTS | {"tlsSecret": "tls"}}, "join as a node"),
        ({"agents": AGENTS | {"checkTlsSecret": "tls"}}, "join as a node"),
        ({"agents": AGENTS | {"tlsSecret": "", "insecure": True, "tlsOptional": True}}, "needs agents.tlsSecret"),
        ({"agents": AGENTS | {"dnsAllow": []}}, "agents.dnsAllow is missing"),
        ({"agents": AGENTS | {"protocols": ["redis"]}}, "needs dns"),
        ({"tls": {"clientSecret": "a"}, "insecure": True}, "needs tls.secret"),
        ({"tls": {"secret": "a", "peerName": "b", "anyPeerName": True}}, "set either tls.peerName"),
        ({"networkPolicy": {"enabled": False, "clients": [{"podSelector": {}}]}}, "needs networkPolicy.enabled"),
        ({"backup": {"enabled": True, "tokenSecret": "a"}}, "backup.claim is missing"),
        ({"backup": {"keep": 0}}, "/backup/keep"),
        ({"backup": {"schedule": "hourly"}}, "/backup/schedule"),
        ({"voters": {"storage": {"size": "20GB"}}}, "/voters/storage/size"),
        ({"voters": {"resources": {"limits": {"memory": "1 Gi"}}}}, "/voters/resources/limits/memory"),
        ({"sync": {"enabled": True, "cluster": "east"}}, "sync.tokenSecret is missing"),
        ({"sync": {"enabled": True, "tokenSecret": "a"}}, "sync.cluster is missing"),
        ({"voters": {"resources": {"limits": {"memory": "0.25Gi"}}}}, "memory, 512Mi, is above the limit"),
        ({"voters": {"resources": {"limits": {"cpu": 0.4}}}}, "cpu, 500m, is above the limit"),
        ({"sync": {"cluster": "East"}}, "/sync/cluster"),
    ],
)
def test_invalid_values_are_rejected(values, error):
    result = render(values)
    assert result.returncode != 0
    assert error in result.stderr


def test_values_stay_text():
    text = "a\"b' $(HOST) $$ {{ . }} <\\\n- c: #"
    agents = {"enabled": True, "tokenSecret": "a", "import": text}
    remotes = [REMOTE | {"import": text, "maxAge": "1m"}]
    output = render({"tls": {}, "insecure": True, "agents": agents, "remotes": remotes}).stdout
    config = tomllib.loads(json.loads(re.search(r"roster.toml: (.*)", output)[1]))
    assert config["remote"] == [REMOTE | {"import": text, "max-age": "1m"}]
    assert expand(json.loads(re.search(r'"--import=.*', output)[0]), {"HOST": "a"}) == f"--import={text}"


def test_service_monitor_is_optional_and_verifies_tls():
    assert "ServiceMonitor" not in render({}).stdout
    assert "serverName: roster-0.roster-nodes.default.svc" in render({"serviceMonitor": {"enabled": True}}).stdout


def test_rendered_install_can_stay_open():
    agents = {"enabled": True, "tokenSecret": "a", "insecure": True}
    values = {"tls": {"secret": "a", "anyPeerName": True}, "networkPolicy": {"enabled": False}, "agents": agents}
    assert re.findall("--insecure|peer-name|NetworkPolicy", render(values).stdout) == ["--insecure"]


def test_network_policy_lists_its_clients():
    assert "cidr: 10.0.0.0/8" in render({"networkPolicy": {"clients": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}}).stdout


def test_default_image_has_the_version_of_roster():
    version = re.search(r'^version = "(.*)"', (REPO_ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
    assert f'image: "roster:{version}"' in render({}).stdout


@pytest.mark.parametrize("count", [0, 1, 2])
def test_agents_have_a_namespace_and_stay_on_two_replicas(count):
    agents = AGENTS | {"namespace": "prod"}
    output = render({"agents": agents, "replicas": {"count": count}}).stdout
    assert "--namespace=prod" in output
    assert ("--only-endpoints" in output) == (count == 2)


def test_agents_keep_consuls_registrations_on_the_host():
    def data_volumes(**agents):
        return re.findall("{name: data, hostPath: (.*)}", render({"agents": AGENTS | agents}).stdout)

    assert data_volumes() == ["{path: /var/lib/roster-agents/default/roster, type: DirectoryOrCreate}"]
    assert data_volumes(hostPath="/srv") == ['{path: "/srv", type: Directory}']
    assert data_volumes(protocols=["dns"]) == []


def test_all_pods_can_listen_on_ipv6():
    values = {"agents": AGENTS, "replicas": {"count": 1}, "sync": {"enabled": True, "cluster": "a", "tokenSecret": "a"}}
    ipv4, ipv6 = (render(values | {"ipv6": is_on}).stdout for is_on in (False, True))
    assert ipv4.count("=0.0.0.0:") == ipv6.count("=[::]:") == 7
    assert "0.0.0.0" not in ipv6


def test_limits_may_equal_the_requests():
    result = render({"voters": {"resources": {"limits": {"cpu": 0.5, "memory": "0.5Gi"}}}})
    assert result.returncode == 0, result.stderr


def test_sync_gets_a_role_in_each_mapped_namespace():
    output = render({"sync": SYNC | {"fromNamespaces": ["prod=default", "staging=test"]}}).stdout
    assert "--from-namespace=staging=test" in output and output.count('namespace: "staging"') == 2


def test_no_volume_or_frozen_node_holds_up_a_host():
    output = render({"tls": {}, "insecure": True, "sync": SYNC | {"tokenSecret": ""}}).stdout
    assert output.count("emptyDir: ") == output.count('safe-to-evict-local-volumes":"tmp"') == 1
    assert re.findall(r"terminationGracePeriodSeconds: (\d+)", output) == ["180", "30", "30"]


def test_admission_policy_can_be_left_out():
    assert "ValidatingAdmissionPolicy" in render({}).stdout
    assert "ValidatingAdmissionPolicy" not in render({"upgradeWhileDown": True}).stdout
