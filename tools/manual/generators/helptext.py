"""Parses the output of `--help`, in the layouts that clap prints."""

import re
import subprocess
import textwrap
from dataclasses import dataclass
from pathlib import Path

HEADING = re.compile(r"^([A-Z][^\n.:]*):\n(?=  )", re.MULTILINE)
# Descriptions on their own lines are indented by ten spaces, and names by at most six.
ENTRY = re.compile(r"^ {2,6}(\S.*?)(?: {2,}(.*))?$((?:\n(?: {7,}.*|$))*)", re.MULTILINE)


@dataclass(frozen=True)
class Entry:
    """An argument, an option or a subcommand."""

    name: str
    text: str


@dataclass(frozen=True)
class Help:
    about: str
    usage: str
    sections: dict[str, list[Entry]]
    # Examples, and other text that is printed as it was written.
    notes: str

    def subcommands(self) -> list[Entry]:
        lists = [entries for title, entries in self.sections.items() if title.lower().endswith("commands")]
        return [entry for entries in lists for entry in entries if entry.name != "help"]


def read(program: Path, *words: str) -> Help:
    # The environment is empty because clap prints the values of variables. It wraps lines at COLUMNS.
    command = [str(program), *words, "--help"]
    output = subprocess.run(command, capture_output=True, text=True, check=True, env={"COLUMNS": "10000"}).stdout
    about, _, rest = output.partition("\nUsage: ")
    usage, _, rest = rest.partition("\n\n")
    preamble, *parts = HEADING.split(rest)
    sections, notes = {}, [preamble]
    for title, body in zip(parts[::2], parts[1::2], strict=True):
        if not title.lower().endswith("commands") and not re.match(r" +[-<\[]", body):
            notes.append(f"{title}:\n{body}")
            continue
        listed, *footer = re.split(r"^(?=\S)", body, maxsplit=1, flags=re.MULTILINE)
        entries = [Entry(name, f"{first}\n{more}".strip()) for name, first, more in ENTRY.findall(listed)]
        sections[title] = [entry for entry in entries if entry.name not in ("-h, --help", "-V, --version")]
        notes += footer
    return Help(about.strip(), textwrap.dedent(" " * len("Usage: ") + usage), sections, "".join(notes).strip())
