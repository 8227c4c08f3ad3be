"""Decides in which tier each check runs, which checks need idle cores, and which files start first.

The tables map a file to names of its checks, or to their first words. Other tests carry their own marks.
"""

import os

import pytest

from .checks import CheckItem, has_name

ALL = "*"

# The core of each protocol. All other checks get the mark `full`.
DEFAULT_TIER = {
    "prove/semantics.py": "registration-is-visible-on-all-nodes watch-resumes-on-another-node",
    "prove/rpc_coverage.py": "every-rpc-works-on-every-node",
    "clients/http/curl.py": "curl-examples",
    "clients/http/reads.py": ALL,
    "clients/http/writes.py": "writes-instances",
    "clients/http/streams.py": "streams-resume",
    "clients/http/connect.py": "connect-json",
    "clients/xds/routing.py": "targets envoy-http1",
    "clients/consul/api.py": "register discover read-own-writes",
    "clients/dns.py": "names dig",
    "clients/etcd/keys.py": "keys-put-get-delete keys-transactions",
    "clients/etcd/leases.py": "leases-revoke",
    "clients/etcd/watches.py": "watches-prefix",
    "clients/etcd/mounts.py": "mounts-both-directions",
    "clients/keys/kv.py": "kv-values",
    "clients/keys/locks.py": "lock-with-etcdctl",
    "clients/keys/examples.py": ALL,
    "clients/redis/commands.py": "hashes sorted-sets redis-cli",
    "clients/zookeeper/nodes.py": "nodes",
    "clients/zookeeper/watches.py": "watches-kazoo",
    "clients/protocols/examples.py": ALL,
    "clients/protocols/restore.py": "restore-stopped-agent",
    "clients/protocols/slow_link.py": ALL,
}

# These get the mark `timed`. They assert a time, but mostly wait, so a few of them can share idle cores.
TIMED = {
    "prove/blocked_nodes.py": "leader-with-stuck",
    "prove/delayed_messages.py": "old-acknowledgements-confirm-no-read",
    "prove/disk.py": "writes-survive-delayed-sync-of-leader",
    "prove/expiry_and_shutdown.py": "unrenewed-lease sigterm-ends rolling-restart watchers-survive",
    "prove/failures.py": "writes-survive leases-survive minority isolated slow-watchers watchers-survive",
    "prove/hung_disk.py": ALL,
    "prove/tools.py": "run-instance-expires-when-run-is-killed run-registers-http-servers",
    "clients/checks.py": ALL,
    "clients/dns.py": "haproxy",
    "clients/xds/failures.py": "node-and-server-killed",
    "clients/xds/routing.py": "unknown-service invalid-target",
}

# These get the marks `timed` and `alone`. They need the cores, or start containers.
ALONE = {
    "prove/alarms.py": "alarms-for-overload",
    "prove/bad_input.py": "bad-client-never-reads-its-watches",
    "prove/blocked_nodes.py": "unread-log",
    "prove/bursts.py": ALL,
    "prove/error_codes.py": "error-row-OVERLOADED error-row-TOO_MANY_INSTANCES",
    "prove/expiry_and_shutdown.py": "many-leases",
    "prove/full_disk.py": "full-disk-of-leader-filled-by-others",
    "prove/overload.py": ALL,
    "prove/security.py": "security-unfinished-handshakes security-settings-flood security-log-growth",
    "prove/tools.py": "compose-cluster-works",
    "clients/consul/library_tests.py": ALL,
    "clients/http/keys.py": "keys-long-names",
    "clients/integrations.py": "docker",
    "clients/protocols/bad_connections.py": ALL,
    "clients/protocols/isolation.py": "large-answers",
    "clients/tokens/agent.py": "agent-foreign-leases",
    "clients/ui.py": "new-leader no-quorum many",
    "clients/ui_keys.py": "keys-empty-and-many",
    "clients/zookeeper/watches.py": "watches-after-lag",
}

# If one of these files started last, the other workers would be idle for minutes.
LONGEST_FILES = (
    "prove/alarms.py",
    "libraries/test_scenarios.py",
    "libraries/test_survival.py",
    "libraries/test_python_servers.py",
    "libraries/test_keys.py",
    "kubernetes/test_lifecycle.py",
    "blackbox/test_runs.py",
    "libraries/test_rolling.py",
    "traffic/test_release.py",
    "programs/test_lock_holders.py",
    "libraries/test_host_names.py",
    "resilience/test_slow_clusters.py",
    "releases/test_data_migration.py",
    "programs/test_patroni.py",
    "prove/tools.py",
    "stubs/test_stub_examples.py",
    "resilience/test_rolled_back_disks.py",
    "resilience/test_host_names.py",
    "resilience/test_lost_disks.py",
    "releases/test_data.py",
    "releases/test_upgrade.py",
    "libraries/test_python_docs.py",
    "programs/switch/test_copy_back.py",
    "programs/test_import_etcd.py",
    "programs/test_import_consul.py",
)


def file_of(item):
    return item.nodeid.partition("::")[0]


def is_in(table, item):
    return any(name == ALL or has_name(item, name) for name in table.get(file_of(item), "").split())


def pytest_itemcollected(item):
    if is_in(ALONE, item):
        item.add_marker("alone")
    if is_in(TIMED, item) or item.get_closest_marker("alone"):
        item.add_marker("timed")
    if item.get_closest_marker("timed") or isinstance(item, CheckItem) and not is_in(DEFAULT_TIER, item):
        item.add_marker("full")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    ranks = {file: rank for rank, file in enumerate(LONGEST_FILES)}
    items.sort(key=lambda item: ranks.get(file_of(item), len(ranks)))


def cpu_seconds():
    return sum(os.times()[:4])


CPU_SECONDS_AT_START = pytest.StashKey[float]()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item):
    item.stash[CPU_SECONDS_AT_START] = cpu_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    """Adds the CPU time to the JUnit report. A process counts for the test that ends it."""
    try:
        return (yield)
    finally:
        item.user_properties.append(("cpu_s", round(cpu_seconds() - item.stash[CPU_SECONDS_AT_START], 2)))
