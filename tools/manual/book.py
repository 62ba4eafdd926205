"""Builds the manual with mdBook, and checks the links of the result. Run it through site.sh, which provides mdBook."""

import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote

from stage import LINK, stage, title

# Pages that list a folder. Its pages are their subchapters.
FOLDERS = {
    "CHANGELOG.md": "docs/releases",
    "docs/adr/README.md": "docs/adr",
    "docs/reference/COMMANDS.md": "docs/reference/commands",
    "docs/reference/ROUTES.md": "docs/reference/routes",
}


def summary(source: Path) -> Iterator[str]:
    """The table of contents, in the order of the index. Further links of one item are subchapters of its first."""
    yield "[Comb](README.md)\n[Contents](docs/README.md)"
    for line in (source / "docs/README.md").read_text().splitlines():
        if line.startswith("## "):
            yield f"\n{line[1:]}\n"
        for position, (_, target, _) in enumerate(LINK.findall(line)):
            page = (source / "docs" / target).resolve()
            name = str(page.relative_to(source))
            yield f"{'  ' if position else ''}- [{title(page)}]({name})"
            children = sorted((source / FOLDERS[name]).glob("*.md")) if name in FOLDERS else []
            yield from (f"  - [{title(child)}]({child.relative_to(source)})" for child in children if child != page)


def broken_links(site: Path) -> Iterator[str]:
    pages = {page: page.read_text() for page in site.rglob("*.html")}
    for page, html in pages.items():
        content = html.partition("<main>")[2].partition("</main>")[0]
        for link in re.findall(r'<(?:a|img)\b[^>]*? (?:href|src)="([^":]*)"', content):
            path, _, fragment = unquote(link).partition("#")
            target = (page.parent / path).resolve() if path else page
            if not target.is_file() or (fragment and f'id="{fragment}"' not in pages.get(target, "")):
                yield f"{page.relative_to(site)}: broken link {link}"


def main() -> None:
    site = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory(prefix="comb-book-") as directory:
        book = Path(directory).resolve()
        stage(book / "src")
        (book / "src/SUMMARY.md").write_text("\n".join(summary(book / "src")) + "\n")
        shutil.copy(Path(__file__).with_name("book.toml"), book)
        subprocess.run(["mdbook", "build", book, "--dest-dir", site], check=True)
    if broken := list(broken_links(site)):
        sys.exit("\n".join(broken))
    print(site / "index.html")


if __name__ == "__main__":
    main()
