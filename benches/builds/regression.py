"""Queue throughput, paired with that of an earlier build. Every measurement uses a fresh daemon."""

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
    paired_cells,
    provenance,
    running,
    scaled,
)


def push(shape: Json, daemon: Daemon) -> Json:
    daemon.load("push", **shape, seconds=WARM_UP_SECONDS)
    return daemon.measure("push", {**shape, "seconds": daemon.options.seconds})


def drain(daemon: Daemon) -> Json:
    daemon.fill(scaled(daemon.options, round(300_000 * daemon.options.seconds)), 64, spread=False)
    daemon.settle()
    return daemon.measure("drain", {"batch": 10, "seconds": daemon.options.seconds})


SCENARIOS: dict[str, tuple[str, Callable[[Daemon], Json]]] = {
    "single": ("single pushes, 64 connections", partial(push, SINGLE)),
    "batched": ("push batches of 100", partial(push, BATCHED)),
    "drain": ("pop and ack batches of 10", drain),
}


def measure(earlier: Options, current: Options, name: str) -> list[Json]:
    def side(options: Options, _round: int) -> Json:
        with running(options) as daemon:
            return SCENARIOS[name][1](daemon)

    return interleave(current.rounds, baseline=partial(side, earlier), measured=partial(side, current))


BENCHMARK = Benchmark("regression", {name: case[0] for name, case in SCENARIOS.items()}, PAIRED_COLUMNS, paired_cells)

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
