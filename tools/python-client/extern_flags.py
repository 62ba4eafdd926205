"""Reads cargo's JSON messages and prints the rustc flags, one per line, that provide the libraries in argv."""

import json
import re
import sys
from pathlib import Path


def version(package_id: str) -> list[int]:
    """The numbers at the end of an id such as `registry+URL#thiserror@2.0.21`."""
    return [int(number) for number in re.findall(r"\d+", re.split("[#@]", package_id)[-1])]


def main() -> None:
    messages = [json.loads(line) for line in sys.stdin]
    files = [(version(one["package_id"]), Path(name)) for one in messages for name in one.get("filenames", [])]
    for crate in sys.argv[1:]:
        builds = [(numbers, file) for numbers, file in files if file.match(f"lib{crate}-*.rlib")]
        # Older versions belong to other dependencies.
        newest = max((numbers for numbers, _ in builds), default=[])
        found = [file for numbers, file in builds if numbers == newest]
        if len(found) != 1:
            sys.exit(f"expected one build of {crate}, found {len(found)}; see `cargo tree --workspace --duplicates`")
        print(f"--extern={crate}={found[0]}")
        print(f"-Ldependency={found[0].parent}")


if __name__ == "__main__":
    main()
