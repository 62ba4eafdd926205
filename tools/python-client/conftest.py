"""What the Python client's own tests expect and do not ship: a broker, a client of it, and an honest count.

Every process of pytest has a daemon of its own on an empty directory, because the tests use fixed queue names.
"""

import collections
import os
import pathlib
import re
import subprocess
import tempfile
import time
import urllib.request

import pytest
import pytest_asyncio

from queen import Queen

# Small files, so that a start writes little.
FLAGS = ["--port=0", "--log-segment-bytes=33554432", "--log-cursor-file-bytes=4194304"]

READY_SECONDS = 60


class Broker:
    """A daemon on an empty directory, or a follower of three if CLUSTER_SCRIPT is set."""

    def __init__(self):
        self.directory = tempfile.TemporaryDirectory(prefix="combd-")
        self.log = pathlib.Path(self.directory.name, "log")
        self.data = pathlib.Path(self.directory.name, "data")
        script = os.environ.get("CLUSTER_SCRIPT")
        command = [script, self.data] if script else [os.environ["COMBD"], "--data", self.data, *FLAGS]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)
        until = time.monotonic() + READY_SECONDS
        while not self.is_ready():
            if self.process.poll() is not None or time.monotonic() > until:
                self.process.terminate()
                raise RuntimeError(f"combd does not become ready:\n{self.log.read_text()}")
            time.sleep(0.02)

    def is_ready(self):
        found = re.search(r"listening address=(\S+)", self.log.read_text())
        follower = self.data / "follower"
        if not found and not follower.exists():
            return False
        self.url = f"http://{found[1]}" if found else follower.read_text()
        try:
            with urllib.request.urlopen(f"{self.url}/health", timeout=5):
                return True
        except OSError:
            return False

    def stop(self):
        self.process.terminate()
        self.process.wait()
        self.directory.cleanup()


broker = None


def pytest_configure(config):
    # With workers this process only counts. The tests read the address when they are imported.
    global broker
    if hasattr(config, "workerinput") or not config.getoption("numprocesses", None):
        broker = Broker()
        os.environ["QUEEN_SERVER_URL"] = os.environ["QUEEN_URL"] = broker.url


def pytest_unconfigure():
    if broker:
        broker.stop()


def pytest_collection_modifyitems(items):
    # Each test runs once: those that need tokens in the run that has JWT_SECRET, all others in the one without.
    items[:] = [item for item in items if item.name.endswith("_jwt") == ("JWT_SECRET" in os.environ)]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    # A test that skips itself, for example because a route is missing, has not passed.
    report = yield
    if report.skipped:
        report.outcome, report.longrepr = "failed", str(report.longrepr)
    return report


@pytest_asyncio.fixture
async def client():
    queen = Queen(os.environ["QUEEN_SERVER_URL"])
    yield queen
    await queen.close()


def pytest_terminal_summary(terminalreporter):
    counts = collections.defaultdict(collections.Counter)
    for outcome in ("passed", "failed", "error"):
        for report in terminalreporter.stats.get(outcome, []):
            counts[report.nodeid.split("::")[0]][outcome] += 1
    for file, count in sorted(counts.items()):
        failed = count["failed"] + count["error"]
        terminalreporter.write_line(f"{file}: {count['passed']} passed, {failed} failed")
