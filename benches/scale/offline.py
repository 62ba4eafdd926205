"""Memory and CPU time of the offline commands with millions of partitions, and the bytes that an export fetches.

Each partition has one message of 80 bytes. The history has 200 interleaved partitions and three times the size of the
commands' cache. It needs SeaweedFS, as `tiering` does. A run takes half an hour and 40 GB, and needs combctl beside combd.
"""

import os
import shutil
import signal
import statistics
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from functools import cached_property
from urllib.parse import urlsplit

from features import tiering
from harness import Benchmark, BenchmarkError, Daemon, Json, Options, running, scaled

SIZES = {"2 million": 2_000_000, "20 million": 20_000_000}
COMMANDS = {
    "inspect": "inspect",
    "listing": "inspect --queue load",
    "export": "export load",
    "log-order": "export load --order log",
    "verify": "verify",
    "keys": "keys",
    "dump": "dump",
    "backup": "backup copy",
    "restore": "restore copy",
    "salvage": "salvage copy",
    "replay": "replay load --to-data copy",
    "one": "export load --partition p0000001",
    # These change the directories, so they come last.
    "verify-killed": "verify",
    "one-killed": "export load --partition p0000001",
}
HISTORY = {"history": "export load", "history-log-order": "export load --order log"}
TITLES = {name: f"`{command}`" for name, command in COMMANDS.items()}
TITLES |= {name: f"`{command}` of the history" for name, command in HISTORY.items()}
for killed in ("verify-killed", "one-killed"):
    TITLES[killed] += ", after 700,000 pushes to stored partitions and SIGKILL"
FIGURES = {f"{size}: {name}": digits for size in SIZES for name, digits in (("peak MiB", 0), ("CPU seconds", 1))}
FIGURES["fetched per stored byte"] = 2


def cells(rounds: list[Json]) -> list[str]:
    return [
        f"{statistics.median(it[name] for it in rounds):,.{digits}f}" if name in rounds[0] else "–"
        for name, digits in FIGURES.items()
    ]


BENCHMARK = Benchmark("offline", TITLES, list(FIGURES), cells)


def combctl(daemon: Daemon, command: str, environment: Mapping[str, str]) -> Json:
    """Runs a command on the directory of a stopped daemon."""
    words = [(daemon.options.bin / "combctl").absolute(), "--data", daemon.home.absolute() / "data", *command.split()]
    with tempfile.TemporaryDirectory(dir=daemon.home.absolute()) as work:
        process = subprocess.Popen(words, stdout=subprocess.PIPE, cwd=work, env={**environment, "TMPDIR": work})
        lines = int(subprocess.check_output(["wc", "-l"], stdin=process.stdout))
        _, process.returncode, usage = os.wait4(process.pid, 0)
    if process.returncode:
        raise BenchmarkError(f"combctl {command} failed")
    return {"peak MiB": usage.ru_maxrss / 1024, "CPU seconds": usage.ru_utime + usage.ru_stime, "lines": lines}


class Scenarios:
    def __init__(self, options: Options, stack: ExitStack) -> None:
        self.options, self.stack = options, stack

    @cached_property
    def partitions(self) -> dict[str, Daemon]:
        """A stopped daemon for each size."""
        daemons = {}
        for size, count in SIZES.items():
            daemon = daemons[size] = self.stack.enter_context(running(self.options))
            daemon.fill(scaled(self.options, count), scaled(self.options, count), payload=80, connections=8)
            daemon.settle()
            daemon.stop()
        return daemons

    @cached_property
    def history(self) -> tuple[Daemon, dict[str, str], int]:
        """A stopped daemon, the settings of its store, and the bytes there."""
        store = self.stack.enter_context(tiering.s3_server(self.options))
        daemon = self.stack.enter_context(running(self.options))
        daemon.stop()
        shutil.rmtree(daemon.home / "data")
        daemon.start(tiering.FILES | tiering.TIERING | store)
        daemon.call("POST", "/api/v1/configure", {"queue": "load", "options": {"dedupWindowSeconds": 1}})
        payloads = tiering.write_payloads(daemon.home, 10_000, 1500)
        while (stored := daemon.call("GET", "/health")["archive"].get("remoteBytes", 0)) < scaled(self.options, 3 << 30):
            daemon.fill(6000, 200, payload_file=payloads, connections=4)
            tiering.await_offloading(daemon, 0)
        daemon.stop()
        return daemon, store, stored

    def on_partitions(self, name: str) -> Json:
        figures: Json = {}
        for size, daemon in self.partitions.items():
            if name.endswith("killed"):
                daemon.start()
                daemon.fill(scaled(self.options, 700_000), scaled(self.options, SIZES[size]), payload=80, connections=8)
                daemon.stop(signal.SIGKILL)
            sample = combctl(daemon, COMMANDS[name], {})
            figures |= {f"{size}: {figure}": value for figure, value in sample.items()}
        return figures

    def on_history(self, name: str) -> Json:
        daemon, store, stored = self.history
        proxy = tiering.Proxy(urlsplit(store["AWS_ENDPOINT_URL"]).port or 0)
        sample = combctl(daemon, HISTORY[name], store | {"AWS_ENDPOINT_URL": proxy.url})
        return sample | {"fetched per stored byte": sum(proxy.received) / stored}

    def measure(self, name: str) -> list[Json]:
        measure = self.on_partitions if name in COMMANDS else self.on_history
        # The export of one partition is short enough for noise to matter.
        return [measure(name) for _ in range(self.options.rounds * (5 if name.startswith("one") else 1))]


if __name__ == "__main__":
    arguments = tiering.parse(BENCHMARK.parser(__doc__, seconds=1.0, rounds=1))
    with ExitStack() as resources:
        BENCHMARK.run(arguments, Scenarios(arguments, resources).measure)
