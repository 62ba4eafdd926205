"""Builds a Markdown page from descriptions that were written for a terminal or for the OpenAPI document."""

import posixpath
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


def anchor(heading: str) -> str:
    """The fragment that GitHub and mdBook derive from a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def sentence(text: str) -> str:
    """Adds the full stop that help texts omit."""
    return text if not text or text.endswith((".", ":")) else f"{text}."


class Page:
    """A page whose path is relative to docs/reference."""

    def __init__(self, path: str, title: str, source: str) -> None:
        self.path = path
        self.title = title
        self._blocks = [f"<!-- tools/manual/reference.py generates this page from {source}. -->", f"# {title}"]

    def add(self, *blocks: str) -> None:
        self._blocks += filter(None, blocks)

    def table(self, header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        """Adds a table, unless there are no rows."""
        lines = ["| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |" for row in [header, *rows]]
        if len(lines) > 1:
            self.add("\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]]))

    def link(self, label: str, target: str) -> str:
        """A link to `target`, which is relative to docs/reference."""
        path, separator, fragment = target.partition("#")
        here = posixpath.dirname(f"/docs/reference/{self.path}")
        relative = "" if path == self.path else posixpath.relpath(f"/docs/reference/{path}", here)
        return f"[{label}]({relative}{separator}{fragment})"

    def prose(self, text: str) -> str:
        """Puts a description on one line, escapes its markup except for code spans, and links the pages it names."""
        parts = " ".join(text.split()).split("`")
        for index in range(0, len(parts), 2):
            escaped = re.sub(r"[\\<*\[\]~]|\b_|_\b", r"\\\g<0>", parts[index])
            parts[index] = re.sub(
                r"docs/([\w/-]+\.md)(#[\w-]+)?",
                lambda found: self.link(found[1], f"../{found[1]}{found[2] or ''}"),
                escaped,
            )
        return "`".join(parts)

    def render(self) -> str:
        return "\n\n".join(self._blocks) + "\n"
