"""Memory and CPU time of the offline commands with millions of partitions, and the bytes that an export fetches.

Each partition has one message of 80 bytes; --scale=10 gives 20 million. The history has 200 interleaved partitions and
three times the size of the commands' cache. It needs SeaweedFS, as `tiering` does. Needs combctl beside combd.
"""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from functools import cached_property
from urllib.parse import urlsplit

from features import tiering
from harness import Benchmark, BenchmarkError, Daemon, Json, Options, median_range, running, scaled

COMMANDS = {
    "inspect": "inspect",
    "listing": "inspect --queue load",
    "one": "export load --partition p0000001",
    "export": "export load",
    "log-order": "export load --order log",
    "verify": "verify",
    "keys": "keys",
    "dump": "dump",
    "backup": "backup copy",
    "salvage": "salvage copy",
}
HISTORY = {"history": "export load", "history-log-order": "export load --order log"}
TITLES = {name: f"`{command}`" for name, command in COMMANDS.items()}
TITLES |= {name: f"`{command}` of the history" for name, command in HISTORY.items()}
FIGURES = {"peak MiB": 0, "CPU seconds": 2, "lines": 0, "fetched per stored byte": 2}


def cells(rounds: list[Json]) -> list[str]:
    return [median_range([it[name] for it in rounds], digits) for name, digits in FIGURES.items() if name in rounds[0]]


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
    def partitions(self) -> Daemon:
        daemon, count = self.stack.enter_context(running(self.options)), scaled(self.options, 2_000_000)
        daemon.fill(count, count, payload=80, connections=8)
        daemon.settle()
        daemon.stop()
        return daemon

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

    def measure(self, name: str) -> Json:
        if name in COMMANDS:
            return combctl(self.partitions, COMMANDS[name], {})
        daemon, store, stored = self.history
        proxy = tiering.Proxy(urlsplit(store["AWS_ENDPOINT_URL"]).port or 0)
        sample = combctl(daemon, HISTORY[name], store | {"AWS_ENDPOINT_URL": proxy.url})
        return sample | {"fetched per stored byte": sum(proxy.received) / stored}


if __name__ == "__main__":
    arguments = tiering.parse(BENCHMARK.parser(__doc__, seconds=1.0, rounds=1))
    with ExitStack() as resources:
        scenarios = Scenarios(arguments, resources)
        BENCHMARK.run(arguments, lambda name: [scenarios.measure(name) for _ in range(arguments.rounds)])
