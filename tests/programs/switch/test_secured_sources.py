"""An import from a source with ACLs or TLS: its variables, its rotated credentials, and what it writes there."""

import subprocess

import pytest
from kazoo.exceptions import NoAuthError
from kazoo.security import make_acl, make_digest_acl

from clients.agent import Agent
from clients.mounted import OUTAGE_LOGS
from programs.consul_support import Api, eventually
from programs.importing import EtcdClient, Import, until
from programs.outside import start_consul, start_zookeeper
from programs.test_import_zookeeper import connect

from .registries import path_of, value_of
from .secured import MANAGEMENT_TOKEN, SecuredConsul, SecuredEtcd

pytestmark = [pytest.mark.full, pytest.mark.expected_logs(OUTAGE_LOGS)]

READ_ALL = " ".join(f'{kind}_prefix "" {{ policy = "read" }}' for kind in ("key", "session", "node", "service"))


@pytest.fixture
def cluster(harness):
    return harness.new_cluster("target", size=1).start()


@pytest.fixture
def roster(cluster):
    return EtcdClient(cluster["n1"].client_address)


def test_consul_is_reached_with_its_own_variables(harness, cluster, tmp_path):
    consul = SecuredConsul(harness, 'verify_incoming_https = true\naddresses { https = "127.0.0.2" }')
    consul.api.ok("PUT", "kv/a", "1")
    (tmp_path / "token").write_text(MANAGEMENT_TOKEN)
    job = Import(harness, cluster, "consul", f"127.0.0.2:{consul.server.ports['https']}", "--drop-acls")
    job.env |= {"CONSUL_HTTP_SSL": "true", "CONSUL_HTTP_TOKEN_FILE": str(tmp_path / "token")}
    assert "not signed by a trusted CA" in job.error(code=3)
    job.env["CONSUL_CACERT"] = str(consul.ca)
    assert "not valid for 127.0.0.2" in job.error(code=3)
    assert "neither a host name" in job.error("--source-server-name", "a b", code=2)
    job.env["CONSUL_CLIENT_CERT"] = str(consul.authority / "dc1-client-consul-0.pem")
    assert "CONSUL_CLIENT_CERT is set" in job.error(code=2)
    job.env["CONSUL_CLIENT_KEY"] = str(consul.authority / "dc1-client-consul-0-key.pem")
    report = job.run("--source-server-name", "server.dc1.consul")
    assert report["keys"] == {"equal": 1}
    del job.env["CONSUL_CACERT"]
    job.env |= {"CONSUL_TLS_SERVER_NAME": "server.dc1.consul", "CONSUL_CAPATH": str(consul.authority)}
    assert job.run()["keys"] == {"equal": 1}

    plain = Import(harness, cluster, "consul", consul.api.address, "--drop-acls")
    plain.env |= {"CONSUL_HTTP_TOKEN": MANAGEMENT_TOKEN, "CONSUL_CACERT": "a file that is gone"}
    assert plain.run()["keys"] == {"equal": 1}


def test_consul_token_is_replaced_after_its_revocation(harness, cluster, roster, tmp_path):
    consul = SecuredConsul(harness)
    old = consul.create_token("old", READ_ALL)
    (tmp_path / "token").write_text(old["SecretID"])
    flags = ["--source-token-file", tmp_path / "token", "--drop-acls"]
    job = Import(harness, cluster, "consul", consul.api.address, *flags).follow()
    consul.api.ok("DELETE", f"acl/token/{old['AccessorID']}")
    consul.api.ok("PUT", "kv/a", "1")
    job.wait_for("ACL not found; trying again; 10 s behind")
    (tmp_path / "token").write_text(consul.create_token("new", READ_ALL)["SecretID"])
    until("the key is copied", lambda: roster.get("a"))
    job.finish()


def test_refused_copies_hold_up_no_others(harness, cluster):
    consul = SecuredConsul(harness)
    rules = READ_ALL + ' node_prefix "127" { policy = "write" } node_prefix "roster" { policy = "write" }'
    token = consul.create_token("import", rules)
    for key in [*(f"denied/{number}" for number in range(8)), "web/a"]:
        cluster.cli("register", key, "--permanent", "--address", "127.0.0.1", "--port", "80")
    job = Import(harness, cluster, "consul", consul.api.address, "--copy-back", "--drop-acls")
    job.env["CONSUL_HTTP_TOKEN"] = token["SecretID"]
    job.follow().wait_for("not copied back: 9")
    policy = {"Name": "import", "Rules": rules + ' service "web" { policy = "write" }'}
    consul.api.ok("PUT", f"acl/policy/{token['Policies'][0]['ID']}", policy)
    until("the instance is copied", lambda: consul.api.answers("health/service/web"))


@pytest.mark.parametrize("tokens", ["simple", "jwt"])
def test_etcd_users_and_password_change(harness, cluster, roster, tmp_path, tokens):
    if tokens == "jwt":
        for arguments in "genrsa -traditional -out jwt.key", "rsa -in jwt.key -pubout -out jwt.pub":
            subprocess.run(["openssl", *arguments.split()], cwd=tmp_path, check=True, capture_output=True)
        tokens = f"jwt,pub-key={tmp_path}/jwt.pub,priv-key={tmp_path}/jwt.key,sign-method=RS256,ttl=1h"
    etcd = SecuredEtcd(harness, "--auth-token", tokens)
    etcd.etcdctl("user", "add", "import:old")
    etcd.etcdctl("user", "grant-role", "import", "root")
    (tmp_path / "password").write_text("old")
    job = Import(harness, cluster, "etcd", etcd.address, "--source-password-file", tmp_path / "password", "--drop-acls")
    job.env |= {"ETCDCTL_CACERT": str(etcd.ca), "ETCDCTL_USER": "import"}
    job.follow()

    etcd.etcdctl("user", "passwd", "import", "--interactive=false", stdin=b"new\n")
    job.wait_for("authentication failed")
    etcd.etcdctl("put", "a", "1")
    (tmp_path / "password").write_text("new")
    until("the key is copied", lambda: roster.get("a"))
    etcd.etcdctl("user", "add", "other:user")
    etcd.etcdctl("put", "b", "2")
    assert job.finish()["keys"] == {"equal": 2}


def test_instance_is_copied_back_without_the_metadata_that_consul_rejects(harness, cluster):
    consul = Api(*start_consul(harness))
    entries = ["team=shop", "management.port=8081", "consul-own=1", "long=" + "x" * 513]
    flags = [part for entry in entries for part in ("--meta", entry)]
    cluster.cli("register", "web/a", "--permanent", "--address", "127.0.0.1", "--port", "80", *flags)
    job = Import(harness, cluster, "consul", consul.client_address, "--copy-back").follow()
    eventually(lambda: [it["Service"]["Meta"] for it in consul.get("health/service/web?passing")], [{"team": "shop"}])
    assert job.process.output().count("management.port") == 1


@pytest.mark.parametrize(
    "acl",
    [
        [make_digest_acl("import", "secret", all=True), make_acl("world", "anyone", read=True)],
        [make_acl("ip", "127.0.0.1", read=True, create=True, delete=True)],
    ],
    ids=["digest", "no changes"],
)
def test_copies_in_zookeeper_have_the_acl_of_their_parent(harness, cluster, acl):
    address, path = start_zookeeper(harness), path_of("web", 81)
    agent = Agent(harness, cluster.endpoints, "--keys").start()
    with connect(address) as owner, connect(address) as stranger, connect(agent.address("zookeeper")) as moved:
        owner.add_auth("digest", "import:secret")
        owner.create("/services", acl=acl)
        moved.create(path, value_of(81).encode(), ephemeral=True, makepath=True)
        flags = ["--copy-back", "--drop-acls", "--source-user", "import:secret"]
        job = Import(harness, cluster, "zookeeper", address, *flags).follow()
        moved.set(path, value_of(81, version="2").encode())
        until("the copy is updated", lambda: owner.exists(path) and b"version" in owner.get(path)[0])
        assert owner.get_acls("/services/web")[0] == acl
        assert [it for it in owner.get_acls(path)[0] if not it.id.id.startswith("roster-copy")] == acl
        with pytest.raises(NoAuthError):
            stranger.set(path, value_of(666).encode())
        job.finish()
        assert owner.get_children("/services/web") == []
