"""CPU time and peak memory of the first build, and of rebuilding the tests after a change to a route.

It builds a fresh clone of a commit in a temporary directory, which takes about 40 minutes of CPU time and 10 GB.
With --baseline it compares only the first builds of two commits. They run at the same time with one job each, because the
speed of a virtual machine can change by a fifth between two builds.
"""

import argparse
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from harness import ROOT

RELEASE = ("cargo", "build", "--locked", "--release", "--bin=combd")
TESTS = ("cargo", "test", "--locked", "--workspace", "--no-run")


def resident_bytes(group: int) -> Iterator[int]:
    """The resident memory of each process in a process group."""
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if int(fields[2]) == group:
            yield int(fields[21]) * os.sysconf("SC_PAGE_SIZE")


def report(name: str, command: tuple[str, ...], clone: Path) -> None:
    """Run a build, and print its CPU time and the highest sum of its processes' memory."""
    environment = os.environ | {"CARGO_TARGET_DIR": str(clone / "target")}
    before, peak = os.times(), 0
    with subprocess.Popen([*command, "--quiet"], cwd=clone, env=environment, process_group=0) as build:
        try:
            while build.poll() is None:
                peak = max(peak, sum(resident_bytes(build.pid)))
                time.sleep(0.5)
        finally:
            build.terminate()
    if build.returncode:
        raise SystemExit(f"{' '.join(command)} failed")
    after = os.times()
    seconds = after.children_user + after.children_system - before.children_user - before.children_system
    print(f"| {name} | {seconds:,.0f} | {after.elapsed - before.elapsed:,.0f} | {peak / 1e9:.2f} |", flush=True)


def check_out(commit: str, clone: Path) -> Path:
    """Clone the repository at a commit, and download its dependencies."""
    subprocess.run(["git", "clone", "--quiet", "--no-checkout", str(ROOT), str(clone)], check=True)
    subprocess.run(["git", "checkout", "--quiet", commit], cwd=clone, check=True)
    subprocess.run(["cargo", "fetch", "--locked", "--quiet"], cwd=clone, check=True)
    return clone


def compare(commits: list[str], directory: Path) -> None:
    """Run the first build of each commit, and print its CPU time and the peak memory of its largest process."""
    clones = [check_out(commit, directory / str(number)) for number, commit in enumerate(commits)]
    options = ["--quiet", "--jobs=1", "--target-dir=target"]
    builds = [subprocess.Popen([*RELEASE, *options], cwd=clone) for clone in clones]
    ends = [os.wait4(build.pid, 0) for build in builds]
    print("| commit | CPU, s | largest process, GB |\n|---|---:|---:|")
    for commit, (_, status, usage) in zip(commits, ends, strict=True):
        if status:
            raise SystemExit(f"the build of {commit} failed")
        print(f"| {commit} | {usage.ru_utime + usage.ru_stime:,.0f} | {usage.ru_maxrss * 1024 / 1e9:.2f} |")


def main() -> None:
    """Clone, build and print one row for each build."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", nargs="?", default="HEAD")
    parser.add_argument("--baseline", metavar="COMMIT", help="compare the first build with that of this commit")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        if arguments.baseline:
            compare([arguments.baseline, arguments.commit], Path(directory))
            return
        clone = check_out(arguments.commit, Path(directory))
        print("| build | CPU, s | elapsed, s | peak memory, GB |\n|---|---:|---:|---:|")
        report("the README's run command", RELEASE, clone)
        report("the tests", TESTS, clone)
        (route,) = clone.glob("src/**/http/routes/observe/health.rs")
        text = route.read_text()
        if '"healthy"' not in text:
            raise SystemExit(f"{route} no longer has the text that this benchmark changes")
        route.write_text(text.replace('"healthy"', '"changed"'))
        report("the tests, after a change to a route", TESTS, clone)


if __name__ == "__main__":
    main()
