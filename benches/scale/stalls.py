"""Latency of single pushes to one queue while an expensive operation runs on another.

Pushes are due at fixed instants and their latency counts from then, so a stall shows in every push that it delays.
Each round measures a quiet period of --seconds, then the operation.

"During" covers at least 50 ms, so its p99 is near the maximum. "After" is the next second.
"""

import math
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import NamedTuple

from harness import Benchmark, BenchmarkError, Daemon, Json, Options, median_range, running, scaled

PUSHES_PER_SECOND = 1000
CONNECTIONS = 64
# A shorter operation would overlap too few pushes.
MINIMUM_WINDOW_SECONDS = 0.05

# A scenario prepares the daemon, then yields the operation to measure, once per round.
Operations = Iterator[Callable[[], object]]


def concurrently(clients: int, work: Callable[[int], object]) -> None:
    with ThreadPoolExecutor(clients) as pool:
        list(pool.map(work, range(clients)))


def fill_huge_queue(daemon: Daemon) -> None:
    partitions = scaled(daemon.options, 1_000_000)
    daemon.fill(partitions, partitions, batch=1000, connections=4, payload=16)


def await_message(daemon: Daemon, group: str) -> None:
    if not daemon.pop("load", group, query="batch=1&wait=true&timeout=30000"):
        raise BenchmarkError(f"group {group} received no message")


def register_group(daemon: Daemon) -> Operations:
    def register(number: int) -> None:
        daemon.pop("load", f"new{number}", "new")
        await_message(daemon, f"all{number}")

    fill_huge_queue(daemon)
    return (partial(register, number) for number in count())


def push_to_many_groups(daemon: Daemon) -> Operations:
    partitions = scaled(daemon.options, 5000)
    for number in count():
        queue = f"fanout{number}"
        for group in range(1000):
            daemon.pop(queue, f"g{group}")
        yield partial(daemon.fill, partitions, partitions, queue=queue, batch=partitions, connections=1, payload=16)
        daemon.call("DELETE", f"/api/v1/resources/queues/{queue}")


def pop_by_namespace(daemon: Daemon) -> Operations:
    def consume(number: int, client: int) -> None:
        # One group finds a message in every queue; the other finds all queues empty.
        mode = "all" if client % 2 else "new"
        path = f"/api/v1/pop?namespace=shop&consumerGroup={mode}{number}&subscriptionMode={mode}&batch=1&autoAck=true"
        if not daemon.call("GET", path, repeat=25) and mode == "all":
            raise BenchmarkError("a pop by namespace received no message")

    items = [{"queue": f"shop.q{number}", "payload": 0} for number in range(max(50, scaled(daemon.options, 20_000)))]
    for first in range(0, len(items), 1000):
        daemon.call("POST", "/api/v1/push", {"items": items[first : first + 1000]})
    return (partial(concurrently, 4, partial(consume, number)) for number in count())


def evidence_for(message: Json) -> Json:
    return {"resultId": "result", **{key: message["operation"][key] for key in ("ownerToken", "fence")}}


def confirm_wide_operation(daemon: Daemon) -> Operations:
    """In every partition, an ack waits for a message of one shared operation. Confirming it moves all the cursors."""
    partitions = scaled(daemon.options, 6000)  # One operation record holds fewer than 6,900 messages.
    for number in count():
        queue = f"wide{number}"
        daemon.call("PUT", f"/api/v1/contracts/{queue}/g", {"attempt": "optional"})
        items = [
            {"queue": queue, "partition": f"p{partition}", "transactionId": key, "payload": 0}
            for partition in range(partitions)
            for key in ("shared", f"own{partition}")
        ]
        daemon.call("POST", "/api/v1/push", {"items": items})
        shared: list[Json] = []
        pending = 0
        while batch := daemon.pop(queue, "g", query="batch=128&partitions=64&leaseSeconds=3600&reserve=true"):
            shared += [message for message in batch if message["transactionId"] == "shared"]
            acks = [
                {key: message[key] for key in ("transactionId", "partitionId", "leaseId")}
                | {"status": "completed", "evidence": evidence_for(message)}
                for message in batch
                if message["transactionId"] != "shared"
            ]
            results = daemon.call("POST", "/api/v1/ack/batch", {"consumerGroup": "g", "acknowledgments": acks})
            pending += sum(result.get("pending", False) for result in results)
        if pending != partitions:
            raise BenchmarkError(f"expected {partitions} pending acks, found {pending}")
        owner = next(message for message in shared if message["operation"].get("ownerToken"))
        path = f"/api/v1/operations/{owner['operation']['id']}/confirm"
        yield partial(daemon.call, "POST", path, evidence_for(owner))


def ack_repeated_id(daemon: Daemon) -> Operations:
    def acknowledge(group: str, partition: str, _client: int) -> None:
        ack = {"consumerGroup": group, "transactionId": "repeated", "partitionId": partition, "status": "completed"}
        result = daemon.call("POST", "/api/v1/ack", ack, repeat=10)[0]
        if not result["success"]:
            raise BenchmarkError(f"an ack without a lease was rejected\n{result}")

    daemon.call("POST", "/api/v1/configure", {"queue": "load", "options": {"dedupWindowSeconds": 0}})
    # Repeats within a request are always collapsed, so each message needs its own request.
    push = {"items": [{"queue": "load", "transactionId": "repeated", "payload": 0}]}
    concurrently(10, lambda _: daemon.call("POST", "/api/v1/push", push, repeat=scaled(daemon.options, 10_000)))
    for number in count():
        consumed = daemon.pop("load", f"g{number}", query=f"batch={scaled(daemon.options, 10_000)}&autoAck=true")
        yield partial(concurrently, 50, partial(acknowledge, f"g{number}", consumed[0]["partitionId"]))


def rebuild_ready_lists(daemon: Daemon) -> Operations:
    def change_delay(seconds: int) -> None:
        daemon.call("POST", "/api/v1/configure", {"queue": "load", "options": {"delayedProcessing": seconds}})
        for group in "abc":
            await_message(daemon, group)

    fill_huge_queue(daemon)
    change_delay(0)
    return (partial(change_delay, number % 2) for number in count(1))


SCENARIOS: dict[str, tuple[str, Callable[[Daemon], Operations]]] = {
    "register": ("register two groups on 1,000,000 partitions", register_group),
    "groups": ("push to 5,000 partitions of a queue with 1,000 groups", push_to_many_groups),
    "namespace": ("100 pops by namespace over 20,000 queues, four clients", pop_by_namespace),
    "confirm": ("confirm an operation that spans 6,000 partitions", confirm_wide_operation),
    "repeated-id": ("500 acks without a lease of an id stored 100,000 times, 50 clients", ack_repeated_id),
    "rebuild": ("rebuild three ready lists of 1,000,000 partitions", rebuild_ready_lists),
}


class Sample(NamedTuple):
    """One push. Times are in seconds."""

    connection: int
    due: float
    latency: float


def samples_through(path: Path, instant: float) -> list[Sample]:
    """Waits until every push that was due by `instant` has completed; stopping earlier would omit the slowest."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        time.sleep(0.1)
        lines = [line.split() for line in path.read_text().split("\n")[:-1]]
        if any(line[3] != "stored" for line in lines):
            raise BenchmarkError("a push to the other queue failed")
        samples = [Sample(int(line[0]), int(line[1]) / 1e6, int(line[2]) / 1e6) for line in lines]
        if len({sample.connection for sample in samples if sample.due > instant}) == CONNECTIONS:
            return samples
    raise BenchmarkError("pushes to the other queue did not complete within 60 seconds")


def window(samples: list[Sample], start: float, end: float) -> Json:
    """Latency of the pushes that were due in an interval."""
    latencies = sorted(round(sample.latency * 1000, 3) for sample in samples if start <= sample.due <= end)
    p99 = latencies[math.ceil(len(latencies) * 0.99) - 1]
    return {"pushes": len(latencies), "p99_ms": p99, "max_ms": latencies[-1]}


def start_probe(daemon: Daemon) -> tuple[subprocess.Popen[bytes], Path]:
    """Starts the paced pushes. Returns their process and their sample file."""
    path = daemon.home / "samples"
    path.write_text("")
    probe = daemon.spawn_load(
        "push", queue="probe", batch=1, connections=CONNECTIONS, rate=PUSHES_PER_SECOND, seconds=3600, samples=path
    )
    samples_through(path, time.time())
    return probe, path


def measure_round(daemon: Daemon, operation: Callable[[], object]) -> Json:
    daemon.settle()
    probe, path = start_probe(daemon)
    period = max(daemon.options.seconds, MINIMUM_WINDOW_SECONDS)
    # The gap keeps pushes of the quiet period from being delayed by the operation.
    quiet = time.time()
    time.sleep(period + MINIMUM_WINDOW_SECONDS)
    start = time.time()
    operation()
    end = time.time()
    time.sleep(period)
    samples = samples_through(path, end + period)
    probe.terminate()
    probe.communicate()
    return {
        "operation_ms": round((end - start) * 1000, 1),
        "quiet": window(samples, quiet, quiet + period),
        "during": window(samples, start, max(end, start + MINIMUM_WINDOW_SECONDS)),
        "after": window(samples, end, end + period),
    }


def measure(options: Options, name: str) -> list[Json]:
    with running(options) as daemon:
        return [measure_round(daemon, operation) for operation in islice(SCENARIOS[name][1](daemon), options.rounds)]


def cells(rounds: list[Json]) -> list[str]:
    return [
        f"{statistics.median(each['operation_ms'] for each in rounds):,.0f}",
        f"{statistics.median(each['quiet']['p99_ms'] for each in rounds):,.1f}",
        median_range([each["during"]["p99_ms"] for each in rounds], 1),
        median_range([each["during"]["p99_ms"] / each["quiet"]["p99_ms"] for each in rounds], 1),
        *(f"{max(each[period]['max_ms'] for each in rounds):,.1f}" for period in ("during", "after")),
    ]


BENCHMARK = Benchmark(
    "stalls",
    {name: title for name, (title, _) in SCENARIOS.items()},
    ("duration, ms", "quiet p99, ms", "p99 during, ms", "ratio to quiet", "maximum during, ms", "maximum after, ms"),
    cells,
)

if __name__ == "__main__":
    arguments = BENCHMARK.parser(__doc__, seconds=1.0).parse_args()
    BENCHMARK.run(arguments, partial(measure, arguments))
