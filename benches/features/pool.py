"""Jobs per second of 32 workers whose jobs take 100 ms and were pushed without a partition. The maximum is 320.

Each worker pops one message with a long poll, sleeps and acknowledges it, on a new connection for each request.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from harness import Benchmark, Daemon, Json, Options, median_range, running

WORKERS = 32
JOB_SECONDS = 0.1
PARTITIONS = {"off": 0, "few": 64, "many": 1024}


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


def measure_round(options: Options, partitions: int) -> Json:
    """Pushes the jobs that fit in --seconds. Workers get 25% longer, so that the uneven end of the backlog counts."""
    jobs = round(options.seconds * WORKERS / JOB_SECONDS)
    with running(options) as daemon, ThreadPoolExecutor(WORKERS) as threads:
        daemon.call("POST", "/api/v1/configure", {"queue": "jobs", "options": {"autoPartitions": partitions}})
        daemon.call("POST", "/api/v1/push", {"items": [{"queue": "jobs", "payload": job} for job in range(jobs)]})
        began = time.monotonic()
        results = threads.map(partial(work, daemon), [began + 1.25 * options.seconds] * WORKERS)
        done = [job for result in results for job in result]
        if len({number for _, number in done}) != len(done):
            raise daemon.failure("a job was delivered twice")
    return {"jobs": len(done), "rate": round(len(done) / (max(done)[0] - began), 1)}


def measure(options: Options, name: str) -> list[Json]:
    return [measure_round(options, PARTITIONS[name]) for _ in range(options.rounds)]


BENCHMARK = Benchmark(
    "pool",
    {name: f"`autoPartitions: {count}`" for name, count in PARTITIONS.items()},
    ("jobs/s",),
    lambda rounds: [median_range([each["rate"] for each in rounds], 0)],
)

if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=8.0, rounds=2).parse_args()
    BENCHMARK.run(arguments, partial(measure, arguments))
