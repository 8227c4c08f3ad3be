"""Runs two PostgreSQL servers under Patroni, with its default settings, on the APIs of etcd, Consul and ZooKeeper."""

import json
import os
import secrets
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psycopg2
import pytest

from clients.mounted import OUTAGE_LOGS
from prove.checks import poll
from prove.cluster import child_env, free_port

from .consul_kv.client import start_agent
from .outside import try_get

pytestmark = pytest.mark.expected_logs(OUTAGE_LOGS)

# PostgreSQL refuses to run as root. The capability lets another user read an interpreter in root's home directory.
AS_NOBODY = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
AS_NOBODY += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
# Patroni's default, after which a primary that can't renew its lock has stepped down.
TTL_S = 30
PASSWORD = secrets.token_hex()


class Member:
    def __init__(self, harness, name, store):
        self.directory = Path(tempfile.mkdtemp(prefix="patroni-"))
        self.api, self.port = f"127.0.0.1:{free_port()}", free_port()
        postgresql = {
            "listen": f"127.0.0.1:{self.port}",
            "connect_address": f"127.0.0.1:{self.port}",
            "data_dir": f"{self.directory}/data",
            "bin_dir": str(max(Path("/usr/lib/postgresql").glob("*/bin/postgres")).parent),
            "authentication": {
                "superuser": {"username": "postgres", "password": PASSWORD},
                "replication": {"username": "replicator", "password": PASSWORD},
            },
            "pg_hba": [f"host {database} all 127.0.0.1/32 md5" for database in ("all", "replication")],
            "parameters": {"unix_socket_directories": str(self.directory)},
        }
        config = {"scope": "pg", "name": name, "bootstrap": {"dcs": {}}, "postgresql": postgresql, **store}
        config |= {"restapi": {"listen": self.api, "connect_address": self.api}, "watchdog": {"mode": "off"}}
        (self.directory / "patroni.yml").write_text(json.dumps(config))
        command = [sys.executable, "-m", "patroni", "patroni.yml"]
        if os.geteuid() == 0:
            shutil.chown(self.directory, "nobody")
            command = AS_NOBODY + command
        self.process = harness.new_process(name)
        self.process.spawn(command, child_env(HOME=str(self.directory), LC_ALL="C"), cwd=self.directory)

    def status(self, role):
        """Returns Patroni's status if the member has this role."""
        assert self.process.alive, self.process.output()
        return try_get(f"http://{self.api}/{role}")

    def sql(self, statement):
        with closing(psycopg2.connect(host="127.0.0.1", port=self.port, user="postgres", password=PASSWORD)) as db:
            db.autocommit = True
            cursor = db.cursor()
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def close(self):
        self.process.kill()
        with suppress(FileNotFoundError, ProcessLookupError):
            os.kill(int((self.directory / "data/postmaster.pid").read_text().split()[0]), signal.SIGQUIT)
        shutil.rmtree(self.directory, ignore_errors=True)


@pytest.mark.full
@pytest.mark.parametrize("protocol", ["etcd3", "consul", "zookeeper"])
def test_failover(harness, protocol):
    cluster = harness.new_cluster("patroni").start()
    if protocol == "etcd3":
        store, leader_key = {"hosts": cluster.endpoints}, "/service/pg/leader"
    elif protocol == "zookeeper":
        agents = [start_agent(harness, cluster, name=name)[0] for name in ("host1", "host2")]
        store = {"hosts": [agent.address("zookeeper") for agent in agents]}
        leader_key = "/zookeeper/nodes/service/pg/leader"
        # Patroni picks an agent at random. This makes it use the first one.
        agents[1].close()
    else:
        _, consul = start_agent(harness, cluster)
        store, leader_key = {"host": consul.address, "register_service": True}, "service/pg/leader"
    with ExitStack() as members:
        first = members.enter_context(closing(Member(harness, "node1", {protocol: store})))
        poll("node1 leads", lambda: first.status("primary"), 120, 0.5)
        first.sql("CREATE TABLE orders (id int)")
        second = members.enter_context(closing(Member(harness, "node2", {protocol: store})))
        poll("node2 follows", lambda: second.status("replica"), 120, 0.5)

        if protocol == "zookeeper":
            agents[1].start()
            agents[0].close()
        cluster.leader().kill()
        before = first.status("primary")

        def has_outlasted_its_ttl():
            status = first.status("primary")
            assert status and status["timeline"] == before["timeline"], first.process.output()
            return status["dcs_last_seen"] > before["dcs_last_seen"] + TTL_S + 5

        poll("node1 keeps its lock", has_outlasted_its_ttl, 120, 0.5)
        first.sql("INSERT INTO orders VALUES (1)")
        poll("the row is replicated", lambda: second.sql("SELECT id FROM orders"), 60, 0.5)

        first.close()
        poll("node2 takes over", lambda: second.status("primary"), 120, 0.5)
        poll("node2 accepts writes", lambda: second.sql("SELECT 1 WHERE NOT pg_is_in_recovery()"), 60, 0.5)
        assert second.sql("INSERT INTO orders VALUES (2); SELECT id FROM orders ORDER BY id") == [(1,), (2,)]
        assert cluster.cli("kv", "get", leader_key) == "node2"
        if protocol == "consul":

            def primaries():
                entries = consul.call("GET", "health/service/pg?tag=primary&passing").json()
                return [entry["Service"]["ID"] for entry in entries]

            poll("the catalog shows the new primary", lambda: primaries() == ["pg/node2"], 60, 0.5)
