"""Prints the frozen types and signatures for tests/tidy/frozen_types.rs, except those that a .frozen file already has.

Usage: rust_frozen.py RUSTDOC_JSON...

docs/compatibility.md says which items are frozen. A function is recorded as a caller that has its released signature.
"""

import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

from rust_paths import Crate, Item, is_generic
from rust_syntax import Syntax

FROZEN = re.compile(r"roster_client::.*|roster_api::(?!v1::).*|roster::server::(run|run_dev|ServerOptions|DevCluster)")
MAY_GROW = re.compile(r"roster_api::(error::Reason|raw::(?!Shared)\w+Response)")
# The traits that are unstable, that programs can't name as a bound, or that only the command line uses.
IGNORED_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone", "Drop", "Args", "FromArgMatches"}
# These depend on private fields of dependencies.
IGNORED_TRAITS |= {"UnwindSafe", "RefUnwindSafe"}


def exports(crate: Crate, path: str, module: Item) -> Iterator[tuple[str, Item]]:
    """Returns the items of a module and its submodules, each with its public path."""
    for child in crate.find(module["inner"]["module"]["items"]):
        export = child["inner"].get("use", child)
        name = path if export.get("is_glob") else f"{path}::{export['name']}"
        for item in crate.find([export["id"]]):
            yield from exports(crate, name, item) if "module" in item["inner"] else [(name, item)]


def caller(syntax: Syntax, path: str, function: Item) -> str:
    """Returns a function that passes its arguments on. Its future must be `Send`, unless that depends on them."""
    inputs = function["sig"]["inputs"]
    names = ["this" if name == "self" else name for name, _ in inputs]
    types = [syntax.type(parameter) for _, parameter in inputs]
    output = syntax.type(function["sig"]["output"] or {"tuple": []})
    generics, where = syntax.generics(function["generics"])
    if names[:1] == ["this"] and types[0].startswith("&") and re.search("&(?!')|'_", output):
        types[0] = "&'this " + types[0][1:]
        output = re.sub("&(?!')", "&'this ", output).replace("'_", "'this")
    if function["header"]["is_async"]:
        output = f"impl Future<Output = {output}>" + ("" if function["generics"]["params"] else " + Send")
    parameters = ", ".join(f"{name}: {text}" for name, text in zip(names, types, strict=True))
    generics = sorted(set(re.findall(r"'(?!static|_)\w+", f"{parameters} {output}"))) + generics
    start = ("const fn call" if function["header"]["is_const"] else "fn call") + syntax.angled(generics)
    result = "" if output == "()" else f" -> {output}"
    return f"signature!({start}({parameters}){result}{where} {{ {path}({', '.join(names)}) }});"


def fields(syntax: Syntax, kind: Item | str) -> tuple[str, bool]:
    """Returns the public fields of a struct or a variant, and whether it has no others."""
    if isinstance(kind, str):
        return "{}", True
    (layout,) = kind.values()
    ids, is_complete = (layout, True) if "tuple" in kind else (layout["fields"], not layout["has_stripped_fields"])
    public = syntax.crate.find(ids)
    listed = ", ".join(f"{field['name']}: {syntax.type(field['inner']['struct_field'])}" for field in public)
    return f"{{ {listed} }}" if listed else "{}", is_complete and len(public) == len(ids)


def shape(syntax: Syntax, path: str, item: Item) -> Iterator[str]:
    is_closed = "non_exhaustive" not in item["attrs"] and not MAY_GROW.fullmatch(path)
    if "struct" in item["inner"]:
        cases = [(path, *fields(syntax, item["inner"]["struct"]["kind"]))]
    else:
        variants = syntax.crate.find(item["inner"]["enum"]["variants"])
        cases = [(f"{path}::{it['name']}", *fields(syntax, it["inner"]["variant"]["kind"])) for it in variants]
    if is_closed and all(is_complete for _, _, is_complete in cases):
        yield f"exhaustive!({path}: {', '.join(f'{name} {listed}' for name, listed, _ in cases)});"
    else:
        yield from (f"fields!({path}: {name} {listed});" for name, listed, _ in cases if listed != "{}")


def implementations(syntax: Syntax, path: str, definition: Item) -> Iterator[str]:
    traits: dict[str, set[str]] = {}
    for block in (item["inner"]["impl"] for item in syntax.crate.find(definition["impls"])):
        if block["blanket_impl"] or block["is_negative"]:
            continue
        inner = syntax.within(block["for"])
        members = syntax.crate.find(block["items"])
        if block["trait"] is None:
            for member in members:
                yield from describe(inner, f"{path}::{member['name']}", member)
        elif block["trait"]["path"].split("::")[-1] not in IGNORED_TRAITS and not is_generic(block):
            associated = [member for member in members if "assoc_type" in member["inner"]]
            types = [f"{it['name']} = {inner.type(it['inner']['assoc_type']['type'])}" for it in associated]
            traits.setdefault(inner.own_type, set()).add(inner.path(block["trait"], types))
    for name, bounds in traits.items():
        yield re.sub(r"'\w+", "'static", f"implements!({name}: {' + '.join(sorted(bounds))});")


def describe(syntax: Syntax, path: str, item: Item) -> Iterator[str]:
    ((kind, definition),) = item["inner"].items()
    if kind == "function":
        yield caller(syntax, path, definition)
    elif kind in ("constant", "assoc_const"):
        yield f"const _: {syntax.type(definition['type'])} = {path};"
    elif kind == "type_alias":
        yield f"const _: PhantomData<{path}> = PhantomData::<{syntax.type(definition['type'])}>;"
    elif kind in ("struct", "enum"):
        yield from (re.sub(r"'(?!static)\w+", "'_", text) for text in shape(syntax, path, item))
        yield from implementations(syntax, path, definition)


def frozen_items(crates: list[Crate]) -> Iterator[str]:
    items = [(crate, *export) for crate in crates for export in exports(crate, crate.root["name"], crate.root)]
    public = {crate.defined_at(item["id"]): path for crate, path, item in items if str(item["id"]) in crate.paths}
    for crate, path, item in sorted(items, key=lambda entry: entry[1]):
        if FROZEN.fullmatch(path):
            yield from describe(Syntax(crate, public), path, item)


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    recorded = "".join(file.read_text() for file in Path(__file__).parent.glob("*.frozen"))
    for line in dict.fromkeys(frozen_items([Crate(Path(argument)) for argument in sys.argv[1:]])):
        text = textwrap.fill(line, 120, subsequent_indent="    ", break_long_words=False, break_on_hyphens=False)
        if text not in recorded:
            print(text)


if __name__ == "__main__":
    main()
