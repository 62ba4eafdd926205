"""Drain and push throughput with a backlog over many partitions, relative to a baseline in the same round.

A backlog is written once and read by fresh consumer groups. Needs 15 GB of disk space. The cold scenarios need
permission to create a memory cgroup.

Binary pushes of 100 fill consecutive partitions; random and Zipf keys remove that locality. Pops take up to 500 messages
from 64 partitions, and a round includes the group's registration, except with a contract or three groups. The baseline is
a warm backlog of 300,000 messages, or pushes to one partition. A deeper backlog fills pops better, so ratios can exceed 1.
The first round on a new backlog reads from disk, and later ones from the page cache.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count

from harness import (
    PAIRED_COLUMNS,
    Benchmark,
    BenchmarkError,
    Daemon,
    Json,
    Options,
    interleave,
    memory_cgroup,
    paired_cells,
    running,
    scaled,
)

BASELINE_MESSAGES = 300_000
SIZES = {"2m": 2_000_000, "20m": 20_000_000}
PARTITIONS = {"10k": 10_000, "100k": 100_000, "1m": 1_000_000}
INDEX_READS = "COMB_IO_INDEX_READS"


@dataclass(frozen=True)
class Layout:
    """How a backlog is written."""

    partitions: int = 100_000
    batch: int = 100
    zipf: float | None = None


class Backlog:
    """A daemon with a queue of known size."""

    def __init__(self, daemon: Daemon, layout: Layout) -> None:
        self.daemon = daemon
        self.layout = layout
        self.stored = 0
        self.groups = (f"g{number}" for number in count())

    def grow_to(self, messages: int) -> None:
        options, layout = self.daemon.options, self.layout
        missing = scaled(options, messages) - self.stored
        if missing > 0:
            shape = {"batch": layout.batch, "zipf": layout.zipf, "connections": 256 if layout.batch == 1 else 16}
            self.stored += self.daemon.fill(missing, scaled(options, layout.partitions), **shape)
        self.daemon.settle()

    def drain(self, contract: bool = False, **shape: object) -> Json:
        group = next(self.groups)
        if contract:
            self.daemon.call("PUT", f"/api/v1/contracts/load/{group}", {"attempt": "optional"})
        return self.daemon.drain([group], self.stored, reserve=contract, **shape)


class Backlogs:
    """Provides backlogs, keeping the last large one for the next scenario."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.cleanup = ExitStack()
        self.current: Backlog | None = None

    def close(self) -> None:
        self.cleanup.close()
        self.current = None

    def shared(self, layout: Layout, messages: int) -> Backlog:
        """Extends the current backlog if the layout matches. SCENARIOS lists each layout in order of size."""
        if self.current is None or self.current.layout != layout:
            self.close()
            self.current = self.cleanup.enter_context(self.private(layout, messages))
        self.current.grow_to(messages)
        return self.current

    @contextmanager
    def private(self, layout: Layout, messages: int = BASELINE_MESSAGES) -> Iterator[Backlog]:
        with running(self.options) as daemon:
            backlog = Backlog(daemon, layout)
            backlog.grow_to(messages)
            yield backlog

    def baseline(self, layout: Layout, claim: int = 64, contract: bool = False) -> Json:
        """Drains a fresh small backlog. A reused one would age out of the tail cache and flatter the ratio."""
        with self.private(layout) as small:
            return small.drain(claim=claim, contract=contract)

    def measure(self, name: str) -> list[Json]:
        try:
            return SCENARIOS[name][1](self)
        except BenchmarkError:
            self.close()
            raise


def drain(layout: Layout, messages: int, backlogs: Backlogs, claim: int = 64, periods: int = 1) -> list[Json]:
    large = backlogs.shared(layout, messages)
    return interleave(
        backlogs.options.rounds,
        baseline=lambda _: backlogs.baseline(layout, claim=claim),
        measured=lambda _: large.drain(claim=claim, seconds=periods * backlogs.options.seconds),
    )


def drain_cold(layout: Layout, messages: int, backlogs: Backlogs, periods: int = 2) -> list[Json]:
    large = backlogs.shared(layout, messages)
    daemon = large.daemon

    def restart_and_drain(_: int) -> Json:
        daemon.evict_page_cache()
        with memory_cgroup(1 << 30) as cgroup:
            try:
                ready = daemon.start(cgroup=cgroup)
                return {**large.drain(seconds=periods * backlogs.options.seconds), "ready_s": round(ready, 2)}
            finally:
                daemon.stop()

    daemon.stop()
    rounds = interleave(
        backlogs.options.rounds, baseline=lambda _: backlogs.baseline(layout), measured=restart_and_drain
    )
    daemon.start()
    return rounds


def drain_positional(messages: int, backlogs: Backlogs) -> list[Json]:
    large = backlogs.shared(Layout(), messages)

    def restart_and_drain(mode: str, _: int) -> Json:
        large.daemon.stop()
        large.daemon.start({INDEX_READS: mode})
        large.daemon.settle()
        return large.drain()

    large.drain()  # Otherwise the first side would warm the page cache for the second.
    rounds = interleave(
        backlogs.options.rounds,
        baseline=partial(restart_and_drain, "mapped"),
        measured=partial(restart_and_drain, "positional"),
    )
    large.daemon.stop()
    large.daemon.start()
    return rounds


def drain_with_contract(backlogs: Backlogs) -> list[Json]:
    def baseline(_: int) -> Json:
        return backlogs.baseline(Layout(), contract=True)

    backlogs.close()
    with backlogs.private(Layout(), SIZES["2m"]) as large:
        return interleave(backlogs.options.rounds, baseline=baseline, measured=lambda _: large.drain(contract=True))


def drain_at_three_depths(backlogs: Backlogs) -> list[Json]:
    rounds = backlogs.options.rounds

    def prepare(daemon: Daemon, messages: int) -> Callable[[int], Json]:
        """Subscribes one group per round before each third of the backlog is written."""
        backlog, skipped = Backlog(daemon, Layout()), 0
        groups = [[next(backlog.groups) for _ in range(3)] for _ in range(rounds)]
        for third in range(3):
            for names in groups:
                daemon.pop("load", names[third], "new")
            skipped += backlog.stored
            backlog.grow_to(messages * (third + 1) // 3)
        return lambda number: daemon.drain(groups[number], 3 * backlog.stored - skipped)

    backlogs.close()
    with running(backlogs.options) as large, running(backlogs.options) as small:
        return interleave(rounds, measured=prepare(large, SIZES["2m"]), baseline=prepare(small, BASELINE_MESSAGES))


def push_spread(partitions: int, backlogs: Backlogs) -> list[Json]:
    options = backlogs.options
    backlogs.close()
    with running(options) as plain, backlogs.private(Layout(partitions), partitions) as spread:
        plain.settle()
        return interleave(
            options.rounds,
            baseline=lambda _: plain.push(),
            measured=lambda _: spread.daemon.push(spread=True, partitions=scaled(options, partitions)),
        )


def scenarios() -> Iterator[tuple[str, str, Callable[[Backlogs], list[Json]]]]:
    """Name, title and measurement, ordered so that consecutive scenarios share a backlog."""
    for width, partitions in PARTITIONS.items():
        layout = Layout(partitions)
        for size, messages in SIZES.items():
            title = f"drain {messages // 10**6} million, {partitions:,} partitions"
            yield f"drain-{size}-{width}", title, partial(drain, layout, messages)
            if layout == Layout():
                if size == "2m":
                    yield "one-partition", f"{title}, one per pop", partial(drain, layout, messages, claim=1)
                yield f"positional-{size}", f"{title}, positional vs. mapped", partial(drain_positional, messages)
                yield f"cold-{size}", f"{title}, uncached restart in 1 GiB", partial(drain_cold, layout, messages)
    title = "drain 2 million, 100,000 partitions"
    yield "random", f"{title}, uniformly random keys", partial(drain, Layout(zipf=0), SIZES["2m"])
    # With random keys, the first seconds read the whole log from disk.
    deep = "drain 20 million, 100,000 partitions, uniformly random keys"
    yield "random-20m", deep, partial(drain, Layout(zipf=0), SIZES["20m"], periods=6)
    yield "random-cold", f"{deep}, uncached restart in 1 GiB", partial(drain_cold, Layout(zipf=0), SIZES["20m"], periods=6)
    yield "zipf", f"{title}, Zipf keys", partial(drain, Layout(zipf=1), SIZES["2m"])
    yield "single-pushes", f"{title}, written by single pushes", partial(drain, Layout(batch=1), SIZES["2m"])
    yield "three-groups", f"{title}, three groups at different depths", drain_at_three_depths
    yield "contract", f"{title}, with a contract", drain_with_contract
    for width, partitions in PARTITIONS.items():
        yield f"push-{width}", f"spread pushes, {partitions:,} partitions", partial(push_spread, partitions)


SCENARIOS = {name: (title, measure) for name, title, measure in scenarios()}
BENCHMARK = Benchmark("backlog", {name: title for name, title, _ in scenarios()}, PAIRED_COLUMNS, paired_cells)

if __name__ == "__main__":
    with closing(Backlogs(BENCHMARK.parser(__doc__, seconds=3.0).parse_args())) as provider:
        BENCHMARK.run(provider.options, provider.measure)
