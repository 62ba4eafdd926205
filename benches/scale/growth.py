"""Throughput when messages, partitions, groups, parked polls and ledger operations grow together.

A medium and a large daemon are compared with a small one in interleaved rounds. The load runs on the queue that grew.
To find the cause of a slowdown, let only some dimensions grow with --curves.

The large drain needs six times as many leases per message, and both loads pay for lookups in the ready lists (ADR 18).
"""

import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from harness import (
    PAIRED_COLUMNS,
    Benchmark,
    Daemon,
    Json,
    interleave,
    paired_cells,
    positive,
    running,
    scaled,
    selection,
)

LEVELS = ("small", "medium", "large")
CURVES = {
    "stored": (300_000, 2_000_000, 5_000_000),
    "partitions": (10_000, 100_000, 1_000_000),
    "groups": (1, 3, 10),
    "polls": (10, 1000, 10_000),
    "operations": (1000, 100_000, 500_000),
    "payload": (256, 1024, 4096),
}
# Larger payloads measure the disk's bandwidth, so they are opt-in.
DEFAULT_CURVES = "stored,partitions,groups,polls,operations"
# Drains come first because pushes enlarge the backlog.
LOADS = {"drain": "drain", "push": "single pushes, 64 connections"}


class Grown:
    """A daemon with the selected dimensions at one level and the others at the smallest."""

    def __init__(self, daemon: Daemon, level: str) -> None:
        options = daemon.options
        size = {name: sizes[LEVELS.index(level) if name in options.curves else 0] for name, sizes in CURVES.items()}
        self.daemon = daemon
        self.partitions = scaled(options, size["partitions"])
        self.polls = scaled(options, size["polls"])
        self.payload = size["payload"]
        daemon.call("PUT", "/api/v1/contracts/proven/ledger", {"attempt": "optional"})
        daemon.fill(scaled(options, size["operations"]), 64, queue="proven", spread=False, payload=16)
        daemon.load("drain", queue="proven", group="ledger", reserve=True)
        self.stored = daemon.fill(scaled(options, size["stored"]), self.partitions, payload=self.payload)
        for number in range(size["groups"]):
            daemon.pop("load", f"idle{number}", query="batch=1&autoAck=true")
        daemon.settle(options.rest)

    @contextmanager
    def parked_polls(self) -> Iterator[None]:
        """Long polls expire after a minute, so each measurement parks its own."""
        request = b"GET /api/v1/pop/queue/idle?wait=true&timeout=60000 HTTP/1.1\r\nhost: localhost\r\n\r\n"
        with ExitStack() as connections:
            for _ in range(self.polls):
                connections.enter_context(socket.create_connection(("127.0.0.1", self.daemon.port))).sendall(request)
            self.daemon.settle()
            yield
        self.daemon.settle()

    def measure(self, load: str, number: int) -> Json:
        with self.parked_polls():
            if load == "drain":
                return self.daemon.drain([f"g{number}"], self.stored)
            return self.daemon.push(batch=1, connections=64, partitions=self.partitions, zipf=0, payload=self.payload)


BENCHMARK = Benchmark(
    "growth",
    {f"{level}-{load}": f"{level}: {title}" for level in LEVELS[1:] for load, title in LOADS.items()},
    PAIRED_COLUMNS,
    paired_cells,
)


def main() -> None:
    parser = BENCHMARK.parser(__doc__, seconds=2.0)
    add = parser.add_argument
    add("--curves", type=selection(CURVES), default=DEFAULT_CURVES, help=f"dimensions that grow: {', '.join(CURVES)}")
    add("--rest", type=float, default=10.0, help="maximum seconds to wait for background work after growing")
    add("--most", dest="scale", type=positive(float), help="alias of --scale")
    options = parser.parse_args()
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    grown: dict[str, Grown] = {}
    with ExitStack() as cleanup:

        def measure(name: str) -> list[Json]:
            level, load = name.split("-")
            if level not in grown:
                cleanup.close()
                grown.update({each: Grown(cleanup.enter_context(running(options)), each) for each in (level, "small")})
            small, large = (partial(grown[each].measure, load) for each in ("small", level))
            return interleave(options.rounds, baseline=small, measured=large)

        BENCHMARK.run(options, measure, curves=",".join(options.curves))


if __name__ == "__main__":
    main()
