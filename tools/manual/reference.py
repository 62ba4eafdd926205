#!/usr/bin/env python3
"""Writes docs/reference from the definitions of the settings, routes, commands, metrics and problems.

To change a page, change the description in the Rust source, build, and run this program. After changing a route or
its types, first regenerate the OpenAPI document as docs/development/CONTRIBUTING.md describes.
"""

import argparse
import difflib
import sys
from pathlib import Path

from generators import commands, metrics, problems, routes, settings
from generators.markdown import ROOT, Page

REFERENCE = ROOT / "docs/reference"


def generate(binaries: Path) -> list[Page]:
    return [settings.page(binaries), *routes.pages(), *commands.pages(binaries), metrics.page(), problems.page()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", type=Path, default=ROOT / "target/debug", help="directory with the programs")
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a page is out of date")
    arguments = parser.parse_args()
    binaries = arguments.bin.resolve()
    if not all((binaries / name).is_file() for name in ("combd", "combctl", "combload")):
        parser.error(f"{binaries} lacks combd, combctl or combload; run `cargo build --workspace` or pass --bin")
    wanted = {REFERENCE / page.path: page.render() for page in generate(binaries)}
    present = {path: path.read_text() for path in REFERENCE.rglob("*.md")}
    stale = sorted(path for path in {*wanted, *present} if wanted.get(path) != present.get(path))
    for path in stale:
        if arguments.check:
            old, new = (texts.get(path, "").splitlines(keepends=True) for texts in (present, wanted))
            sys.stdout.writelines(difflib.unified_diff(old, new, str(path.relative_to(ROOT)), "generated", n=0))
        elif path in wanted:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(wanted[path])
        else:
            path.unlink()
    if stale and arguments.check:
        sys.exit("docs/reference is out of date; run `cargo build --workspace` and tools/manual/reference.py")
    print(f"docs/reference has {len(wanted)} pages; {len(stale)} changed")


if __name__ == "__main__":
    main()
