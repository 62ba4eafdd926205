"""Runs the programs in the last release's README, manual and examples against this tree. programs.sh starts it.

The checks `manual/PAGE` and `embedded` use this tree's daemon, combctl and library. The checks `current/*` run the
programs for the worker libraries with this tree's libraries, and `released/*` with those of the release. The release's
own scenarios and tests run its pages, because they know their structure. upgrade_steps.py decides which differences
are allowed.
"""

import os
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from daemon import running
from upgrade_steps import Check, Failed, UpgradeStep, check_errors, copy_tree, header_errors
from write_data import SMALL_FILES

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
SCRATCH, BIN = (Path(argument).resolve() for argument in sys.argv[1:3])
RELEASE = SCRATCH / "release"
TIMEOUT_SECONDS = 600
DOC_TESTS = {
    "test_python.py": "test_the_first_example_of_the_manual",
    "test_python_blocking.py": "test_the_guide_passes_its_own_test",
    "test_tutorial.py": "test_the_commands",
}


def run(*command: str | Path, cwd: Path | None = None, stdin: str = "", **env: str) -> str:
    """Return the output of a command, which must succeed."""
    env |= {"COMBD": str(BIN / "combd"), "COMBCTL": str(BIN / "combctl")}
    limited = ["timeout", str(TIMEOUT_SECONDS), *command]
    result = subprocess.run(limited, cwd=cwd, env=os.environ | env, input=stdin, capture_output=True, text=True)
    if result.returncode != 0:
        raise Failed(f"{command[0]} exited with {result.returncode}:\n{result.stdout[-6000:]}{result.stderr[-6000:]}")
    return result.stdout


@contextmanager
def project() -> Iterator[Path]:
    """An empty directory for one program."""
    with tempfile.TemporaryDirectory(dir=SCRATCH) as directory:
        yield Path(directory)


def first_block(page: Path, language: str) -> str:
    return str(re.findall(rf"^```{language}\b.*?\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)[0])


def expect_output(text: str, *command: str | Path, **env: str) -> None:
    """Run a worker against an empty daemon until it prints the text."""
    with project() as home, running(BIN / "combd", home / "data", *SMALL_FILES, through=()) as daemon:
        log, deadline = home / "output", time.monotonic() + 60
        env |= {"COMB_URL": daemon.url, "PYTHONUNBUFFERED": "1"}
        with log.open("w") as file, subprocess.Popen(command, env=os.environ | env, stdout=file, stderr=file) as worker:
            while text not in log.read_text() and worker.poll() is None and time.monotonic() < deadline:
                time.sleep(0.05)
            worker.kill()
        if text not in log.read_text():
            raise Failed(f"{command[-1]} did not print {text!r}:\n{log.read_text()}")


def crates(*names: str) -> list[str]:
    """The rustc flags that provide these libraries of the test build."""
    messages = (SCRATCH / "build.json").read_text()
    return run(sys.executable, ROOT / "tools/python-client/extern_flags.py", *names, stdin=messages).splitlines()


def run_rust(source: str, flags: list[str]) -> str:
    with project() as home:
        run("rustc", "--edition=2024", *flags, "-o", home / "program", "-", stdin=source)
        return run(home / "program", cwd=home)


def manual_page(page: Path, tree: Path) -> None:
    run(sys.executable, tree / "tools/manual/run.py", "--bin", BIN, tree / page)


def manual_commands(tree: Path) -> None:
    """The manual also quotes combctl commands that no scenario runs."""
    if unknown := list(runpy.run_path(str(tree / "tools/manual/run.py"))["usage_failures"](BIN)):
        raise Failed("\n".join(unknown))


def embedded(tree: Path) -> None:
    guide, example = tree / "docs/libraries/EMBEDDING.md", tree / "examples/embedded.rs"
    for source in (first_block(guide, "rust"), example.read_text()):
        run_rust(source, crates("comb", "serde_json", "tempfile"))


@dataclass
class Libraries:
    """The worker libraries in `sdk`. Each public method is a check."""

    sdk: Path

    @property
    def _python_path(self) -> str:
        return str(self.sdk / "python")

    def examples(self, tree: Path) -> None:
        run(ROOT / "examples/run.sh", EXAMPLES_FROM=str(tree), PYTHON=sys.executable, PYTHONPATH=self._python_path)

    def tutorials(self, tree: Path) -> None:
        with project() as home:
            copy = copy_tree(tree, home)
            tests = [copy / "tools/sdk/tests" / name for name in DOC_TESTS]
            for file in tests:
                # Other tests in these files import private names, which can change.
                file.write_text(re.sub(r"(?m)^from comb_worker\._.*\n", "", file.read_text()))
            for file in tests:
                selection = ("--language=python", "-k", DOC_TESTS[file.name])
                run(sys.executable, "-m", "pytest", "--quiet", file, *selection, PYTHONPATH=self._python_path)

    def python(self, tree: Path) -> None:
        quickstart, guide = tree / "tools/sdk/python/examples/quickstart.py", tree / "docs/libraries/WORKERS.md"
        expect_output("paid", sys.executable, quickstart, PYTHONPATH=self._python_path)
        expect_output(
            "sending to ann", sys.executable, "-c", first_block(guide, "python"), PYTHONPATH=self._python_path
        )

    def typescript(self, tree: Path) -> None:
        tools = ROOT / "tools/sdk/typescript/node_modules"
        with project() as home:
            package = home / "node_modules/comb-worker"
            shutil.copytree(self.sdk / "typescript", package, ignore=shutil.ignore_patterns("node_modules", "dist"))
            (package / "node_modules").symlink_to(tools)
            run("npm", "run", "--silent", "build", cwd=package)
            shutil.copy(tree / "tools/sdk/typescript/examples/quickstart.mjs", home)
            expect_output("is paid", "node", home / "quickstart.mjs")
            (home / "mail.mts").write_text(first_block(tree / "docs/libraries/TYPESCRIPT.md", "ts"))
            options = ("--strict", "--skipLibCheck", "--module", "nodenext", "--types", "node")
            run(tools / ".bin/tsc", *options, "--typeRoots", tools / "@types", "mail.mts", cwd=home)
            expect_output("sending to ann", "node", home / "mail.mjs")

    def rust(self, tree: Path) -> None:
        manifest = tomllib.loads((self.sdk / "rust/Cargo.toml").read_text())
        flags = crates(*(name.replace("-", "_") for name in manifest["dependencies"]))
        with project() as home:
            library, source = home / "libcomb_worker.rlib", self.sdk / "rust/src/lib.rs"
            version = tomllib.loads((self.sdk.parents[1] / "Cargo.toml").read_text())["workspace"]["package"]["version"]
            options = ("--edition=2024", "--crate-type=rlib", "--crate-name=comb_worker")
            run("rustc", *options, *flags, "-o", library, source, CARGO_PKG_VERSION=version)
            quickstart = (tree / "tools/sdk/rust/examples/quickstart.rs").read_text()
            if "is paid" not in run_rust(quickstart, [*flags, f"--extern=comb_worker={library}"]):
                raise Failed("quickstart.rs did not mark its order as paid")


def lanes() -> list[dict[str, Check]]:
    """All checks. Those of one lane run in order, because the manual's scenarios could choose the same ports."""
    pages = [page.relative_to(RELEASE) for page in runpy.run_path(str(RELEASE / "tools/manual/run.py"))["guides"]()]
    manual: dict[str, Check] = {f"manual/{page.stem}": partial(manual_page, page) for page in pages}
    found = [manual | {"manual/commands": manual_commands, "embedded": embedded}]
    for name, tree in (("current", ROOT), ("released", RELEASE)):
        each = Libraries(tree / "tools/sdk")
        checks = (each.examples, each.tutorials, each.python, each.typescript, each.rust)
        found.append({f"{name}/{check.__name__}": check for check in checks})
    return found


def lane_errors(checks: dict[str, Check], steps: list[UpgradeStep], patterns: list[str]) -> list[str]:
    errors = []
    for name, check in checks.items():
        if any(fnmatch(name, pattern) for pattern in patterns):
            began, found = time.monotonic(), list(check_errors(name, check, RELEASE, steps))
            print(f"{name}: {'FAILED' if found else 'passed'} in {time.monotonic() - began:.0f} s", flush=True)
            errors += found
    return errors


def main() -> None:
    steps, checks = [UpgradeStep.read(patch) for patch in sorted(HERE.glob("upgrade-steps/*.patch"))], lanes()
    names, patterns = [name for lane in checks for name in lane], sys.argv[3:] or ["*"]
    errors = list(header_errors(steps, names, (ROOT / "CHANGELOG.md").read_text()))
    errors += [f"no check matches {it}" for it in patterns if not any(fnmatch(name, it) for name in names)]
    with ThreadPoolExecutor(len(checks)) as pool:
        for found in pool.map(partial(lane_errors, steps=steps, patterns=patterns), checks):
            errors += found
    sys.exit("\n\n".join(errors) or None)


if __name__ == "__main__":
    main()
