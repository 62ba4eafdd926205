"""Consumers catch up after an outage and a daemon crash, while producers continue.

Producers write 40,000 messages/s over 100,000 partitions. Consumers pause for --seconds; near the end of the pause the
daemon is killed and restarted. Fails if a message is lost, duplicated or out of order, if producers fall behind, if
consumers need longer than the pause to catch up, or if resident memory reaches 1 GiB.
"""

import signal
import statistics
import sys
import time

from harness import Benchmark, Json, Options, memory_cell, running, scaled

MESSAGES_PER_SECOND = 40_000
BATCH = 100
# combload verifies order per producer and partition. PRODUCERS * BATCH divides the partition count, so each partition
# has a single producer and its entire order is verified.
PRODUCERS = 20
PARTITIONS = 100_000
WARM_UP_SECONDS = 5
CRASH_ERRORS = ("connection_lost", "status_503")
VIOLATIONS = ("lost", "duplicate", "misordered", "misplaced", "changed", "not_caught_up")


def measure_round(options: Options) -> Json:
    pause, rate = options.seconds, scaled(options, MESSAGES_PER_SECOND)
    length = WARM_UP_SECONDS + 2 * pause
    with running(options) as daemon:
        daemon.settle()
        load = daemon.spawn_load(
            "pipeline",
            spread=True,
            partitions=scaled(options, PARTITIONS),
            batch=BATCH,
            rate=rate / BATCH,
            producers=PRODUCERS,
            consumers=16,
            claim=64,
            pop_batch=500,
            pause_after=WARM_UP_SECONDS,
            pause=pause,
            until_caught_up=True,
            seconds=length,
            grace=600,
        )
        time.sleep(WARM_UP_SECONDS + 0.97 * pause)
        daemon.stop(signal.SIGKILL)
        ready = daemon.start()
        report = daemon.finish_load(load, CRASH_ERRORS + VIOLATIONS)
        catch_up = report.get("catch_up_ms", pause * 1000) / 1000
        return {
            "stored": report["stored"],
            "offered_rate": rate,
            "push_rate": round(report["stored"] / (WARM_UP_SECONDS + pause + catch_up)),
            "push_p99_ms": report["push_us"]["p99"] / 1000,
            "backlog": report["backlog_after_pause"],
            "ready_s": round(ready, 2),
            "catch_up_s": catch_up,
            "errors": report["errors"],
            **daemon.peak_memory(),
        }


def violations(rounds: list[Json]) -> list[str]:
    found = []
    for result in rounds:
        found += [f"{kind}: {count:,}" for kind, count in result["errors"].items() if kind in VIOLATIONS]
        if result["push_rate"] < 0.95 * result["offered_rate"]:
            found.append("producers reached less than 95% of their rate")
        if result["resident_mib"] >= 1024:
            found.append("resident memory reached 1 GiB")
    return found


def cells(rounds: list[Json]) -> list[str]:
    digits = {"stored": 0, "push_rate": 0, "backlog": 0, "ready_s": 2, "catch_up_s": 1}
    medians = [f"{statistics.median(result[key] for result in rounds):,.{digits[key]}f}" for key in digits]
    return [*medians, memory_cell(rounds), "; ".join(violations(rounds)) or "none"]


BENCHMARK = Benchmark(
    "catchup",
    {"outage": "consumer outage and SIGKILL"},
    ("messages", "pushed, msg/s", "backlog", "restart, s", "catch-up, s", "peak MiB", "violations"),
    cells,
)


def main() -> None:
    options = BENCHMARK.parser(__doc__, seconds=180.0, rounds=1).parse_args()
    rounds: list[Json] = []

    def measure(_: str) -> list[Json]:
        rounds.extend(measure_round(options) for _ in range(options.rounds))
        return rounds

    BENCHMARK.run(options, measure)
    if found := violations(rounds):
        sys.exit(f"failed: {'; '.join(found)}")


if __name__ == "__main__":
    main()
