#!/usr/bin/env python3
"""Runs the commands of the README, the tutorial and the how-to guides against real daemons.

Each page has a scenario in pages/, which prepares the situation, runs the page's own text and checks the result; see
scenario.sh. A shell block that its scenario neither runs nor omits with a reason is a failure. In the whole manual,
every `combctl` command must also have known subcommands and options.
"""

import argparse
import os
import pty
import random
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import textwrap
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
DOCS = ROOT / "docs"
PAGE_TIMEOUT_SECONDS = 300
STOP_TIMEOUT_SECONDS = 20
HEADING_OR_BLOCK = re.compile(r"^#+ ([^\n]*)|^ *```([^\n]*)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)


def guides() -> list[Path]:
    """The README, and the pages with commands that the index lists before the reference."""
    listed = re.findall(r"\]\(([^)#]+\.md)", (DOCS / "README.md").read_text().partition("## Reference")[0])
    pages = [ROOT / "README.md", *(DOCS / name for name in dict.fromkeys(listed))]
    return [page for page in pages if any(name.endswith(".sh") for name in blocks(page))]


def blocks(page: Path) -> dict[str, str]:
    """The fenced blocks, as ANCHOR.NUMBER.LANGUAGE. A `text output` block is named after the shell block before it."""
    found, anchor = {}, ""
    counts: Counter[tuple[str, str]] = Counter()
    for heading, label, body in HEADING_OR_BLOCK.findall(page.read_text()):
        if heading:
            anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
        elif label == "text output":
            found[f"{anchor}.{counts[anchor, 'sh']}.output"] = textwrap.dedent(body)
        else:
            language = re.sub(r"^(bash|shell)$", "sh", label.partition(" ")[0])
            counts[anchor, language] += 1
            found[f"{anchor}.{counts[anchor, language]}.{language}"] = textwrap.dedent(body)
    return found


def free_ports() -> Iterator[int]:
    """Ports below the ephemeral range, so that no outgoing connection takes one while its daemon restarts."""
    for port in range(random.randrange(20_000, 30_000), 32_768):
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        yield port


def run_in_terminal(command: list[str], home: Path, environment: dict[str, str]) -> tuple[int, str]:
    """Returns the exit status and the output. Confirms every prompt, and stops what the command leaves running."""
    ours, theirs = pty.openpty()
    process = subprocess.Popen(
        command, cwd=home, env=environment, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True
    )
    os.close(theirs)
    output, answered = b"", 0
    try:
        deadline = time.monotonic() + PAGE_TIMEOUT_SECONDS
        # Reading fails once every process has closed the terminal.
        with suppress(OSError):
            while (left := deadline - time.monotonic()) > 0 and select.select([ours], [], [], left)[0]:
                output += os.read(ours, 65536)
                if output.count(b"[y/N]") > answered:
                    os.write(ours, b"y\n")
                    answered += 1
            output += b"\ntimed out"
            os.killpg(process.pid, signal.SIGTERM)
    except KeyboardInterrupt:
        os.killpg(process.pid, signal.SIGTERM)
        raise
    finally:
        with suppress(subprocess.TimeoutExpired):
            process.wait(STOP_TIMEOUT_SECONDS)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        os.close(ours)
    return process.wait(), output.decode(errors="replace")


def scenario_failures(page: Path, binaries: Path) -> Iterator[str]:
    scenario = HERE / "pages" / f"{page.stem}.sh"
    if not scenario.exists():
        yield f"{page.name} has commands but no scenario; add {scenario.relative_to(ROOT)}"
        return
    with tempfile.TemporaryDirectory(prefix="comb-manual-") as directory:
        home, ports, found = Path(directory), free_ports(), blocks(page)
        (home / "blocks").mkdir()
        for name, body in found.items():
            (home / "blocks" / name).write_text(body)
        # Nothing else is inherited: the caller's COMB_ and AWS_ variables could name a real daemon or bucket.
        environment = {
            "PATH": f"{binaries}:{os.environ['PATH']}",
            "HOME": directory,
            "TMPDIR": directory,
            "USER": "operator",
            "ROOT": str(ROOT),
            "PAGE": str(page),
            "PORTS": " ".join(str(next(ports)) for _ in range(8)),
        }
        status, output = run_in_terminal(["bash", str(HERE / "scenario.sh"), str(scenario)], home, environment)
        if status != 0:
            yield f"{page.name} failed with status {status}:\n{output[-6000:]}"
            return
        outcomes = dict(line.split("\t") for line in (home / "outcomes").read_text().splitlines())
    print(f"{page.name}: ran {list(outcomes.values()).count('ran')} blocks and inline commands", flush=True)
    for name in found:
        if name.endswith(".sh") and name not in outcomes:
            yield f"{page.name}: {scenario.relative_to(ROOT)} does not run the block {name}"
        elif outcomes.get(name, "ran") != "ran":
            print(f"  omitted {name}: {outcomes[name]}")


def usage_failures(binaries: Path) -> Iterator[str]:
    """Has combctl parse each command of the manual. With --help it executes nothing."""
    commands = {}
    for page in [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]:
        scripts = "".join(body for name, body in blocks(page).items() if name.endswith(".sh")).replace("\\\n", "")
        inline = re.findall(r"`combctl (?!COMMAND)([^`\[<]+)", page.read_text())
        for arguments in inline + re.findall(r"(?:^|[(|] ?)combctl ([^\n|>&)]+)", scripts, re.MULTILINE):
            commands[tuple(shlex.split(arguments, comments=True))] = page.name
    for words, name in commands.items():
        result = subprocess.run([binaries / "combctl", *words, "--help"], capture_output=True, text=True, env={})
        # Other errors come from placeholders such as TIME.
        unknown = re.search(r"(unexpected argument|unrecognized subcommand) '(?!--help).*", result.stderr)
        if unknown:
            yield f"{name}: combctl {shlex.join(words)}: {unknown[0]}"
    print(f"parsed {len(commands)} combctl commands")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", type=Path, default=ROOT / "target/debug", help="directory with the programs")
    parser.add_argument("pages", nargs="*", type=Path, help="run only these, such as docs/tutorial/TUTORIAL.md")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    binaries = arguments.bin.resolve()
    if not all((binaries / name).is_file() for name in ("combd", "combctl", "combload")):
        parser.error(f"{binaries} lacks combd, combctl or combload; run `cargo build --workspace` or pass --bin")
    failures = [] if arguments.pages else list(usage_failures(binaries))
    for page in arguments.pages or guides():
        failures += scenario_failures(page.resolve(), binaries)
    sys.exit("\n".join(failures) or None)


if __name__ == "__main__":
    main()
