"""Clusters and calls for the tests of the life of a token."""

import hashlib
import json

from clients.support import lock_out_anonymous_callers
from prove.cluster import run_cli
from prove.stubs import pb

TIMEOUT_S = 60


def closed_cluster(harness, size=1):
    return lock_out_anonymous_callers(harness.new_cluster("tokens", size=size).start())


def sha256(secret):
    return hashlib.sha256(secret.encode()).digest()


def look_up(node, *secrets, in_use=False):
    """Returns the token of each secret, or None."""
    hashes = [sha256(secret) for secret in secrets]
    response = node.auth.LookUpTokens(pb.LookUpTokensRequest(secret_hashes=hashes, in_use=in_use))
    return [result.token if result.HasField("token") else None for result in response.results]


def token_names(cluster):
    return [token["name"] for token in json.loads(cluster.cli("auth", "token", "list", "-o", "json"))["tokens"]]


def refusal(cluster, *arguments):
    """Returns the error of `roster auth token ARGUMENTS`."""
    result = run_cli(cluster.binary, cluster.endpoints, "auth", "token", *arguments, token=cluster.token)
    assert result.returncode != 0
    assert not result.stdout
    return result.stderr
