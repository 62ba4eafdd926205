#!/usr/bin/env python3
"""Lists the benchmarks, or runs one. `benches/run.py NAME --help` shows its options and requirements.

Build first with tools/packaging/build-combd.sh. A benchmark that has a table in the manual updates it, unless
it is given --out FILE. docs/internals/PERFORMANCE.md has the method and the figures.
"""

import argparse
import ast
import runpy
import sys
from itertools import groupby
from pathlib import Path


def benchmarks() -> dict[str, Path]:
    """The modules in the folders beside this file that have a main block, by name."""
    modules = sorted(Path(__file__).resolve().parent.glob("*/*.py"))
    return {path.stem: path for path in modules if 'if __name__ == "__main__":' in path.read_text()}


def summary(path: Path) -> str:
    """The first sentence of a module's docstring."""
    text = ast.get_docstring(ast.parse(path.read_text())) or ""
    return text.partition("\n")[0].partition(". ")[0].removesuffix(".")


def listing() -> str:
    lines = []
    for folder, paths in groupby(benchmarks().values(), key=lambda path: path.parent):
        lines += [f"{summary(folder / '__init__.py')}:", *(f"  {path.stem:14}{summary(path)}" for path in paths), ""]
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(
        usage="%(prog)s [NAME [OPTION ...]]",
        description=__doc__,
        epilog=listing(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("name", nargs="?", choices=benchmarks(), metavar="NAME", help="one of the benchmarks below")
    name = parser.parse_args(sys.argv[1:2]).name
    if name is None:
        parser.print_help()
        return
    sys.argv[:2] = [f"run.py {name}"]
    runpy.run_module(f"{benchmarks()[name].parent.name}.{name}", run_name="__main__")


if __name__ == "__main__":
    main()
