"""Millions of partitions in 512 MiB of memory.

Every partition starts with one message of 80 bytes. Throughout, another queue receives paced single pushes.
The scenarios with 20 million partitions share one directory. They need root, 25 GB of disk and 16 GiB of memory.
"""

import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from itertools import count
from pathlib import Path

from harness import (
    Benchmark,
    Daemon,
    Json,
    Options,
    await_quiet_disk,
    interleave,
    median_range,
    memory_cgroup,
    running,
    scaled,
)

from scale.keys import resting_bytes
from scale.stalls import samples_through, start_probe, window

LIMIT = 512 << 20
PAYLOAD = 80
SEEDS = count(1)
# Longer than the interval at which Linux reports free pages to a hypervisor.
QUIET_SECONDS = 4


def probed(daemon: Daemon, work: Callable[[], Json]) -> Json:
    """Adds the p99 of the other queue's pushes to a measurement."""
    await_quiet_disk(daemon.home, QUIET_SECONDS * min(1, daemon.options.scale))
    probe, path = start_probe(daemon)
    start = time.time()
    sample = work()
    end = time.time()
    other = window(samples_through(path, end), start, end)
    probe.terminate()
    probe.communicate()
    daemon.settle()
    return {**sample, "other_p99_ms": other["p99_ms"], "other_max_ms": other["max_ms"]}


def fill(daemon: Daemon, partitions: int, **values: object) -> Json:
    shape = {"spread": True, "binary": True, "payload": PAYLOAD, "connections": 8, "seconds": 7200, **values}
    load = {"messages_max": partitions, "partitions": partitions, **shape}
    return probed(daemon, partial(daemon.measure, "push", load))


def pipeline(daemon: Daemon, partitions: int, _: int) -> Json:
    """Pushes to random partitions, pops and acknowledges. combload checks every delivery."""
    shape = {"spread": True, "binary": True, "payload": PAYLOAD, "zipf": 0, "claim": 64, "group": "recent"}
    load = {"partitions": partitions, "seed": next(SEEDS), "seconds": daemon.options.seconds, **shape}
    daemon.pop("load", "recent", "new")
    return probed(daemon, partial(daemon.measure, "pipeline", load))


def restart(daemon: Daemon, _: int) -> Json:
    daemon.stop(signal.SIGKILL)
    return {"start_s": round(daemon.start(), 3), "anonymous_mib": resting_bytes(daemon) >> 20}


def restart_after_burst(options: Options, queues: int, _: int) -> Json:
    """Fills queues at full speed, and kills the daemon before its background work can catch up."""
    partitions = scaled(options, 400_000)
    shape = {"spread": True, "binary": True, "payload": PAYLOAD, "connections": 8, "seconds": 7200}
    load = {"messages_max": partitions, "partitions": partitions, **shape}
    with running(options) as daemon:
        seconds = sum(daemon.measure("push", {**load, "queue": f"burst{n}"})["seconds"] for n in range(queues))
        return {**restart(daemon, 0), "push_rate": round(queues * partitions / seconds)}


class Scenarios:
    def __init__(self, options: Options, stack: ExitStack) -> None:
        self.options, self.stack = options, stack
        self.partitions = scaled(options, 20_000_000)
        self.cgroup = stack.enter_context(memory_cgroup(LIMIT))
        # combload lists the pushed ids in 700 MB. On the daemon's disk, their writeback would stall every fsync.
        self.ledger = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))) / "ledger"

    def limit(self, daemon: Daemon, page_cache: bool = False) -> float:
        """Restarts a daemon under the limit, which includes the page cache unless that is allowed."""
        daemon.stop(signal.SIGKILL)
        if page_cache:
            return daemon.start({"COMB_MEMORY_LIMIT": str(LIMIT)})
        daemon.evict_page_cache()
        return daemon.start(cgroup=self.cgroup)

    @contextmanager
    def filled(self, partitions: int) -> Iterator[Daemon]:
        with running(self.options) as daemon:
            fill(daemon, partitions)
            yield daemon

    @cached_property
    def large(self) -> tuple[Daemon, Json]:
        daemon = self.stack.enter_context(running(self.options))
        self.limit(daemon)
        return daemon, fill(daemon, self.partitions, ledger=self.ledger)

    @cached_property
    def resident(self) -> Daemon:
        """With enough memory and no restart, every partition stays in memory."""
        daemon = self.stack.enter_context(self.filled(self.partitions))
        # The new group's scan of all partitions would slow the baseline down and flatter the ratio.
        daemon.pop("load", "recent", "new")
        daemon.settle(timeout=180)
        return daemon

    def capacity(self) -> list[Json]:
        daemon, pushed = self.large
        start = round(self.limit(daemon), 2)
        shape = {"ledger": self.ledger, "seconds": 7200}
        drained = probed(daemon, partial(daemon.drain, ["all"], pushed["messages"], **shape))
        return [{"pushed": {**pushed, "start_s": start}, "drained": drained}]

    def start(self) -> list[Json]:
        few = scaled(self.options, 400_000)
        with self.filled(few) as small, self.filled(10 * few) as large:
            return interleave(self.options.rounds, baseline=partial(restart, small), measured=partial(restart, large))

    def burst(self) -> list[Json]:
        one, ten = (partial(restart_after_burst, self.options, queues) for queues in (1, 10))
        return interleave(self.options.rounds, baseline=one, measured=ten)

    def compare(self, baseline: Daemon, partitions: int, page_cache: bool = False) -> list[Json]:
        measured = self.large[0]
        self.limit(measured, page_cache)
        if page_cache:
            for table in (measured.home / "data").rglob("*.tab"):
                # A merge can remove it meanwhile.
                with suppress(FileNotFoundError), table.open("rb") as file:
                    while file.read(1 << 20):
                        pass
        return interleave(
            self.options.rounds,
            baseline=partial(pipeline, baseline, partitions),
            measured=partial(pipeline, measured, partitions),
        )

    def active(self) -> list[Json]:
        with self.filled(10_000) as alone:
            self.limit(alone, page_cache=True)
            return self.compare(alone, 10_000, page_cache=True)

    def random(self) -> list[Json]:
        return self.compare(self.resident, self.partitions, page_cache=True)

    def uncached(self) -> list[Json]:
        return self.compare(self.resident, self.partitions)


def cells(rounds: list[Json]) -> list[str]:
    if "pushed" in rounds[0]:
        samples = pushed, drained = list(rounds[0].values())
        figures = ["", f"{pushed['rate']:,} msg/s, {pushed['start_s']} s, {drained['rate']:,} msg/s", ""]
    else:
        samples = [pair["measured"] for pair in rounds]
        key, unit = ("rate", "{:,.0f} msg/s") if "rate" in samples[0] else ("start_s", "{:.2f} s")
        medians = (statistics.median(pair[side][key] for pair in rounds) for side in ("baseline", "measured"))
        ratios = [pair["measured"][key] / pair["baseline"][key] for pair in rounds]
        figures = [*map(unit.format, medians), median_range(ratios)]
    other = [sample["other_p99_ms"] for sample in samples if "other_p99_ms" in sample]
    return [*figures, f"{max(sample['anonymous_mib'] for sample in samples):,}", f"{max(other):.0f}" if other else ""]


BENCHMARK = Benchmark(
    "partitions",
    {
        "start": "start after SIGKILL, no limit: 4 million partitions against 400,000",
        "burst": "the same directly after pushes at full speed",
        "capacity": "20 million in a cgroup: push, start after SIGKILL, checked drain (one run)",
        "active": "10,000 active among 20 million, against 10,000 alone",
        "random": "random over 20 million, tables in the page cache, against all in memory",
        "uncached": "the same in the cgroup, which also limits the page cache",
    },
    ("baseline", "measured", "ratio (range)", "anonymous MiB", "other queue's highest p99, ms"),
    cells,
)

if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=5.0, rounds=5).parse_args()
    with ExitStack() as resources:
        scenarios = Scenarios(arguments, resources)
        BENCHMARK.run(arguments, lambda name: getattr(scenarios, name)())
