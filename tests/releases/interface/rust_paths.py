"""Prints the public paths of crates for tests/tidy/released_paths.rs, except those that a .paths file already has.

Usage: rust_paths.py RUSTDOC_JSON...

Generic methods and the members of generic types and traits are left out, because Rust can't name them without type
arguments. So are the members of generated types, which tests/tidy/descriptor.rs covers.
"""

import json
import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Item = dict[str, Any]
# A macro of released_paths.rs, the path of a parent, and a name in that parent.
Entry = tuple[str, str, str]
# Programs only name the modules of these crates through `roster`, which re-exports them.
PART_CRATES = ("roster_runtime", "roster_core", "roster_raft", "roster_agent", "roster_cli")
# Only the binary uses this crate.
PRIVATE_CRATE = "roster_cli"


def is_generic(definition: Item) -> bool:
    return any("lifetime" not in parameter["kind"] for parameter in definition.get("generics", {}).get("params", []))


class Crate:
    def __init__(self, file: Path) -> None:
        document = json.loads(file.read_text())
        self.index: dict[str, Item] = document["index"]
        self.root = self.index[str(document["root"])]
        self.paths: dict[str, Item] = document["paths"]

    def defined_at(self, number: int) -> str:
        """Returns the path of an item's definition, which may be in a private module or in another crate."""
        return "::".join(self.paths[str(number)]["path"])

    def find(self, ids: list[int]) -> list[Item]:
        """Returns the items that are public and belong to this crate."""
        return [self.index[str(number)] for number in ids if str(number) in self.index]

    def walk(self, path: str, item: Item) -> Iterator[Entry]:
        ((kind, definition),) = item["inner"].items()
        if kind == "module":
            for child in self.find(definition["items"]):
                yield from self.walk_child(path, child)
        elif kind in ("struct", "enum") and not re.search("/(generated|out)/", item["span"]["filename"]):
            yield from (("items", path, variant["name"]) for variant in self.find(definition.get("variants", [])))
            if not is_generic(definition):
                yield from (("members", path, name) for name in self.members(definition))

    def walk_child(self, path: str, child: Item) -> Iterator[Entry]:
        export = child["inner"].get("use")
        if not (export and export["is_glob"]):
            name = (export or child)["name"]
            name = "r#match" if name == "match" else name
            yield "items", path, name
            path = f"{path}::{name}"
        for target in self.find([(export or child)["id"]]):
            yield from self.walk(path, target)

    def members(self, definition: Item) -> Iterator[str]:
        if "plain" in definition.get("kind", {}):
            yield from ("." + field["name"] for field in self.find(definition["kind"]["plain"]["fields"]))
        for block in (item["inner"]["impl"] for item in self.find(definition["impls"])):
            if block["trait"] is None:
                members = self.find(block["items"])
                yield from (item["name"] for item in members if not is_generic(item["inner"].get("function", {})))


def public_paths(crates: dict[str, Crate]) -> set[Entry]:
    own = {entry for name, crate in crates.items() if name not in PART_CRATES for entry in crate.walk(name, crate.root)}
    exported = {name for _, parent, name in own if parent == "roster"}
    lower = [crate for name, crate in crates.items() if name in PART_CRATES]
    parts = {entry for crate in lower for entry in crate.walk("roster", crate.root)}
    return own | {entry for entry in parts if entry[1] != "roster" and entry[1].split("::")[1] in exported}


def recorded() -> Iterator[Entry]:
    for file in Path(__file__).parent.glob("*.paths"):
        for macro, parent, names in re.findall(r"(\w+)!\((\S+):\s([^)]*)\)", file.read_text()):
            yield from ((macro, parent, name) for name in names.split())


def render(entries: set[Entry]) -> str:
    groups: dict[str, list[str]] = {}
    for macro, parent, name in sorted(entries, key=lambda entry: (entry[1], entry[2].startswith("."), entry)):
        groups.setdefault(f"{macro}!({parent}:", []).append(name)
    lines = (f"{start} {' '.join(names)});" for start, names in groups.items())
    return "\n".join(textwrap.fill(line, 120, subsequent_indent="    ") for line in lines)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    crates = [Crate(Path(argument)) for argument in sys.argv[1:]]
    crates = [crate for crate in crates if crate.root["name"] != PRIVATE_CRATE]
    print(render(public_paths({crate.root["name"]: crate for crate in crates}) - set(recorded())))
