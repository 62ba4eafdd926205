"""CPU time of the storage thread per message, paired with that of another build.

One thread makes all decisions, so this time limits a node on a host with many cores. The thread's busy waiting for the
disk is turned off, so that only its work is counted. Every measurement uses a fresh daemon.
"""

import statistics
from collections.abc import Callable
from functools import partial
from pathlib import Path

from harness import Benchmark, Daemon, Json, Options, interleave, median_range, provenance, running, scaled

PARTITIONS = 500_000


def per_message(daemon: Daemon, subcommand: str, **shape: object) -> Json:
    before = daemon.storage_seconds()
    messages = daemon.load(subcommand, seconds=3600, **shape)["messages"]
    return {"messages": messages, "storage_us": round(1e6 * (daemon.storage_seconds() - before) / messages, 3)}


def push(daemon: Daemon) -> Json:
    return per_message(daemon, "push", messages_max=scaled(daemon.options, 1_000_000))


def push_spread(daemon: Daemon) -> Json:
    count = scaled(daemon.options, PARTITIONS)
    return per_message(daemon, "push", messages_max=count, partitions=count, spread=True)


def drain(daemon: Daemon) -> Json:
    push_spread(daemon)
    daemon.settle()
    return per_message(daemon, "drain", claim=64, batch=64)


SCENARIOS: dict[str, tuple[str, Callable[[Daemon], Json]]] = {
    "push": ("push 100 to one partition", push),
    "spread": ("push 100, a new partition each", push_spread),
    "drain": ("pop and ack 64 such partitions", drain),
}


def measure(earlier: Options, current: Options, name: str) -> list[Json]:
    def side(options: Options, _round: int) -> Json:
        with running(options, {"COMB_IO_SPIN_US": "0"}) as daemon:
            return SCENARIOS[name][1](daemon)

    return interleave(current.rounds, baseline=partial(side, earlier), measured=partial(side, current))


def cells(rounds: list[Json]) -> list[str]:
    medians = [statistics.median(each[side]["storage_us"] for each in rounds) for side in ("baseline", "measured")]
    ratios = [each["measured"]["storage_us"] / each["baseline"]["storage_us"] for each in rounds]
    return [*(f"{median:.2f}" for median in medians), median_range(ratios)]


TITLES = {name: title for name, (title, _) in SCENARIOS.items()}
BENCHMARK = Benchmark("ceiling", TITLES, ("baseline, µs", "measured, µs", "ratio (range)"), cells)

if __name__ == "__main__":
    parser = BENCHMARK.parser(__doc__, seconds=1.0)
    parser.add_argument("--baseline", type=Path, required=True, metavar="DIR", help="the earlier combd and combload")
    parser.add_argument("--baseline-commit", required=True, help="commit that they were built from")
    arguments = parser.parse_args()
    baseline = Options(**{**vars(arguments), "bin": arguments.baseline, "commit": arguments.baseline_commit})
    commit = provenance(baseline, published=True)["commit"]
    BENCHMARK.run(arguments, partial(measure, baseline, arguments), baseline="DIR", baseline_commit=commit)
