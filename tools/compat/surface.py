"""Check that the library, without features, exports exactly the released names and those in ADDITIONS.

Standard input has cargo's JSON messages for a build of the library, whose dependencies rustdoc reuses.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from public_api import Api
from rust_syntax import tagged

ROOT = Path(__file__).resolve().parents[2]


def dependency_flags(messages: list[Any]) -> Iterator[str]:
    """List the flags that provide the library's direct dependencies."""
    packages = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
    wanted = next(package["dependencies"] for package in packages if package["name"] == "comb")
    libraries = {}
    # A crate that build scripts also use can be built a second time, with fewer features.
    for artifact in sorted((one for one in messages if "filenames" in one), key=lambda one: len(one["features"])):
        name, _, version = artifact["package_id"].rpartition("#")[2].partition("@")
        file = Path(artifact["filenames"][0])
        if file.suffix in (".rlib", ".so") and (name in wanted or f"{name} {version}" in wanted):
            libraries[artifact["target"]["name"]] = file
    yield from (f"--extern={name}={file}" for name, file in libraries.items())
    yield from {f"-Ldependency={file.parent}" for file in libraries.values()}


def current_api(messages: list[Any]) -> Api:
    """Run rustdoc directly: cargo would compile the dependencies again for another set of features."""
    environment = os.environ | {"RUSTC_BOOTSTRAP": "1", "CARGO_PKG_VERSION": "", "CARGO_PKG_LICENSE": ""}
    command = ["rustdoc", "src/lib.rs", "--crate-name=comb", "--edition=2024", "--cap-lints=allow"]
    command += ["-Zunstable-options", "--output-format=json", "--document-hidden-items", *dependency_flags(messages)]
    with tempfile.TemporaryDirectory() as output:
        subprocess.run([*command, "--out-dir", output], cwd=ROOT, env=environment, check=True)
        return Api(json.loads(Path(output, "comb.json").read_text()))


def released_names() -> set[str]:
    """Return the paths, methods, constants, variants and fields in the recorded output of public_api.py."""
    names, owner = set(), ""
    for file in ROOT.glob("tests/fixtures/release/*/public_api.in"):
        for line in file.read_text().splitlines():
            if line.startswith("use "):
                owner = line.split()[1]
                names.add(owner)
                continue
            if " for Implementor " in line:
                pattern = r"(?<!^)(?:fn|type|const) (\w+)"
            elif "match v {" in line:
                pattern = r"(\w+): f\d" if f"{owner} {{" in line else rf"{owner}::(\w+) {{"
            else:
                pattern = rf"= <{owner}\b[^=]*?>::(\w+)"
            names.update(f"{owner}::{member}" for member in re.findall(pattern, line))
    return names


def members(api: Api, item: Any) -> list[str]:
    """Return the names of the public members of a type or a trait."""
    kind, inner = tagged(item["inner"])
    ids = list(inner["items"]) if kind == "trait" else []
    if kind == "struct":
        shape, detail = tagged(inner["kind"])
        ids += detail["fields"] if shape == "plain" else detail or []
    if kind in ("struct", "enum"):
        blocks = [api.items[block]["inner"]["impl"] for block in inner["impls"]]
        ids += inner.get("variants", []) + [one for block in blocks if not block["trait"] for one in block["items"]]
    return [api.items[one]["name"] for one in ids if one is not None]


def main() -> None:
    """Exit with the list of differences, if there are any."""
    api = current_api([json.loads(line) for line in sys.stdin])
    additions = (ROOT / "tools/compat/ADDITIONS").read_text().splitlines()
    allowed = released_names() | {line for line in additions if line and not line.startswith("#")}
    # Each path must be allowed, and each member under one of the paths of its owner.
    spellings: dict[str, set[str]] = {}
    for path, item in api.exports:
        spellings[path] = {path}
        for member in members(api, api.items[item]) if item in api.items else []:
            spellings.setdefault(f"{api.public[item]}::{member}", set()).add(f"{path}::{member}")
    faults = [f"new: {name}" for name, paths in spellings.items() if not paths & allowed]
    faults += [f"missing: {name}" for name in allowed.difference(*spellings.values())]
    if faults:
        sys.exit("\n".join([*sorted(faults), "the public API has changed; see docs/development/COMPATIBILITY.md#public-api"]))
    print(f"{len(spellings)} public names")


if __name__ == "__main__":
    main()
