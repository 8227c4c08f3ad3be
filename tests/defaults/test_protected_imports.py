"""An import doesn't copy what its source protects into a cluster that anybody may read."""

import subprocess

import pytest

from clients.support import lock_out_anonymous_callers
from programs.eureka.client import instance, start_agent
from programs.importing import Import
from programs.switch.secured import MANAGEMENT_TOKEN, SecuredConsul, SecuredEtcd
from programs.test_import_etcd import Etcd
from prove.cluster import free_port
from prove.logs import REJECTED_CALL_LOGS

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(REJECTED_CALL_LOGS)]

REFUSAL = "roster auth anonymous none"


def consul_with_acls(harness, directory):
    consul = SecuredConsul(harness)
    consul.api.ok("PUT", "kv/secret", "1")
    (directory / "token").write_text(MANAGEMENT_TOKEN)
    return ["consul", consul.api.address, "--source-token-file", directory / "token"]


def etcd_with_password(harness, _directory):
    etcd = SecuredEtcd(harness)
    etcd.root.put("secret", "1")
    return ["etcd", etcd.address, "--source-ca", etcd.ca, "--source-user", f"root:{etcd.ROOT_PASSWORD}"]


def etcd_with_certificates(harness, directory):
    subprocess.run([harness.binary, "cert", directory, "etcd=127.0.0.1"], check=True, capture_output=True)
    ca, certificate, key = directory / "ca.crt", directory / "etcd/tls.crt", directory / "etcd/tls.key"
    url = f"https://127.0.0.1:{free_port()}"
    flags = ["--client-cert-auth", "--trusted-ca-file", ca, "--cert-file", certificate, "--key-file", key]
    Etcd(harness, *flags, tls_url=url).put("secret", "1")
    return ["etcd", url, "--source-ca", ca, "--source-cert", certificate, "--source-key", key]


def eureka_with_password(harness, _directory):
    _, source = start_agent(harness, harness.new_cluster("source", size=1).start())
    source.register(instance("secret", "secret/1"))
    return ["eureka", source.url, "--source-user", "user:password"]


def has_copy(cluster):
    return "secret" in (cluster.cli("kv", "get", "--prefix", "") + cluster.cli("list")).lower()


@pytest.mark.parametrize("source", [consul_with_acls, etcd_with_password, etcd_with_certificates, eureka_with_password])
def test_protected_source_needs_a_closed_cluster(harness, tmp_path, source):
    cluster = harness.new_cluster("target", size=1).start()
    job = Import(harness, cluster, *source(harness, tmp_path))
    for flags in [], ["--dry-run"], ["--follow"]:
        assert REFUSAL in job.error(*flags)
    assert not has_copy(cluster)
    job.env["ROSTER_TOKEN"] = lock_out_anonymous_callers(cluster).token
    job.run()
    assert has_copy(cluster)


def test_refusal_needs_no_admin_token_and_can_be_overridden(harness, tmp_path):
    cluster = lock_out_anonymous_callers(harness.new_cluster("target", size=1).start())
    job = Import(harness, cluster, *consul_with_acls(harness, tmp_path))
    job.env["ROSTER_TOKEN"] = cluster.create_token("import", "--write", "*", "--write-keys", "*")
    assert job.run("--dry-run")["keys"] == {"to create": 1}
    cluster.cli("auth", "anonymous", "read")
    assert REFUSAL in job.error()
    assert not has_copy(cluster)
    job.env["ROSTER_TOKEN"] = cluster.token
    assert job.run("--drop-acls")["keys"] == {"equal": 1}
