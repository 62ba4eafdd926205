"""Print Rust source that compiles only while the library keeps the public API of a release.

It imports every path, calls every function, matches enums exhaustively, destructures structs, implements traits
and requires trait implementations. The input is rustdoc's JSON output; see docs/development/COMPATIBILITY.md.
"""

import argparse
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from rust_syntax import Syntax, UnnameableError, angled, tagged

# Unstable traits, and traits that depend on private fields and that callers do not rely on.
IGNORED_TRAITS = {
    "StructuralPartialEq",
    "TrivialClone",
    "Drop",
    "Freeze",
    "Unpin",
    "UnsafeUnpin",
    "UnwindSafe",
    "RefUnwindSafe",
}


def is_explicit(parameter: Any) -> bool:
    """Return whether a caller can name this generic parameter; lifetimes and `impl Trait` are inferred."""
    kind, detail = tagged(parameter["kind"])
    return kind != "lifetime" and not detail.get("is_synthetic")


class Api:
    """The public items of a crate."""

    def __init__(self, document: Any) -> None:
        self.items = {int(key): item for key, item in document["index"].items()}
        crate = self.items[document["root"]]["name"]
        self.exports = sorted(self.walk(document["root"], crate))
        self.public = {item: path for path, item in sorted(self.exports, key=lambda export: -len(export[0]))}
        self.syntax = Syntax(document["paths"], self.public)

    def walk(self, module: int, prefix: str) -> Iterator[tuple[str, int]]:
        """List every public path in a module, following re-exports."""
        for child in self.items[module]["inner"]["module"]["items"]:
            kind, inner = tagged(self.items[child]["inner"])
            if kind == "use" and inner["is_glob"]:
                yield from self.walk(inner["id"], prefix)
                continue
            name, item = (inner["name"], inner["id"]) if kind == "use" else (self.items[child]["name"], child)
            yield f"{prefix}::{name}", item
            if item in self.items and "module" in self.items[item]["inner"]:
                yield from self.walk(item, f"{prefix}::{name}")

    def checks(self, path: str, item: Any) -> Iterator[str]:
        """List the Rust items that check one public item."""
        kind, inner = tagged(item["inner"])
        if kind == "function":
            yield from self.call(self.syntax, path, inner)
        elif kind == "constant":
            yield f"const C: {self.syntax.type(inner['type'])} = {path};"
        elif kind == "trait":
            yield self.implement(path, inner)
        elif kind in ("struct", "enum"):
            yield self.destructure(path, item)
            blocks = [self.items[block]["inner"]["impl"] for block in inner["impls"]]
            yield from self.traits([block for block in blocks if block["trait"]])
            for block in blocks:
                if not block["trait"]:
                    yield from self.members(block)

    def call(self, syntax: Syntax, path: str, function: Any, *outer: Any) -> Iterator[str]:
        """Call a function with arguments of its released types."""
        with suppress(UnnameableError):
            generics, where = syntax.generics(*outer, function["generics"])
            inputs = {f"a{n}": syntax.type(value) for n, (_, value) in enumerate(function["sig"]["inputs"])}
            result = syntax.type(function["sig"]["output"])
            binding = "_" if "impl " in result or result == "!" else f"_: {result}"
            is_async = function["header"]["is_async"]
            parameters = ", ".join(f"{name}: {value}" for name, value in inputs.items())
            own = [it["name"] for it in function["generics"]["params"] if is_explicit(it)]
            # The compiler cannot infer a parameter that no argument mentions.
            if not set(own) <= set(re.findall(r"\w+", parameters + binding + where)):
                path += f"::{angled(own)}"
            call = f"{path}({', '.join(inputs)}){'.await' * is_async}"
            prefix = "async " * is_async + "unsafe " * function["header"]["is_unsafe"]
            yield f"{prefix}fn f{generics}({parameters}){where} {{ let {binding} = {call}; }}"

    def traits(self, blocks: list[Any]) -> Iterator[str]:
        """Require the traits that non-generic impl blocks implement."""
        bounds: dict[str, list[str]] = {}
        for block in blocks:
            is_ignored = block["trait"]["path"].split("::")[-1] in IGNORED_TRAITS
            if not (is_ignored or block["is_negative"] or block["generics"]["params"]):
                with suppress(UnnameableError):
                    owner, trait = self.syntax.type(block["for"]), self.syntax.path(block["trait"])
                    bounds.setdefault(owner, []).append(trait)
        for owner, traits in bounds.items():
            yield f"fn f() where {owner}: {' + '.join(traits)} {{}}".replace("'_", "'static").replace("&", "&'static ")

    def members(self, block: Any) -> Iterator[str]:
        """Check the methods and constants of an inherent impl block."""
        owner = self.syntax.type(block["for"])
        syntax = self.syntax.within(owner)
        for member in (self.items[member] for member in block["items"]):
            kind, inner = tagged(member["inner"])
            path = f"<{owner}>::{member['name']}"
            if kind == "function":
                yield from self.call(syntax, path, inner, block["generics"])
            else:
                yield f"const C: {syntax.type(inner['type'])} = {path};"

    def destructure(self, path: str, item: Any) -> str:
        """Match every variant and field, so that adding one is a compile error."""
        kind, inner = tagged(item["inner"])
        if kind == "struct":
            arms = [self.arm(path, item)]
        else:
            arms = [self.arm(f"{path}::{self.items[v]['name']}", self.items[v]) for v in inner["variants"]]
            arms += ["_ => {}"] * ("non_exhaustive" in item["attrs"])
        generics, where = self.syntax.generics(inner["generics"])
        arguments = angled([parameter["name"] for parameter in inner["generics"]["params"]])
        return f"fn f{generics}(v: &{path}{arguments}){where} {{ match v {{ {' '.join(arms)} }} }}"

    def arm(self, path: str, item: Any) -> str:
        """Render a match arm that checks the type of each public field."""
        shape, detail = tagged(tagged(item["inner"])[1]["kind"])
        if shape == "tuple" or detail is None:
            ids = detail or []
        else:
            ids = detail["fields"] + [None] * detail["has_stripped_fields"]
        patterns, body = [], ""
        for n, field in enumerate(self.items[field] for field in ids if field is not None):
            patterns.append(f"{field['name']}: f{n}")
            with suppress(UnnameableError):
                body += f"let _: &{self.syntax.type(field['inner']['struct_field'])} = f{n}; "
        patterns += [".."] * (None in ids or "non_exhaustive" in item["attrs"])
        return f"{path} {{ {', '.join(patterns)} }} => {{ {body}}}"

    def implement(self, path: str, trait: Any) -> str:
        """Implement a trait with its released methods, so that a new required method is a compile error."""
        members = []
        for member in (self.items[member] for member in trait["items"]):
            kind, inner = tagged(member["inner"])
            if kind == "assoc_type":
                members.append(f"type {member['name']} = Implementor;")
                continue
            if kind == "assoc_const":
                members.append(f"const {member['name']}: {self.syntax.type(inner['type'])} = {{ loop {{}} }};")
                continue
            # No program can have overridden a method whose signature has a private type.
            with suppress(UnnameableError):
                generics, where = self.syntax.generics(inner["generics"])
                inputs = ", ".join(f"{name}: {self.syntax.type(value)}" for name, value in inner["sig"]["inputs"])
                result = self.syntax.type(inner["sig"]["output"])
                members.append(f"fn {member['name']}{generics}({inputs}) -> {result}{where} {{ loop {{}} }}")
        return f"impl {path} for Implementor {{ {' '.join(members)} }}"


def main() -> None:
    """Print the checks, one line for each public item."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rustdoc_json", type=Path)
    api = Api(json.loads(parser.parse_args().rustdoc_json.read_text()))
    print("// @generated by tools/compat/public_api.py. An error here means that the released API has changed.")
    print("#[derive(Clone, Debug, Default)] struct Implementor;")
    for path, item in api.exports:
        print(f"use {path} as _;")
        if api.public[item] == path and item in api.items:
            for check in api.checks(path, api.items[item]):
                print(f"const _: () = {{ {check} }};")


if __name__ == "__main__":
    main()
