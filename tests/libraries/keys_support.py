"""Observes and changes keys and leases through etcd's JSON gateway, without a library."""

import json
from base64 import b64decode, b64encode
from contextlib import closing
from http.client import HTTPConnection

from prove.checks import poll

from .support import TIMEOUT_S, eventually


def encode(text: str) -> str:
    return b64encode(text.encode()).decode()


class Store:
    """The keys, as seen through one node."""

    def __init__(self, server):
        self.server = server

    def call(self, path: str, **request) -> dict:
        with closing(HTTPConnection(self.server.client_address, timeout=TIMEOUT_S)) as connection:
            connection.request("POST", f"/v3/{path}", json.dumps(request))
            response = connection.getresponse()
            body = json.load(response)
        assert response.status == 200, body
        return body

    def put(self, values: dict) -> int:
        """Writes some keys, and returns the last revision."""
        puts = [{"request_put": {"key": encode(key), "value": encode(value)}} for key, value in values.items()]
        responses = [self.call("kv/txn", success=puts[start : start + 128]) for start in range(0, len(puts), 128)]
        return int(responses[-1]["header"]["revision"])

    def delete(self, key: str) -> None:
        self.call("kv/deleterange", key=encode(key))

    def version(self, key: str) -> int:
        """Returns the number of writes since the key was created."""
        return sum(int(it["version"]) for it in self.call("kv/range", key=encode(key)).get("kvs", []))

    def queue(self, lock: str) -> list:
        """Returns the key and the lease of each candidate, the holder's first."""
        found = self.call("kv/range", key=encode(f"{lock}/"), range_end=encode(f"{lock}0")).get("kvs", [])
        found.sort(key=lambda it: int(it["create_revision"]))
        return [(b64decode(it["key"]).decode(), int(it.get("lease", 0))) for it in found]

    def wait_for_candidates(self, lock: str, count: int) -> None:
        eventually(lambda: len(self.queue(lock)), count)

    def leases(self) -> set:
        return {int(it["ID"]) for it in self.call("lease/leases").get("leases", [])}

    def revoke(self, lease: int) -> None:
        self.call("lease/revoke", ID=str(lease))

    def outlast(self, ttl_s: int) -> None:
        """Waits until a lease with this TTL would have expired without renewals."""
        witness = int(self.call("lease/grant", TTL=ttl_s + 1)["ID"])
        poll("the witness expires", lambda: witness not in self.leases(), TIMEOUT_S, 0.25)
