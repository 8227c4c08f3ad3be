"""Sends the same random calls to Roster and to a real Consul, and compares the results."""

import json
import random
import re

import pytest

from clients.mounted import OUTAGE_LOGS

from ..outside import start_consul
from .client import Client, operation, start_agent

pytestmark = pytest.mark.expected_logs(OUTAGE_LOGS)

ROUNDS, CALLS_PER_ROUND = 20, 100
KEYS = ["a", "a/", "a/b", "a/b/c", "ab", "b"]
VERBS = ["set", "set", "cas", "lock", "unlock", "delete", "delete-cas", "delete-tree", "get", "get-tree"]
VERBS += ["check-index", "check-session", "check-not-exists"]
UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class Side:
    """Makes the calls for one system. Replaces its indexes and session ids by the order in which they appear."""

    def __init__(self, client, seed):
        self.client, self.rng, self.prefix = client, random.Random(seed), f"{seed}/"
        self.sessions, self.indexes = ["00000000-0000-0000-0000-000000000000"], {}

    def key(self):
        return self.prefix + self.rng.choice(KEYS)

    def session(self):
        return self.rng.choice(self.sessions[-3:])

    def index(self, key):
        entry = self.client.entry(key) or {"CreateIndex": 0, "ModifyIndex": 0}
        return self.rng.choice([0, 1, entry["CreateIndex"], entry["ModifyIndex"], entry["ModifyIndex"]])

    def operation(self):
        key, choice = self.key(), self.rng.choice
        fields = {"Flags": choice([0, 0, 9]), "Index": self.index(key), "Session": self.session()}
        return operation(choice(VERBS), key, choice(["", "x", "y"]), **fields)

    def session_fields(self):
        choices = {
            "Name": ["n"],
            "Behavior": ["release", "delete", "delete", "other"],
            "TTL": ["1h", "600s", "24h", "0s", "", "5s"],
            "NodeChecks": [[], ["serfHealth"]],
        }
        fields = {name: self.rng.choice(values) for name, values in choices.items() if self.rng.random() < 0.5}
        # A delay either is zero or outlasts the round.
        return {**fields, "LockDelay": self.rng.choice(["0s", "0s", 0, "60s", 60])}

    def next_call(self):
        key, value = self.key(), self.rng.choice(["", "x", "y"])
        path = f"kv/{key}?flags={self.rng.choice([0, 0, 9])}"
        calls = [
            (3, lambda: ("PUT", path, value)),
            (3, lambda: ("PUT", f"{path}&cas={self.index(key)}", value)),
            (7, lambda: ("PUT", f"{path}&acquire={self.session()}", value)),
            (4, lambda: ("PUT", f"{path}&release={self.session()}", value)),
            (2, lambda: ("DELETE", f"kv/{key}?" + self.rng.choice(["", "recurse", f"cas={self.index(key)}"]))),
            (4, lambda: ("GET", f"kv/{key}?" + self.rng.choice(["", "raw", "recurse", "keys", "keys&separator=/"]))),
            (8, lambda: ("PUT", "txn", [self.operation() for _ in range(self.rng.randint(1, 4))])),
            (3, lambda: ("PUT", "session/create", self.session_fields())),
            (1, lambda: ("PUT", f"session/destroy/{self.session()}")),
            (1, lambda: ("PUT", f"session/renew/{self.session()}")),
            (1, lambda: ("GET", f"session/info/{self.session()}")),
        ]
        weights, makers = zip(*calls, strict=True)
        return self.rng.choices(makers, weights)[0]()

    def step(self):
        """Makes a call. Returns it, its result, and all keys after it."""
        call = self.next_call()
        reply = self.client.call(*call)
        if call[1] == "session/create" and reply.status == 200:
            self.sessions.append(reply.json()["ID"])
        if call[1] == "txn" and any(item["KV"]["Verb"] in ("set", "cas", "lock") for item in call[2]):
            # If such an operation changes nothing, Consul 1.7 returns an index that the key doesn't have. Later
            # versions return the key's, as Roster does. The list below still compares the stored indexes.
            reply.body = re.sub(rb',\s*"ModifyIndex":\s*\d+', b"", reply.body)
        return call, self.normalize(reply), self.normalize(self.client.call("GET", f"kv/{self.prefix}?recurse"))

    def normalize(self, reply):
        text = UUID.sub(lambda found: f"session {self.sessions.index(found[0])}", reply.body.decode())
        text = re.sub(r"modify index \d+ != \d+", "modify index differs", text)
        if reply.headers["Content-Type"] != "application/json":
            return reply.status, text
        return reply.status, json.loads(text, object_hook=self.normalize_object)

    def normalize_object(self, fields):
        if "Results" in fields:
            return {name: fields[name] or None for name in ("Results", "Errors")}
        for name in sorted(fields.keys() & {"CreateIndex", "ModifyIndex"}):
            fields[name] = self.indexes.setdefault(fields[name], len(self.indexes))
        return fields


@pytest.mark.full
def test_random_calls_have_consuls_results(harness):
    cluster = harness.new_cluster("differential").start()
    clients = start_agent(harness, cluster)[1], Client(start_consul(harness)[0])
    statuses = set()
    for seed in range(ROUNDS):
        if seed == ROUNDS // 2:
            cluster.leader().kill()
        roster, consul = (Side(client, seed) for client in clients)
        for number in range(CALLS_PER_ROUND):
            (call, *actual), (_, *expected) = roster.step(), consul.step()
            assert actual == expected, f"seed {seed}, call {number}: {call}\nRoster: {actual}\nConsul: {expected}"
            statuses.add(actual[0][0])
    assert statuses == {200, 404, 409, 500}
