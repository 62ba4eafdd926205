"""Throughput, latency and rewrites while retention and compaction run.

One queue is pushed and consumed at full speed, and deletes completed messages after 5 seconds. Another receives
20,000 messages per second over 50,000 partitions and keeps them.

`paired` compares this with the same load without retention. Each side first runs unmeasured for half of --seconds,
so that compaction is under way. `long` runs once with retention, for 20 times --seconds, and needs about 30 GB.
"""

import statistics
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from harness import Benchmark, BenchmarkError, Daemon, Json, Options, interleave, median_range, running, scaled

KEPT_PER_SECOND = 20_000
BATCH = 100
REWRITES_MAX = 2
COUNTERS = {
    "compacted": "compaction_moved_messages_total",
    "compacted_ids": "compaction_moved_ids_total",
    "compressed": "compression_rewritten_messages_total",
}


def load(daemon: Daemon, seconds: float) -> Json:
    partitions, rate = scaled(daemon.options, 50_000), scaled(daemon.options, KEPT_PER_SECOND) / BATCH
    cpu = daemon.cpu_seconds()
    keeping = daemon.spawn_load(
        "push", queue="kept", partitions=partitions, spread=True, batch=BATCH, rate=rate, seconds=seconds
    )
    passing = daemon.load("pipeline", queue="passing", partitions=64, seconds=seconds)
    kept = daemon.finish_load(keeping)
    return {
        "rate": round(passing["messages"] / passing["seconds"]),
        "p99_ms": kept["latency_us"]["p99"] / 1000,
        "kept": kept["messages"],
        "daemon_cpu_s": round(daemon.cpu_seconds() - cpu, 2),
    }


def disk_bytes(daemon: Daemon) -> int:
    total = 0
    for path in (daemon.home / "data").rglob("*"):
        with suppress(FileNotFoundError):  # The daemon is still removing files.
            total += path.stat().st_blocks * 512
    return total


def side(options: Options, periods: Sequence[float], retention: bool) -> Json:
    """Speed is that of the last period. Counts cover all periods."""
    with running(options) as daemon:
        daemon.stop()
        daemon.start({"COMB_LOG_RETENTION_SWEEP_MS": "2000"})
        limits = {"retentionEnabled": True, "completedRetentionSeconds": 5} if retention else {}
        daemon.call("POST", "/api/v1/configure", {"queue": "passing", "options": limits})
        samples = [load(daemon, seconds) for seconds in periods]
        return {
            **samples[-1],
            "kept": sum(sample["kept"] for sample in samples),
            **{key: daemon.metric(name) for key, name in COUNTERS.items()},
            "disk_bytes": disk_bytes(daemon),
            **daemon.peak_memory(),
        }


def measure(options: Options, name: str) -> list[Json]:
    if name == "paired":
        run = partial(side, options, [options.seconds / 2, options.seconds])
        return interleave(options.rounds, baseline=lambda _: run(False), measured=lambda _: run(True))
    sample = side(options, [20 * options.seconds], True)
    if not sample["compacted"]:
        raise BenchmarkError("nothing was compacted, so the count means nothing; raise --seconds or lower --scale")
    if sample["compacted"] > REWRITES_MAX * sample["kept"]:
        raise BenchmarkError(f"compaction moved {sample['compacted']:,.0f} messages to keep {sample['kept']:,}")
    return [{"measured": sample}]


def cells(rounds: list[Json]) -> list[str]:
    def median(key: str) -> float:
        return float(statistics.median(each["measured"][key] for each in rounds))

    def ratio(key: str) -> str:
        ratios = [each["measured"][key] / each["baseline"][key] for each in rounds if "baseline" in each]
        return median_range(ratios) if ratios else "–"

    speed = [f"{median('rate'):,.0f}", ratio("rate"), f"{median('p99_ms'):,.1f}", ratio("p99_ms")]
    rewrites = [f"{median(key) / median('kept'):.2f}" for key in ("compacted", "compressed")]
    return [*speed, *rewrites, f"{median('disk_bytes') / 2**30:.1f}"]


COLUMNS = (
    "msg/s",
    "ratio (range)",
    "other queue's p99, ms",
    "ratio (range)",
    "rewrites by compaction",
    "by compression",
    "GiB on disk",
)
TITLES = {"paired": "against the same load without retention", "long": "one run, 20 times as long"}
BENCHMARK = Benchmark("steady", TITLES, COLUMNS, cells)

if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=30.0).parse_args()
    BENCHMARK.run(arguments, partial(measure, arguments))
