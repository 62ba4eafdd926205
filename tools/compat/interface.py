"""List the flags, settings and routes of combd and combctl, or check that recorded lists still hold."""

import argparse
import re
import subprocess
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from daemon import running


def output(*command: str | Path) -> str:
    """Run a command in an empty environment and return its standard output."""
    return subprocess.run(command, env={}, check=True, stdout=subprocess.PIPE, text=True).stdout


def flags(program: Path, *command: str) -> Iterator[str]:
    """List the flags of a command and of its subcommands."""
    text = output(program, *command, "--help")
    for flag in re.findall(r"^ {2}(?:-\w,| {3}) (--[\w-]+)", text, re.MULTILINE):
        yield " ".join(["flag", program.name, *command, flag])
    subcommands = "".join(re.findall(r"^[\w ]*[Cc]ommands:\n((?:.+\n)+)", text, re.MULTILINE))
    for name in re.findall(r"^ {2}(?!help)([\w-]+)", subcommands, re.MULTILINE):
        yield from flags(program, *command, name)


def leaves(table: dict[str, Any], prefix: str = "") -> Iterator[str]:
    """Flatten nested tables to dotted keys."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from leaves(value, f"{prefix}{key}.")
        else:
            yield prefix + key


def settings(combd: Path) -> Iterator[str]:
    """List the keys of the configuration file."""
    for key in leaves(tomllib.loads(output(combd, "--print-config"))):
        yield f"setting {key}"


def routes(combd: Path) -> Iterator[str]:
    """List the routes and their query parameters."""
    with tempfile.TemporaryDirectory() as data, running(combd, Path(data)) as daemon:
        paths = daemon.call("GET", "/openapi.json")["paths"]
    for path, methods in paths.items():
        for method, operation in methods.items():
            route = f"route {method.upper()} {path}"
            yield route
            yield from (f"{route}?{p['name']}" for p in operation.get("parameters", []) if p["in"] == "query")


def main() -> None:
    """Print the interface, or the recorded lines that it lacks."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory that contains combd and combctl")
    parser.add_argument("--check", type=Path, nargs="+", metavar="FILE", help="the lists that releases printed")
    arguments = parser.parse_args()
    combd, combctl = arguments.binaries / "combd", arguments.binaries / "combctl"
    current = {*flags(combd), *flags(combctl), *settings(combd), *routes(combd)}
    if arguments.check is None:
        print("\n".join(sorted(current)))
        return
    released = {line for file in arguments.check for line in file.read_text().splitlines()}
    if missing := sorted(released - current):
        raise SystemExit("removed or changed since a release:\n  " + "\n  ".join(missing))
    print(f"all {len(released)} released flags, settings and routes are present")


if __name__ == "__main__":
    main()
