"""Jobs per second of 32 workers whose jobs take 100 ms and were pushed without a partition. The maximum is 320.

Each worker pops one message with a long poll, sleeps and acknowledges it, on a new connection for each request.
"""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from harness import Benchmark, Daemon, Json, Options, median_range, running

WORKERS = 32
JOB_SECONDS = 0.1
POSTPONED = 10_000
# The option, and the number of jobs that wait for an hour.
SCENARIOS: dict[str, tuple[object, int]] = {
    "off": (0, 0),
    "few": (64, 0),
    "many": (1024, 0),
    "each": ("each", POSTPONED),
}


def work(daemon: Daemon, deadline: float) -> list[tuple[float, int]]:
    """Returns the completion time and the number of each job."""
    done = []
    while time.monotonic() < deadline:
        for message in daemon.pop("jobs", "pool", query="batch=1&wait=true&timeout=500"):
            time.sleep(JOB_SECONDS)
            ack = {key: message[key] for key in ("transactionId", "partitionId", "leaseId", "consumerGroup")}
            if not daemon.call("POST", "/api/v1/ack", {**ack, "status": "completed"})[0]["success"]:
                raise daemon.failure("an ack was rejected")
            done.append((time.monotonic(), message["data"]))
    return done


def postpone(daemon: Daemon, jobs: int) -> None:
    daemon.call("POST", "/api/v1/push", {"items": [{"queue": "jobs", "payload": -1}] * jobs})
    while messages := daemon.pop("jobs", "pool", query="batch=64"):
        keys, later = ("transactionId", "partitionId", "leaseId"), {"status": "retry", "retryAfterMs": 3_600_000}
        acks = [{key: message[key] for key in keys} | later for message in messages]
        results = daemon.call("POST", "/api/v1/ack/batch", {"consumerGroup": "pool", "acknowledgments": acks})
        jobs -= sum(result["success"] for result in results)
    if jobs:
        raise daemon.failure(f"{jobs} jobs were not postponed")


def measure_round(options: Options, partitions: object, postponed: int) -> Json:
    """Pushes the jobs that fit in --seconds. Workers get 25% longer, so that the uneven end of the backlog counts."""
    jobs = round(options.seconds * WORKERS / JOB_SECONDS)
    with running(options) as daemon, ThreadPoolExecutor(WORKERS) as threads:
        daemon.call("POST", "/api/v1/configure", {"queue": "jobs", "options": {"autoPartitions": partitions}})
        if postponed:
            postpone(daemon, postponed)
        daemon.call("POST", "/api/v1/push", {"items": [{"queue": "jobs", "payload": job} for job in range(jobs)]})
        began = time.monotonic()
        results = threads.map(partial(work, daemon), [began + 1.25 * options.seconds] * WORKERS)
        done = [job for result in results for job in result]
        if len({number for _, number in done}) != len(done):
            raise daemon.failure("a job was delivered twice")
    return {"jobs": len(done), "rate": round(len(done) / (max(done)[0] - began), 1)}


def measure(options: Options, name: str) -> list[Json]:
    return [measure_round(options, *SCENARIOS[name]) for _ in range(options.rounds)]


BENCHMARK = Benchmark(
    "pool",
    {
        name: f"`autoPartitions: {json.dumps(option)}`" + (f", beside {postponed:,} postponed jobs" if postponed else "")
        for name, (option, postponed) in SCENARIOS.items()
    },
    ("jobs/s",),
    lambda rounds: [median_range([each["rate"] for each in rounds], 0)],
)

if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=8.0, rounds=2).parse_args()
    BENCHMARK.run(arguments, partial(measure, arguments))
