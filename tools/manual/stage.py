#!/usr/bin/env python3
"""Copies the manual to a directory in which it stands alone, as in the site and the Debian package.

A link to a source file would be broken there, so it becomes text that names the file's path in the repository.
"""

import argparse
import re
import shutil
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PARTS = ("README.md", "CHANGELOG.md", "docs")
LINK = re.compile(r"\[([^\]]*)\]\(([^)#:]+)(#[^)]*)?\)")


def title(page: Path) -> str:
    return next(line for line in page.read_text().splitlines() if line.startswith("# "))[2:]


def detach(page: Path, directory: Path) -> None:
    """Rewrites the links of a copied page that lead to a folder, or out of the manual."""

    def replace(link: re.Match[str]) -> str:
        target = (page.parent / link[2]).resolve()
        if (target / "README.md").is_file():
            return f"[{link[1]}]({link[2].rstrip('/')}/README.md)"
        path = target.relative_to(directory)
        if path.parts[0] in PARTS or not (ROOT / path).exists():
            return link[0]
        return f"{link[1]} (`{path}` in the source)"

    page.write_text(LINK.sub(replace, page.read_text()))


def stage(directory: Path) -> None:
    shutil.copytree(ROOT / "docs", directory / "docs")
    for name in ("README.md", "CHANGELOG.md"):
        shutil.copy(ROOT / name, directory)
    for page in directory.rglob("*.md"):
        detach(page, directory)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, help="where to put the copy; it must not have one yet")
    stage(parser.parse_args().directory.resolve())
