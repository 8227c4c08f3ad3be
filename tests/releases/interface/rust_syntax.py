"""Formats the types in rustdoc's JSON as Rust source that compiles in another crate."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from rust_paths import Crate, Item

PRELUDE = """AsRef Box Clone Copy Default Eq Fn FnMut FnOnce From Future Into Iterator Option Ord PartialEq PartialOrd
    Result Send String Sync TryFrom Unpin Vec""".split()
# rustdoc only knows the module that defines a dependency's item, which is often private. The root of the crate exports
# the item, unless its path starts with one of these.
EXPORTING_MODULES = {
    "tokio::net": "tokio::net",
    "tokio::runtime": "tokio::runtime",
    "tokio_rustls::client::TlsStream": "tokio_rustls::client",
    "tonic::body": "tonic::body",
    "tonic::metadata": "tonic::metadata",
    "tonic::transport": "tonic::transport",
    "tonic_health::generated": "tonic_health::pb",
    "tower_service": "tower",
    "rustls_pki_types": "rustls::pki_types",
    "rustls::crypto": "rustls::crypto",
}


@dataclass(frozen=True)
class Syntax:
    crate: Crate
    # The public path of each of Roster's items, by the path of its definition.
    public: dict[str, str]
    own_type: str = "Self"

    def within(self, own_type: Item) -> "Syntax":
        return replace(self, own_type=self.type(own_type))

    @staticmethod
    def angled(arguments: Sequence[str]) -> str:
        return f"<{', '.join(arguments)}>" if arguments else ""

    def name(self, number: int) -> str:
        path = self.crate.defined_at(number)
        package, *modules, name = path.split("::")
        if package.startswith("roster"):
            return self.public[path]
        if package in ("std", "core", "alloc"):
            return name if name in PRELUDE and modules[0] not in ("io", "fmt") else f"std::{modules[0]}::{name}"
        module = next((public for start, public in EXPORTING_MODULES.items() if path.startswith(start)), package)
        return f"{module}::{name}"

    def path(self, path: Item, constraints: Sequence[str] = ()) -> str:
        name = self.name(path["id"])
        if not path["args"]:
            return name + self.angled(constraints)
        if call := path["args"].get("parenthesized"):
            output = f" -> {self.type(call['output'])}" if call["output"] else ""
            return f"{name}({', '.join(map(self.type, call['inputs']))}){output}"
        listed = path["args"]["angle_bracketed"]
        arguments = [it.get("lifetime") or self.type(it["type"]) for it in listed["args"]]
        arguments += [f"{it['name']} = {self.type(it['binding']['equality']['type'])}" for it in listed["constraints"]]
        return name + self.angled([*arguments, *constraints])

    def bounds(self, bounds: list[Item]) -> str:
        return " + ".join(it.get("outlives") or self.path(it["trait_bound"]["trait"]) for it in bounds)

    def generics(self, generics: Item) -> tuple[list[str], str]:
        """Returns the named type parameters, and a `where` clause with their bounds."""
        types = {it["name"]: it["kind"]["type"] for it in generics["params"] if "type" in it["kind"]}
        named = {name: it["bounds"] for name, it in types.items() if not it["is_synthetic"]}
        predicates = [it["bound_predicate"] for it in generics["where_predicates"]]
        bounded = [*named.items(), *((self.type(it["type"]), it["bounds"]) for it in predicates)]
        clause = ", ".join(f"{name}: {self.bounds(bounds)}" for name, bounds in bounded if bounds)
        return list(named), f" where {clause}" if clause else ""

    def type(self, node: Item) -> str:
        match node:
            case {"generic": "Self"}:
                return self.own_type
            case {"generic": name} | {"primitive": name}:
                return name
            case {"resolved_path": path}:
                return self.path(path)
            case {"borrowed_ref": {"lifetime": lifetime, "is_mutable": is_mutable, "type": target}}:
                text = f"({self.type(target)})" if "dyn_trait" in target else self.type(target)
                return "&" + " ".join(filter(None, [lifetime, is_mutable and "mut", text]))
            case {"tuple": members}:
                return f"({', '.join(map(self.type, members))})"
            case {"slice": element}:
                return f"[{self.type(element)}]"
            case {"array": {"type": element, "len": length}}:
                return f"[{self.type(element)}; {length}]"
            case {"impl_trait": bounds}:
                return f"impl {self.bounds(bounds)}"
            case {"dyn_trait": {"traits": traits, "lifetime": lifetime}}:
                return "dyn " + " + ".join(filter(None, [*(self.path(it["trait"]) for it in traits), lifetime]))
            case {"qualified_path": {"self_type": owner, "trait": trait, "name": name}}:
                return f"<{self.type(owner)} as {self.path(trait)}>::{name}"
        raise ValueError(f"cannot format the type {node}: add a case for it")
