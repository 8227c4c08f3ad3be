"""The cluster that the checks of tokens share, and token files."""

from __future__ import annotations

from pathlib import Path

from prove.checks import check
from prove.client import list_all, select_services
from prove.cluster import Cluster
from prove.logs import OPEN_CLUSTER_LOGS, REJECTED_CALL_LOGS
from prove.operations import replace_file

from ..support import lock_out_anonymous_callers, start_tls_cluster

TIMEOUT_S = 20


def token_check(name: str, expected_logs: dict | None = None, **options):
    """Registers a check, and passes it the harness and a cluster that requires tokens. The cluster has the default
    mounts, and accepts both TLS and plain text."""

    def start(harness):
        cluster, _ = start_tls_cluster(harness, config=harness.repo_root / "cluster" / "mounts.toml")
        return lock_out_anonymous_callers(cluster)

    def decorator(function):
        logs = {**OPEN_CLUSTER_LOGS, **REJECTED_CALL_LOGS, **(expected_logs or {})}
        register = check(name, expected_logs=logs, **options)
        return register(lambda harness: function(harness, harness.fixture("closed", lambda: start(harness))))

    return decorator


def ca_file(cluster: Cluster) -> Path:
    return cluster.root / "certs" / "ca.crt"


def token_file(cluster: Cluster, name: str, *grants: str, replacing: Path | None = None) -> Path:
    """Creates a token, and writes its secret to the file `replacing`, or by default to a new file. Returns the path."""
    path = replacing or cluster.root / f"{name}.token"
    replace_file(path, f"{cluster.create_token(name, *grants)}\n".encode())
    return path


def revoke(cluster: Cluster, name: str) -> None:
    """Revokes a token, and waits until all nodes know that."""
    cluster.cli("auth", "token", "revoke", name)
    cluster.wait_ready()


def records(cluster: Cluster, service: str) -> dict:
    """Returns the instances of a service by id, as an administrator sees them."""
    return {id: record for (_, _, id), record in list_all(cluster.nodes[0], select_services(service))[1].items()}
