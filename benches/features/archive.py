"""Push throughput with a directory archive on the same disk, paired with the same load without an archive.

Every measurement uses a fresh daemon. The time that the archive needs to catch up after the load is added to the
measurement, less one upload interval, so an archive that falls behind lowers the rate.
"""

import time

from harness import COST_COLUMNS, Benchmark, Daemon, Json, Options, interleave, cost_cells, running

WARM_UP_SECONDS = 0.3
INTERVAL_SECONDS = 0.5
BATCHED = {"batch": 100, "connections": 16}

# The title, the load and further settings of the daemon.
SCENARIOS: dict[str, tuple[str, Json, dict[str, str]]] = {
    "single": ("single pushes, 64 connections", {"batch": 1, "connections": 64}, {}),
    "batched": ("batches of 100", BATCHED, {}),
    "snapshots": ("batches of 100, during snapshots", BATCHED, {"COMB_ARCHIVE_SNAPSHOT_INTERVAL_SECONDS": "1"}),
}

BENCHMARK = Benchmark("archive", {name: case[0] for name, case in SCENARIOS.items()}, COST_COLUMNS, cost_cells)


def catch_up(daemon: Daemon) -> float:
    """Waits until every commit is archived, and returns the seconds that this took."""
    began = time.monotonic()
    while (archive := daemon.call("GET", "/health")["archive"]) and archive["lagSeconds"] > 0:
        if archive["error"] or time.monotonic() - began > 120:
            raise daemon.failure(f"the archive does not catch up: {archive}")
        time.sleep(0.01)
    return time.monotonic() - began


def measure(options: Options, load: Json, settings: dict[str, str]) -> list[Json]:
    def side(has_archive: bool) -> Json:
        with running(options) as daemon:
            daemon.stop()
            daemon.start({"COMB_ARCHIVE_URL": str(daemon.home / "archive"), **settings} if has_archive else {})
            if has_archive and not daemon.call("GET", "/health").get("archive"):
                raise daemon.failure("this build does not archive")
            daemon.push(**load, seconds=WARM_UP_SECONDS)
            catch_up(daemon)
            sample = daemon.measure("push", {**load, "seconds": options.seconds})
            behind = catch_up(daemon)
            rate = sample["messages"] / (sample["seconds"] + max(0, behind - INTERVAL_SECONDS))
            return {**sample, "rate": round(rate), "catch_up_s": round(behind, 2)}

    return interleave(options.rounds, baseline=lambda _: side(False), measured=lambda _: side(True))


if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=3.0, rounds=5).parse_args()
    BENCHMARK.run(arguments, lambda name: measure(arguments, *SCENARIOS[name][1:]))
