"""Memory and partitions while 5 million jobs pass through a queue with `autoPartitions: "each"`.

The daemon has its default settings, and the queue keeps finished jobs for a minute. Jobs have random ids, and are pushed and
consumed in turns of 50,000, at up to 10,000 a second. Each column has the rate and the highest values during one fifth of the jobs.
"""

import time
import uuid
from functools import partial

from harness import Benchmark, Json, Options, running, scaled

JOBS, RATE, TURN, REQUEST, PARTS = 5_000_000, 10_000, 50_000, 1000, 5
OPTIONS = {"autoPartitions": "each", "retentionEnabled": True, "completedRetentionSeconds": 60}


def measure(options: Options, _: str) -> list[Json]:
    turns, samples = max(PARTS, scaled(options, JOBS) // TURN), []
    with running(options) as daemon:
        daemon.call("POST", "/api/v1/configure", {"queue": "load", "options": OPTIONS})
        for _turn in range(turns):
            began = time.monotonic()
            for _request in range(TURN // REQUEST):
                items = [{"queue": "load", "transactionId": uuid.uuid4().hex, "payload": job} for job in range(REQUEST)]
                daemon.call("POST", "/api/v1/push", {"items": items})
            done = daemon.load("drain", group="pool", claim=64, batch=64, connections=4, seconds=3600)["messages"]
            if done != TURN:
                raise daemon.failure(f"the consumers finished {done} of {TURN} jobs")
            partitions, memory = daemon.metric("partitions"), daemon.metric("memory_anonymous_bytes") / 2**20
            time.sleep(max(0, began + TURN / RATE - time.monotonic()))
            samples.append((partitions, memory, time.monotonic() - began))
    parts = [samples[turns * part // PARTS : turns * (part + 1) // PARTS] for part in range(PARTS)]
    return [
        {
            "rate": round(TURN * len(part) / sum(it[2] for it in part)),
            "partitions": max(it[0] for it in part),
            "MiB": round(max(it[1] for it in part)),
        }
        for part in parts
    ]


BENCHMARK = Benchmark(
    "jobs",
    {"each": "jobs/s; partitions; MiB"},
    [f"million {part + 1}" for part in range(PARTS)],
    lambda parts: [f"{part['rate']:,}; {part['partitions']:,.0f}; {part['MiB']}" for part in parts],
)

if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=1.0, rounds=1).parse_args()
    BENCHMARK.run(arguments, partial(measure, arguments))
