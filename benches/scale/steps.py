"""CPU time of the longest step of the storage thread, during which no other request is served.

The daemon runs with the log filter `comb::steps=debug`, which logs each step of 2 ms or more with its longest part.
Its field `running_us` leaves out most of a pause by the host of a virtual machine, which `cpu_us` can include.
Meanwhile another queue receives 1,000 single pushes per second, whose p99 is taken for every ten seconds. The benchmark itself
overwrites and syncs 4 KiB on the same disk every 20 ms, which shows the stalls of the disk.

`sustained` pushes, pops and acks 50,000 messages per second for --seconds, with random ids and retention.
`partitions` pushes one message to each of 4 million partitions, reads the status, drains them and deletes the queue.
"""

import json
import os
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from harness import Benchmark, Daemon, Json, Options, running, scaled

from scale.stalls import samples_through, start_probe, window

RATE, BATCH = 50_000, 100
WINDOW_SECONDS = 10
RETENTION_SECONDS = 20
SETTINGS = {"COMB_LOG_FILTER": "warn,comb::steps=debug", "COMB_LOG_JSON": "true"}
REPORTS = ("/api/v1/status", "/api/v1/resources/queues", "/api/v1/consumer-groups", "/api/v1/resources/overview")


def sustained(daemon: Daemon) -> None:
    limits = {"retentionEnabled": True, "completedRetentionSeconds": RETENTION_SECONDS}
    daemon.call("POST", "/api/v1/configure", {"queue": "load", "options": limits})
    rate = scaled(daemon.options, RATE) / BATCH
    shape = {"partitions": 64, "batch": BATCH, "pop_batch": 500, "ahead": round(10 * rate) + 1, "grace": 120}
    daemon.load("pipeline", rate=rate, seconds=daemon.options.seconds, **shape)
    if not daemon.metric("compaction_moved_ids_total"):
        raise daemon.failure("nothing was compacted, so retention was not measured; raise --seconds")


def many_partitions(daemon: Daemon) -> None:
    partitions = scaled(daemon.options, 4_000_000)
    stored = daemon.fill(partitions, partitions, payload=80, connections=8)
    for path in REPORTS:
        daemon.call("GET", path)
    daemon.drain(["all"], stored, seconds=7200)
    daemon.call("DELETE", "/api/v1/resources/queues/load")
    daemon.settle(timeout=120)


def longest_steps(daemon: Daemon, field: str) -> Json:
    """For each part that has been the longest of a step: the highest `field` of such a step, in milliseconds."""
    longest: Json = {}
    for line in (daemon.home / "log").read_text().splitlines():
        if '"long storage step"' in line:
            entry = json.loads(line)
            step = entry.get("fields", entry)
            part = step["part"].rpartition("::")[2]
            longest[part] = max(longest.get(part, 0), step[field] / 1000)
    return dict(sorted(longest.items(), key=lambda item: -item[1]))


@contextmanager
def timed_syncs(path: Path) -> Iterator[list[tuple[float, float]]]:
    """A growing list with the start and the milliseconds of each write and its fsync."""
    syncs, ended = list[tuple[float, float]](), threading.Event()

    def repeat(descriptor: int) -> None:
        while not ended.wait(0.02):
            began = time.time()
            os.pwrite(descriptor, bytes(4096), 0)
            os.fdatasync(descriptor)
            syncs.append((began, round(1000 * (time.time() - began), 1)))

    with path.open("wb") as file, ThreadPoolExecutor() as pool:
        syncing = pool.submit(repeat, file.fileno())
        try:
            yield syncs
        finally:
            ended.set()
            syncing.result()


def measure(options: Options, load: Callable[[Daemon], None]) -> Json:
    with running(options) as daemon:
        daemon.stop()
        daemon.start(SETTINGS | {"COMB_LOG_RETENTION_SWEEP_MS": str(RETENTION_SECONDS * 1000)})
        probe, path = start_probe(daemon)
        start = time.time()
        with timed_syncs(daemon.home / "sync") as syncs:
            load(daemon)
        end = time.time()
        samples = samples_through(path, end)
        probe.terminate()
        probe.communicate()
        starts = [start + WINDOW_SECONDS * number for number in range(max(1, int(end - start) // WINDOW_SECONDS))]
        p99s = [window(samples, first, first + WINDOW_SECONDS)["p99_ms"] for first in starts]
        slowest = [max((ms for at, ms in syncs if 0 <= at - first < WINDOW_SECONDS), default=0) for first in starts]
        steps = {"steps_ms": longest_steps(daemon, "cpu_us"), "running_ms": longest_steps(daemon, "running_us")}
        return {"seconds": round(end - start), **steps, "p99_ms": p99s, "sync_ms": slowest}


def cells(rounds: list[Json]) -> list[str]:
    def longest(field: str) -> str:
        steps = [(ms, part) for each in rounds for part, ms in each[field].items()]
        return f"{max(steps)[0]:.1f} ({max(steps)[1]})" if steps else "under 2"

    p99s = [p99 for each in rounds for p99 in each["p99_ms"]]
    worst = max(zip(p99s, (ms for each in rounds for ms in each["sync_ms"]), strict=True))
    return [longest("steps_ms"), longest("running_ms"), *(f"{ms:.1f}" for ms in (statistics.median(p99s), *worst))]


SCENARIOS = {
    "sustained": ("50,000 messages a second with retention", sustained),
    "partitions": ("fill, drain and delete 4 million partitions", many_partitions),
}
BENCHMARK = Benchmark(
    "steps",
    {name: title for name, (title, _) in SCENARIOS.items()},
    (
        "longest step, CPU ms",
        "without pauses of the host, at most",
        "median p99, ms",
        "worst p99, ms",
        "the benchmark's slowest fsync at that time, ms",
    ),
    cells,
)

if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=1200.0, rounds=1).parse_args()
    run = partial(measure, arguments)
    BENCHMARK.run(arguments, lambda name: [run(SCENARIOS[name][1]) for _ in range(arguments.rounds)])
