"""SETTINGS.md, from `combd --help`. The table of settings supplies the keys, which the help does not print."""

import re
from pathlib import Path

from . import helptext
from .markdown import ROOT, Page, sentence

SOURCE = "src/broker/config/settings.rs"
KEY = re.compile(r'\b(?:number\(|optional\(|text\(|key:)\s*"([\w.]+)"')
ATTRIBUTE = re.compile(r" ?\[(default|range|alias): ([^\]]*)\]")
VALUES = {"BOOL": "true, false", "A,B": "list", "JSON": "table", "FILE": "path", "TEXT": "text"}


def description(text: str) -> str:
    """The first line is a phrase without a full stop, and any details follow it."""
    summary, _, details = text.partition("\n")
    return f"{sentence(summary.strip())} {details}"


def row(page: Page, key: str, entry: helptext.Entry) -> list[str]:
    attributes = dict(ATTRIBUTE.findall(entry.text))
    placeholder = entry.name.partition("<")[2].partition(">")[0]
    values = attributes.get("range") or VALUES.get(placeholder, placeholder.replace("|", ", "))
    default = attributes.get("default", "false" if placeholder == "BOOL" else "")
    text = description(ATTRIBUTE.sub("", entry.text))
    if "alias" in attributes:
        text += f" `{attributes['alias']}` is a shorter flag."
    return [f"`{key}`", page.prose(default), values, page.prose(text)]


def page(binaries: Path) -> Page:
    table = (ROOT / SOURCE).read_text().partition("#[cfg(test)]")[0]
    keys = {"--" + re.sub(r"[._]", "-", key): key for key in KEY.findall(table)}
    usage = helptext.read(binaries / "combd")
    page = Page("SETTINGS.md", "Settings", f"{SOURCE} and `combd --help`")
    page.add(f"These are all settings of `combd`. {page.link('Run a daemon', '../OPERATIONS.md')} has examples.")
    page.add(f"```text\n{usage.notes}\n```")
    others = []
    for title, entries in usage.sections.items():
        rows = []
        for entry in entries:
            if key := keys.pop(re.split(r"[ \[]", entry.name)[0], None):
                rows.append(row(page, key, entry))
            else:
                others.append([f"`{entry.name}`", page.prose(description(entry.text))])
        page.add(f"## {'General' if title == 'Options' else title}")
        page.table(["setting", "default", "values", "meaning"], rows)
    if keys:
        raise SystemExit(f"{binaries / 'combd'} lacks {', '.join(keys)}; run `cargo build --workspace`")
    page.add("## Flags that are not settings")
    page.table(["flag", "meaning"], others)
    return page
