"""Reads cargo's JSON messages and prints the rustc flags, one per line, that provide the libraries in argv."""

import json
import sys
from pathlib import Path


def main() -> None:
    files = [Path(name) for line in sys.stdin for name in json.loads(line).get("filenames", [])]
    for crate in sys.argv[1:]:
        found = [file for file in files if file.match(f"lib{crate}-*.rlib")]
        if len(found) != 1:
            sys.exit(f"expected one build of {crate}, found {len(found)}; see `cargo tree --workspace --duplicates`")
        print(f"--extern={crate}={found[0]}")
        print(f"-Ldependency={found[0].parent}")


if __name__ == "__main__":
    main()
