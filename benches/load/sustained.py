"""Device bytes and storage-thread CPU time per message, while batches of 100 are pushed to a growing log.

Needs about 400 bytes of disk space per message: 25 GB at a million messages per second.

A message takes 313 bytes in the log; the rest is padding, cursors, indexes and metadata.
"""

import os

from harness import Benchmark, Json, Options, device_counts, median_range, running


def measure(options: Options) -> Json:
    os.sync()
    with running(options) as daemon:
        written = device_counts(daemon.home)["device_bytes"]
        sample = daemon.push(batch=100, connections=16)
        return {
            **sample,
            "device_bytes": (device_counts(daemon.home)["device_bytes"] - written) / sample["messages"],
            "storage_us": daemon.storage_seconds() * 1e6 / sample["messages"],
        }


def cells(rounds: list[Json]) -> list[str]:
    columns = [([sample[key] for sample in rounds], digits) for key, digits in DIGITS.items()]
    return [median_range(values, digits) if values[1:] else f"{values[0]:,.{digits}f}" for values, digits in columns]


DIGITS = {"messages": 0, "rate": 0, "device_bytes": 0, "storage_us": 2}
COLUMNS = ("messages", "msg/s", "device bytes per message", "storage thread, µs per message")
BENCHMARK = Benchmark("sustained", {"json": "JSON pushes of 100"}, COLUMNS, cells)

if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=60.0, rounds=1).parse_args()
    BENCHMARK.run(arguments, lambda _: [measure(arguments) for _ in range(arguments.rounds)])
