"""List the public names and signatures of the Python worker library, or check that recorded lists still hold."""

import argparse
import ast
import dataclasses
import importlib
import inspect
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

MODULES = ["comb_worker", "comb_worker.outbox", "comb_worker.testing"]
PROTOCOL_METHODS = {"__init__", "__call__", "__enter__", "__exit__", "__aenter__", "__aexit__", "__aiter__"}


def signature(name: str, function: Callable[..., Any]) -> Iterator[str]:
    """List what a caller relies on. A parameter may become optional, and optional ones may be added."""
    yield f"{'coroutine' if inspect.iscoroutinefunction(function) else 'function'} {name}"
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            yield f"variadic {name} {parameter.kind.name.lower()}"
            continue
        if parameter.name == "self":
            continue
        if parameter.kind != parameter.KEYWORD_ONLY:
            yield f"positional {name} {position} {parameter.name}"
        if parameter.kind != parameter.POSITIONAL_ONLY:
            yield f"keyword {name} {parameter.name}"
        yield f"{'required' if parameter.default is parameter.empty else 'optional'} {name} {parameter.name}"


def members(name: str, cls: type) -> Iterator[str]:
    """List the bases, fields and methods of a class."""
    yield from (f"base {name} {base.__name__}" for base in cls.__mro__[1:] if not base.__name__.startswith("_"))
    if dataclasses.is_dataclass(cls):
        yield from (f"attribute {name}.{it.name}" for it in dataclasses.fields(cls) if not it.name.startswith("_"))
    for node in ast.walk(ast.parse(inspect.getsource(cls))):
        match node:
            case ast.Attribute(ast.Name("self"), attribute, ast.Store()) if not attribute.startswith("_"):
                yield f"attribute {name}.{attribute}"
    for member, value in inspect.getmembers(cls):
        if member.startswith("_") and member not in PROTOCOL_METHODS:
            continue
        if inspect.isfunction(value) or inspect.ismethod(value):
            yield from signature(f"{name}.{member}", value)
        elif not member.startswith("_") and not hasattr(Exception, member):
            yield f"attribute {name}.{member}"


def interface() -> Iterator[str]:
    """List everything that the installed package exports."""
    for module in MODULES:
        package = importlib.import_module(module)
        for export in package.__all__:
            name, value = f"{module}.{export}".removeprefix("comb_worker."), getattr(package, export)
            yield f"name {name}"
            if inspect.isclass(value):
                yield from members(name, value)
            elif callable(value):
                yield from signature(name, value)


def incompatibilities(released: set[str], current: set[str]) -> list[str]:
    """List what was removed or changed, and the new required parameters of released functions."""
    functions = {line.split()[1] for line in released if line.startswith(("function ", "coroutine "))}
    removed = [f"no longer: {line}" for line in released - current if not line.startswith("required ")]
    added = [line for line in current - released if line.startswith("required ") and line.split()[1] in functions]
    return sorted(removed + [f"newly: {line}" for line in added])


def main() -> None:
    """Print the interface, or how it breaks the recorded ones."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", type=Path, nargs="+", metavar="FILE", help="the lists that releases printed")
    arguments = parser.parse_args()
    current = set(interface())
    if arguments.check is None:
        print("\n".join(sorted(current, key=lambda line: (line.split()[1], line))))
        return
    for file in arguments.check:
        if problems := incompatibilities(set(file.read_text().splitlines()), current):
            raise SystemExit(f"incompatible with {file}:\n  " + "\n  ".join(problems))
        print(f"the Python library is compatible with {file.parent.name}")


if __name__ == "__main__":
    main()
