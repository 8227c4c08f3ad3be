"""Runs the command line against a cluster, with a token."""

import json
from dataclasses import dataclass
from typing import Any

from clients.keys.support import run
from prove.cluster import Cluster

KEY_MAX_BYTES, VALUE_MAX_BYTES = 4 << 10, 1536 << 10


@dataclass
class Cli:
    cluster: Cluster
    token: str = ""

    def with_token(self, name: str, *grants: str) -> "Cli":
        return Cli(self.cluster, self.cluster.create_token(name, *grants))

    def run(self, *arguments: Any, **options: Any) -> Any:
        return run(self.cluster, "env", f"ROSTER_TOKEN={self.token}", "roster", *arguments, **options)

    def lines(self, *arguments: Any) -> list[str]:
        return list(self.run(*arguments).stdout.decode().splitlines())

    def json(self, *arguments: Any, **options: Any) -> Any:
        return json.loads(self.run("-o", "json", *arguments, **options).stdout)

    def notes(self, *arguments: Any, **options: Any) -> str:
        return str(self.run(*arguments, **options).stderr.decode())

    def error(self, *arguments: Any, code: int = 1, **options: Any) -> str:
        return self.notes(*arguments, code=code, **options)

    def put(self, key: str | bytes, value: bytes, *flags: str) -> int:
        return int(self.json("kv", "put", "--literal", key, *flags, input=value)["revision"])

    def get(self, key: str | bytes, *flags: Any) -> bytes:
        return bytes(self.run("kv", "get", key, *flags).stdout)

    def compact(self) -> None:
        """Hides all earlier writes from the node's history."""
        run(self.cluster, "etcdctl", "compact", self.put("compacted", b"here"))
