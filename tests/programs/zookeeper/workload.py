"""Generates random requests for the nodes under one root."""

from collections import defaultdict

from . import wire

WEIGHTS = {
    **{"create": 6, "create2": 6, "delete": 7, "setData": 6, "multi": 10, "setACL": 2, "close": 0.7},
    **{"exists": 5, "getData": 5, "getChildren": 4, "getChildren2": 4, "multiRead": 2, "getACL": 1},
    **{"getAllChildrenNumber": 2, "getEphemerals": 2, "addWatch": 4, "removeWatches": 2, "checkWatches": 2},
}
# As keys, the second name sorts between the first and its children.
NAMES = ["a", "a-b", "é"]
# A sequence number makes the first three valid.
INVALID_NAMES = ["", ".", "..", "a\x00", "a\x01", "\ufff0"]
DATA = [None, b"", b"1", b"2", b"\x00\xff" * 10]
MODES = [wire.PERSISTENT] * 4 + [wire.EPHEMERAL] * 2 + [wire.SEQUENTIAL, wire.EPHEMERAL | wire.SEQUENTIAL]
ONE_TIME = "one-time"


class Workload:
    def __init__(self, rng, root):
        self.rng = rng
        self.root = root
        self.nodes = []
        self.watch_modes = defaultdict(dict)  # by path and session

    def next_request(self, session, nodes):
        """Returns a request of a session. `nodes` are the paths that exist, so that many requests succeed."""
        self.nodes = nodes
        (name,) = self.rng.choices(list(WEIGHTS), WEIGHTS.values())
        path = self.new_path() if name.startswith("create") or self.rng.random() < 0.25 else self.rng.choice(nodes)
        match name:
            case "close":
                return (name,)
            case "getACL" | "getAllChildrenNumber" | "getEphemerals":
                return name, path
            case "exists" | "getData" | "getChildren" | "getChildren2":
                return name, path, self.rng.random() < 0.8 and self.watch_mode(session, path, ONE_TIME) == ONE_TIME
            case "addWatch":
                mode = self.watch_mode(session, path, self.rng.choice([wire.PERSISTENT_WATCH, wire.RECURSIVE_WATCH]))
                return ("exists", path, True) if mode == ONE_TIME else (name, path, mode)
            case "removeWatches" | "checkWatches":
                return self.find_watches(name, session)
            case "multiRead":
                paths = path, self.new_path(), self.rng.choice(nodes)
                return name, *[(self.rng.choice(["getData", "getChildren"]), path, False) for path in paths]
            case "multi":
                return name, *self.transaction()
            case _:
                return self.write(name, path)

    def new_path(self):
        return f"{self.rng.choice([self.root, *self.nodes])}/{self.rng.choice(NAMES)}"

    def watch_mode(self, session, path, wanted):
        # In ZooKeeper 3.8, a watch overwrites the mode of the session's other watch on that path.
        return self.watch_modes[path].setdefault(session, wanted)

    def find_watches(self, name, session):
        paths = [path for path, modes in self.watch_modes.items() if session in modes]
        if name == "checkWatches":
            # ZooKeeper 3.8 also finds the watches of other sessions.
            paths = [path for path in paths if len(self.watch_modes[path]) == 1]
        path = self.rng.choice([*paths, f"{self.root}/unwatched"])
        if self.watch_modes[path].get(session) != ONE_TIME:
            # With the other types, ZooKeeper 3.8 removes half of a persistent watch.
            return name, path, wire.ALL_WATCHES
        return name, path, self.rng.choice([wire.CHILD_WATCHES, wire.DATA_WATCHES, wire.ALL_WATCHES])

    def write(self, name, path):
        version = self.rng.choice([wire.ANY_VERSION] * 6 + [0, 0, 1, 2])
        match name:
            case "create" | "create2":
                if self.rng.random() < 0.1:
                    invalid = [f"{self.root}/{name}" for name in INVALID_NAMES]
                    path = self.rng.choice([*invalid, "relative", f"{self.root}/missing/a"])
                return name, path, self.rng.choice(DATA), wire.OPEN_ACL, self.rng.choice(MODES)
            case "setData":
                return name, path, self.rng.choice(DATA), version
            case "setACL":
                return name, path, wire.OPEN_ACL, version
            case _:
                return name, self.new_path() if path == self.root else path, version

    def transaction(self):
        """Yields operations on a few related nodes, which mostly suit the effects of the earlier ones."""
        node = self.rng.choice([self.new_path(), self.rng.choice(self.nodes)])
        paths = [node, node, node, f"{node}/a", self.rng.choice(self.nodes)]
        existing = set(self.nodes)
        for path in self.rng.choices(paths, k=self.rng.randrange(6)):
            name = self.rng.choice(["setData", "check", "delete"]) if path in existing else "create"
            if name in ("create", "delete"):
                existing ^= {path}
            yield self.write(name, path)
