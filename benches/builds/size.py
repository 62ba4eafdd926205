"""What the first build of combd must compile: its crates, and the lines of LLVM IR in the library.

The library is compiled without optimization, which takes a few minutes. `cargo llvm-lines` shows where the lines come from.
"""

import argparse
import json
import os
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path

from builds.instructions import TOLERANCE, increases
from harness import RESULTS, ROOT

RECORD = RESULTS / "size.json"


def crates(tree: str) -> int:
    """The distinct crates and versions in the output of `cargo tree --prefix none`."""
    return len({tuple(line.split()[:2]) for line in tree.splitlines() if line})


def instruction_lines(module: Iterable[bytes]) -> int:
    """The instructions in a module of LLVM IR. Only they are indented by exactly two spaces."""
    return sum(line.startswith(b"  ") and line[2:3] not in b" ;" for line in module)


def measure() -> dict[str, int]:
    """Count the crates, and compile the library to count its lines."""
    tree = ["cargo", "tree", "--locked", "--package=comb", "--edges=normal,build", "--prefix=none"]
    counts = {"crates": crates(subprocess.check_output(tree, cwd=ROOT, text=True))}
    with tempfile.TemporaryDirectory() as directory:
        module = Path(directory) / "comb.ll"
        flags = [f"--emit=llvm-ir={module}", "-Ccodegen-units=1"]
        environment = os.environ | {"CARGO_PROFILE_RELEASE_OPT_LEVEL": "0"}
        command = ["cargo", "rustc", "--locked", "--release", "--lib", "--", *flags]
        subprocess.run(command, cwd=ROOT, env=environment, check=True)
        with module.open("rb") as lines:
            return counts | {"lines of IR": instruction_lines(lines)}


def main() -> None:
    """Count, compare with the record, and check or replace it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--check", action="store_true", help="fail if a count has grown by more than 5 %%")
    mode.add_argument("--record", action="store_true", help="record the counts")
    arguments = parser.parse_args()
    record, counts = json.loads(RECORD.read_text()), measure()
    for name, count in counts.items():
        print(f"{name}: {count:,}, which is {count / record['counts'][name]:.3f} of the recorded count")
    if arguments.record:
        compiler = subprocess.check_output(["rustc", "--version"], text=True).strip()
        RECORD.write_text(json.dumps({"compiler": compiler, "counts": counts}, indent=2) + "\n")
    elif arguments.check and (risen := increases(record["counts"], counts)):
        raise SystemExit(
            f"the build grew by more than {TOLERANCE:.0%} in: {'; '.join(risen)}\n"
            f"See docs/adr/0104-less-code-for-the-compiler.md. If the cause is a compiler other than "
            f"{record['compiler']}, use --record."
        )


if __name__ == "__main__":
    main()
