"""Queue throughput and the daemon's user time, paired with those of another build. Every measurement uses a fresh daemon.

The last two scenarios are not among the loads from which profile-guided optimization learns.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path

from features.security import BATCHED, SINGLE, WARM_UP_SECONDS
from harness import (
    PAIRED_COLUMNS,
    Benchmark,
    Daemon,
    Json,
    Options,
    interleave,
    median_range,
    paired_cells,
    provenance,
    running,
    scaled,
)


def push(shape: Json, daemon: Daemon) -> Json:
    daemon.load("push", **shape, seconds=WARM_UP_SECONDS)
    return daemon.measure("push", {**shape, "seconds": daemon.options.seconds})


def drain(batch: int, daemon: Daemon) -> Json:
    daemon.fill(scaled(daemon.options, round(30_000 * batch * daemon.options.seconds)), 64, spread=False)
    daemon.settle()
    return daemon.measure("drain", {"batch": batch, "seconds": daemon.options.seconds})


def fan_out(daemon: Daemon) -> Json:
    seconds = daemon.options.seconds
    daemon.fill(scaled(daemon.options, round(100_000 * seconds)), 1000)
    daemon.settle()
    shape = {"claim": 16, "batch": 200, "connections": 4, "seconds": seconds}
    return daemon.measure("drain", *({"group": f"g{number}", **shape} for number in range(4)))


def cells(rounds: list[Json]) -> list[str]:
    def user(sample: Json) -> float:
        return float(sample["daemon_user_s"] / sample["messages"])

    return [*paired_cells(rounds), median_range([user(each["measured"]) / user(each["baseline"]) for each in rounds])]


SCENARIOS: dict[str, tuple[str, Callable[[Daemon], Json]]] = {
    "single": ("single pushes, 64 connections", partial(push, SINGLE)),
    "batched": ("push batches of 100", partial(push, BATCHED)),
    "drain-single": ("pop and ack single messages", partial(drain, 1)),
    "drain": ("pop and ack batches of 10", partial(drain, 10)),
    "large": ("push batches of 4 messages of 16 KiB", partial(push, {"batch": 4, "payload": 16_384})),
    "fan-out": ("four groups pop and ack 16 partitions at a time", fan_out),
}


def measure(earlier: Options, current: Options, name: str) -> list[Json]:
    def side(options: Options, _round: int) -> Json:
        with running(options) as daemon:
            return SCENARIOS[name][1](daemon)

    return interleave(current.rounds, baseline=partial(side, earlier), measured=partial(side, current))


TITLES = {name: title for name, (title, _) in SCENARIOS.items()}
BENCHMARK = Benchmark("regression", TITLES, (*PAIRED_COLUMNS, "user time per message, ratio (range)"), cells)

if __name__ == "__main__":
    parser = BENCHMARK.parser(__doc__, seconds=1.0, rounds=5)
    parser.add_argument("--baseline", type=Path, required=True, metavar="DIR", help="the earlier combd and combload")
    parser.add_argument("--baseline-commit", required=True, help="commit that they were built from")
    arguments = parser.parse_args()
    if arguments.out is None:
        parser.error("pass --out FILE: comparisons between builds are not published")
    baseline = Options(**{**vars(arguments), "bin": arguments.baseline, "commit": arguments.baseline_commit})
    commit = provenance(baseline, published=True)["commit"]
    BENCHMARK.run(arguments, partial(measure, baseline, arguments), baseline="DIR", baseline_commit=commit)
