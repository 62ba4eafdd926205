"""Throughput of a consumer group with a contract, paired with one that has none.

Every measurement drains the whole backlog of a fresh daemon. The pop reserves, and the ack carries the evidence.
"""

from harness import COST_COLUMNS, Benchmark, Json, Options, interleave, cost_cells, running, scaled

# Batch size and number of messages.
SHAPES = {"batch-100": (100, 1_000_000), "batch-10": (10, 200_000), "batch-1": (1, 40_000)}
TITLES = {name: f"pop and ack {batch}, {count:,} messages" for name, (batch, count) in SHAPES.items()}
BENCHMARK = Benchmark("contracts", TITLES, COST_COLUMNS, cost_cells)


def measure(options: Options, batch: int, count: int) -> list[Json]:
    def side(contract: bool) -> Json:
        with running(options) as daemon:
            stored = daemon.fill(scaled(options, count), 64, spread=False)
            if contract:
                daemon.call("PUT", "/api/v1/contracts/load/g", {"attempt": "optional"})
            daemon.settle()
            load = {"group": "g", "batch": batch, "connections": 16, "seconds": options.seconds, "reserve": contract}
            sample = daemon.measure("drain", load)
            if sample["messages"] != stored:
                raise daemon.failure(f"the drain ended after {sample['messages']} of {stored} messages")
            return sample

    return interleave(options.rounds, baseline=lambda _: side(False), measured=lambda _: side(True))


if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=60.0).parse_args()
    BENCHMARK.run(arguments, lambda name: measure(arguments, *SHAPES[name]))
