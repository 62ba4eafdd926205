"""Firing rate of a million timers that are due together, and the latency of pushes to another queue meanwhile.

Each round schedules the timers on a fresh daemon and measures a quiet period of --seconds before they are due.
"""

import math
import statistics
import time
from functools import partial

from harness import Benchmark, BenchmarkError, Daemon, Json, Options, median_range, memory_cell, running, scaled
from scale.stalls import MINIMUM_WINDOW_SECONDS, samples_through, start_probe, window

TIMERS = 1_000_000
PARTITIONS = {"few": 64, "many": 100_000}
FIRING_TIMEOUT_SECONDS = 120


def measure_firing(daemon: Daemon, timers: int, due: int) -> Json:
    _, path = start_probe(daemon)
    time.sleep(max(0, due - time.time()))
    while daemon.call("GET", "/api/v1/timers/load?limit=1")["rows"]:
        if time.time() > due + FIRING_TIMEOUT_SECONDS:
            raise daemon.failure(f"timers were still pending after {FIRING_TIMEOUT_SECONDS} seconds")
        time.sleep(0.02)
    end = max(time.time(), due + MINIMUM_WINDOW_SECONDS)
    samples, memory = samples_through(path, end), daemon.peak_memory()
    if (stored := daemon.call("GET", "/api/v1/resources/queues/load/depth")["pending"]) != timers:
        raise daemon.failure(f"{timers} timers produced {stored} messages")
    quiet_end = due - MINIMUM_WINDOW_SECONDS
    return {
        "rate": round(timers / (end - due)),
        "quiet": window(samples, quiet_end - daemon.options.seconds, quiet_end),
        "during": window(samples, due, end),
        **memory,
    }


def measure(options: Options, name: str) -> list[Json]:
    timers, pause = scaled(options, TIMERS), options.seconds + 0.5
    shape = {"count": timers, "partitions": scaled(options, PARTITIONS[name]), "batch": 256, "connections": 4}
    rounds: list[Json] = []
    # The due time is chosen before scheduling starts. A round that schedules too slowly is repeated with more time.
    allowance = timers / 100_000
    for _ in range(options.rounds + 3):
        with running(options) as daemon:
            daemon.stop()
            daemon.start({"COMB_TIMERS_MEMORY_BYTES": str(4 << 30)})
            due = math.ceil(time.time() + allowance + pause)
            report = daemon.load("schedule", **shape, due_at=due, seconds=3600)
            allowance = 1.4 * report["seconds"]
            if time.time() + pause <= due:
                rounds.append({"scheduled_rate": report["messages_per_s"], **measure_firing(daemon, timers, due)})
        if len(rounds) == options.rounds:
            return rounds
    raise BenchmarkError("scheduling repeatedly ran past the due time; use an idle machine")


def cells(rounds: list[Json]) -> list[str]:
    return [
        f"{statistics.median(each['scheduled_rate'] for each in rounds):,.0f}",
        median_range([each["rate"] for each in rounds], 0),
        *(median_range([each[period]["p99_ms"] for each in rounds], 1) for period in ("quiet", "during")),
        f"{max(each['during']['max_ms'] for each in rounds):,.1f}",
        memory_cell(rounds),
    ]


BENCHMARK = Benchmark(
    "timers",
    {name: f"{TIMERS:,} timers into {partitions:,} partitions" for name, partitions in PARTITIONS.items()},
    ("scheduled/s", "fired/s", "push p99 before, ms", "push p99 during, ms", "maximum during, ms", "peak MiB"),
    cells,
)

if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=1.0, rounds=2).parse_args()
    BENCHMARK.run(arguments, partial(measure, arguments))
