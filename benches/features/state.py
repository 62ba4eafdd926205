"""Key-value puts and transactions on 64 connections, paired with single pushes or with the broker on PostgreSQL.

The `*-queen` scenarios need that broker; `benches/run.py compare --install --peers 'queen*'` installs it.

Puts have random keys of 16 bytes and values of 256; transactions overwrite one of 256 keys. Pops count towards the rate,
but not towards p99. Queen's rate limits are lifted.
"""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Protocol

from compare import peers
from harness import (
    PAIRED_COLUMNS,
    Benchmark,
    BenchmarkError,
    Json,
    Options,
    flags,
    interleave,
    paired_cells,
    running,
    scaled,
)

CONNECTIONS = 64
PARTITIONS = 256
WARM_UP_SECONDS = 0.5


class Load(Protocol):
    """Runs combload against one broker and returns its report."""

    def __call__(self, subcommand: str, **values: object) -> Json: ...


# Prepares a broker, using a name of its own, and returns the subcommand and flags to measure.
Shape = Callable[[Options, Load, str], tuple[str, Json]]


def pushes(_options: Options, load: Load, name: str) -> tuple[str, Json]:
    shape = {"queue": name, "batch": 1, "partitions": CONNECTIONS}
    load("push", **shape, connections=CONNECTIONS, seconds=WARM_UP_SECONDS)
    return "push", shape


def puts(_options: Options, load: Load, name: str, keys: int | None = None) -> tuple[str, Json]:
    load("put", namespace=name if keys else f"{name}.warm", keys=keys, connections=CONNECTIONS, seconds=WARM_UP_SECONDS)
    return "put", {"namespace": name, "keys": keys}


def transactions(options: Options, load: Load, name: str, batch: int) -> tuple[str, Json]:
    """Sizes the backlog from a warm-up, which leaves no message leased."""

    def fill(messages: float, batch: int) -> None:
        load("push", queue=name, partitions=PARTITIONS, batch=batch, messages_max=round(messages), seconds=600)

    fill(scaled(options, 4 * PARTITIONS), 4)
    rate = load("transact", queue=name, batch=batch, connections=CONNECTIONS)["messages_per_s"]
    fill(max(scaled(options, 100 * PARTITIONS), 6 * rate * options.seconds), 100)
    return "transact", {"queue": name, "batch": batch}


# The title, the measured shape, and Comb's baseline shape. Without one, the baseline is the other broker.
SCENARIOS: dict[str, tuple[str, Shape, Shape | None]] = {
    "put-new": ("puts of new keys, against single pushes", puts, pushes),
    "put-existing": ("puts over 10,000 keys, against single pushes", partial(puts, keys=10_000), pushes),
    "put-queen": ("puts of new keys, against queen on PostgreSQL", puts, None),
    "transaction-queen": ("ack + push + put, pops of 10, against queen", partial(transactions, batch=10), None),
    "pop-transaction-queen": ("ack + push + put, pops of 1, against queen", partial(transactions, batch=1), None),
}


def on_comb(options: Options, shape: Shape, number: int) -> Json:
    with running(options) as daemon:
        subcommand, values = shape(options, daemon.load, f"round{number}")
        daemon.settle()
        return daemon.measure(subcommand, {**values, "connections": CONNECTIONS, "seconds": options.seconds})


def on_queen(options: Options, load: Load, shape: Shape, number: int) -> Json:
    subcommand, values = shape(options, load, f"round{number}")
    report = load(subcommand, **values, connections=CONNECTIONS, seconds=options.seconds)
    if not report["messages"]:
        raise BenchmarkError("queen completed no request; raise --seconds")
    return {"rate": report["messages_per_s"], "p99_ms": report["latency_us"]["p99"] / 1000}


@contextmanager
def queen(options: Options) -> Iterator[Load]:
    """The broker on PostgreSQL, configured as in the comparison."""
    if missing := peers.missing(peers.Queen, options):
        raise BenchmarkError(f"missing {', '.join(missing)}; see --help")
    with (
        tempfile.TemporaryDirectory(prefix="comb-bench-", dir=options.data) as home,
        peers.Queen(home, options) as peer,
    ):

        def load(subcommand: str, **values: object) -> Json:
            return dict(peer.run(subcommand, *flags(values)))

        yield load


def measure(options: Options, name: str) -> list[Json]:
    _, shape, baseline = SCENARIOS[name]
    measured = partial(on_comb, options, shape)
    if baseline:
        return interleave(options.rounds, baseline=partial(on_comb, options, baseline), measured=measured)
    with queen(options) as load:
        return interleave(options.rounds, baseline=partial(on_queen, options, load, shape), measured=measured)


BENCHMARK = Benchmark(
    "state",
    {name: title for name, (title, *_) in SCENARIOS.items()},
    [column.replace("msg/s", "per second") for column in PAIRED_COLUMNS],
    paired_cells,
)

if __name__ == "__main__":
    parser = BENCHMARK.parser(__doc__, seconds=1.5)
    parser.add_argument("--queen", default="queen", help="program of queen-engine")
    arguments = parser.parse_args()
    BENCHMARK.run(arguments, partial(measure, arguments))
