"""COMMANDS.md and a page for each command, from the help of combctl and combload."""

import re
from collections.abc import Iterator
from pathlib import Path

from . import helptext
from .helptext import Entry, Help
from .markdown import Page, anchor, sentence


def options(page: Page, usage: Help, inherited: frozenset[str]) -> frozenset[str]:
    """Adds the options that no parent command has described, and returns all that are described so far."""
    described = set(inherited)
    for title, entries in usage.sections.items():
        if title.lower().endswith("commands"):
            continue
        rows = [[f"`{entry.name}`", meaning(page, entry)] for entry in entries]
        rows = [row for row in rows if str(row) not in inherited]
        page.table([title.removesuffix("s") if title in ("Options", "Arguments") else title, "meaning"], rows)
        described.update(map(str, rows))
    return frozenset(described)


def meaning(page: Page, entry: Entry) -> str:
    """The description, with clap's `[default: 5]` and similar notes as sentences."""
    text, *notes = re.split(r" ?\[(default|env|possible values|alias|aliases): ([^\]]*)\]", entry.text)
    parts = [page.prose(sentence(text.strip()))]
    for label, value, rest in zip(notes[::3], notes[1::3], notes[2::3], strict=True):
        shown = f"Variable: `{value.removesuffix('=')}`." if label == "env" else f"{label.capitalize()}: {value}."
        parts += [page.prose(shown), page.prose(sentence(rest.strip()))]
    return " ".join(filter(None, parts))


def describe(page: Page, program: Path, words: tuple[str, ...], inherited: frozenset[str]) -> None:
    usage = helptext.read(program, *words)
    name = " ".join([program.name, *words])
    if name != page.title:
        page.add(f"## {name}")
    for paragraph in usage.about.split("\n\n"):
        is_laid_out = "\n  " in f"\n{paragraph}"
        page.add(f"```text\n{paragraph}\n```" if is_laid_out else page.prose(sentence(paragraph)))
    page.add(f"```text\n{usage.usage}\n```")
    children = usage.subcommands()
    links = [[f"[`{it.name}`](#{anchor(f'{name} {it.name}')})", page.prose(sentence(it.text))] for it in children]
    page.table(["Command", "purpose"], links)
    described = options(page, usage, inherited)
    if usage.notes:
        page.add(f"```text\n{usage.notes}\n```")
    for child in children:
        describe(page, program, (*words, child.name), described)


def pages(binaries: Path) -> Iterator[Page]:
    usage = helptext.read(binaries / "combctl")
    index = Page("COMMANDS.md", "Commands", "`combctl --help`")
    index.add(
        f"These are all commands of `combctl`. {index.link('Use combctl', '../COMBCTL.md')} shows the common tasks."
        f" {index.link('combload', 'commands/combload.md')} generates load, and the flags of `combd` are its"
        f" {index.link('settings', 'SETTINGS.md')}."
    )
    for title, entries in usage.sections.items():
        if title.lower().endswith("commands"):
            index.add(f"## {title}")
            rows = [[f"[`{it.name}`](commands/{it.name}.md)", index.prose(sentence(it.text))] for it in entries]
            index.table(["Command", "purpose"], rows)
    index.add("## Common options")
    common = options(index, usage, frozenset())
    index.add(f"```text\n{usage.notes}\n```")
    yield index
    for command in usage.subcommands():
        page = Page(f"commands/{command.name}.md", f"combctl {command.name}", "the help of combctl")
        describe(page, binaries / "combctl", (command.name,), common)
        page.add(f"See also the {page.link('common options', 'COMMANDS.md#common-options')}.")
        yield page
    page = Page("commands/combload.md", "combload", "the help of combload")
    describe(page, binaries / "combload", (), frozenset())
    yield page
