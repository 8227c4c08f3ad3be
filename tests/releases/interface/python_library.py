"""Prints the names and signatures of the Python library, except those that a .python file already has.

Usage: PYTHONPATH=clients/python/src python_library.py

Each line states one fact on which a program may rely. A function's first line names its required parameters, so a new
optional parameter only adds a line, while a new required one changes a line.
"""

import importlib
import inspect
import pkgutil
import re
import types
import typing
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

PUBLIC_MEMBER = re.compile(r"[a-z]\w*|__(init|call|await|a?enter|a?exit|a?iter|a?next|len|bool|str|eq|hash)__")


def type_name(annotation: Any) -> str:
    """Formats a type without its module, which may be private, and alike in all versions of Python."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin in (typing.Union, types.UnionType):
        return " | ".join(sorted(map(type_name, arguments)))
    if origin is typing.Literal:
        return " | ".join(sorted(map(repr, arguments)))
    if origin:
        return type_name(origin) + type_name(list(arguments))
    if isinstance(annotation, list):
        return f"[{', '.join(map(type_name, annotation))}]"
    if annotation is types.NoneType:
        return "None"
    return getattr(annotation, "__name__", None) or getattr(annotation, "__forward_arg__", str(annotation))


def included_options(annotation: Any) -> Iterator[str]:
    """Names the sets of options that a function with `**options: annotation` takes in full."""
    if typing.get_origin(annotation) is typing.Unpack:
        [options] = typing.get_args(annotation)
        for name, other in vars(importlib.import_module(options.__module__)).items():
            if typing.is_typeddict(other) and other.__annotations__.items() <= options.__annotations__.items():
                yield name


def describe_function(path: str, function: Callable[..., Any]) -> Iterator[str]:
    signature = inspect.signature(function)
    parameters = [parameter for parameter in signature.parameters.values() if parameter.name != "self"]
    required = []
    for position, parameter in enumerate(parameters):
        stars = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}.get(parameter.kind, "")
        place = "keyword" if parameter.kind >= parameter.KEYWORD_ONLY else f"parameter {position}"
        name = "_" if parameter.kind == parameter.POSITIONAL_ONLY else stars + parameter.name
        default = "" if parameter.default is parameter.empty else f" = {parameter.default!r}"
        if not stars and not default:
            required.append(name)
        yield f"{path} {place} {name}: {type_name(parameter.annotation)}{default}"
        yield from (f"{path} {place} {name}: Unpack[{it}]" for it in included_options(parameter.annotation))
    kind = "async def" if inspect.iscoroutinefunction(function) else "def"
    yield f"{path} {kind} ({', '.join(required)}) -> {type_name(signature.return_annotation)}"


def describe_class(path: str, cls: type) -> Iterator[str]:
    for base in cls.__mro__:
        is_own = base.__module__.split(".")[0] == "roster"
        if base not in (cls, object) and (not is_own or issubclass(base, Exception)):
            yield f"{path} extends {base.__name__}"
        if is_own:
            assigned = re.findall(r"self\.([a-z]\w*)(?::.*)? = ", inspect.getsource(base))
            yield from (f"{path}.{name} attribute" for name in assigned)
    for name, annotation in inspect.get_annotations(cls).items():
        if PUBLIC_MEMBER.fullmatch(name):
            yield f"{path}.{name} field {type_name(annotation)}"
            if typing.is_typeddict(cls):
                # An option that also takes text still takes its other types.
                yield f"{path}.{name} field {type_name(annotation).replace(' | str', '')}"
    if typing.is_typeddict(cls):
        yield f"{path} requires {sorted(cls.__required_keys__)}"
    for name in filter(PUBLIC_MEMBER.fullmatch, dir(cls)):
        yield from describe_member(f"{path}.{name}", getattr(cls, name))


def describe_member(path: str, member: Any) -> Iterator[str]:
    if isinstance(member, property):
        yield f"{path} property {type_name(inspect.signature(member.fget).return_annotation)}"
    elif not inspect.isfunction(member) or member.__module__.split(".")[0] != "roster":
        return
    elif path.endswith(("Pick.__init__", "Discovery.__init__", "Registration.__init__")):
        return  # Only the library creates these objects.
    elif path.endswith(("exit__", "__eq__", "__hash__")):
        yield f"{path} def"  # Python defines the signature.
    else:
        yield from describe_function(path, member)


def describe_library() -> Iterator[str]:
    package = importlib.import_module("roster")
    children = pkgutil.iter_modules([str(Path(package.__file__).parent)], "roster.")
    for module in [package, *(importlib.import_module(child.name) for child in children if "._" not in child.name)]:
        for name in module.__all__:
            path = f"{module.__name__}.{name}"
            value = getattr(module, name)
            yield path
            if typing.get_origin(value) is typing.Literal:
                yield from (f"{path} value {choice!r}" for choice in typing.get_args(value))
            elif inspect.isclass(value):
                yield from describe_class(path, value)
            elif inspect.isfunction(value):
                yield from describe_function(path, value)


def recorded() -> set[str]:
    return {line for file in Path(__file__).parent.glob("*.python") for line in file.read_text().splitlines() if line}


if __name__ == "__main__":
    print("\n".join(sorted(set(describe_library()) - recorded())))
