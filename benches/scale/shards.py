"""Throughput, capacity and isolation of four shards, with one queue of 10,000 partitions and the Rust library.

It needs root, mkfs.ext4 and `cargo build --profile dist --package comb-worker --example load`. Payloads have 256 bytes.

The rates compare four shards with one daemon that has no map, under the same load. A cgroup limits each daemon to
--cores, so that one host can stand for four. The daemons count the messages, after a warm-up. "Throttled" is the share
of 10 ms periods in which the least throttled daemon used up its quota; if it is low, the quota was not the limit.

`down` compares the rate of three shards before and after the fourth is killed, while its producers keep retrying.
`disks` gives each daemon an ext4 file system of 64 MiB, stops the load at the first 507, and counts the stored messages.
"""

import json
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from harness import (
    Benchmark,
    BenchmarkError,
    Daemon,
    Json,
    Options,
    cpu_cgroup,
    cpu_seconds,
    interleave,
    median_range,
    positive,
    running,
    scaled,
)

SHARDS = 4
# The load program divides these among its tasks. Each call has one message for each partition of its task.
PARTITIONS = 10_000
BATCH_TASKS = 100
CONSUMERS = 64
BACKLOG = 1_600_000
WARM_UP_SECONDS = 1.5
DISK_BYTES = 64 << 20
SMALL_FILES = {
    "COMB_LOG_SEGMENT_BYTES": "2MiB",
    "COMB_LOG_CURSOR_FILE_BYTES": "512KiB",
    "COMB_LOG_COMPRESSION": "off",
    "COMB_LOG_GROUP_BYTES": "256KiB",
    "COMB_LOG_RESERVE_BYTES": "4MiB",
}
TITLES = {
    "batches": "four shards against one: pushes in batches of 100, msg/s",
    "single": "four shards against one: single pushes from 10,000 tasks, msg/s",
    "consume": f"four shards against one: a consumer with a concurrency of {CONSUMERS}, msg/s",
    "disks": "four small disks against one: messages stored until the first 507",
    "down": "three shards while the fourth is down, against before: single pushes, msg/s",
}


def url(daemon: Daemon) -> str:
    return f"http://127.0.0.1:{daemon.port}"


def join(daemons: Sequence[Daemon]) -> None:
    """Spreads the queue over the daemons, if there are several."""
    if len(daemons) > 1:
        shards = [{"id": each.call("GET", "/api/v1/shards")["id"], "urls": [url(each)]} for each in daemons]
        rule = {"prefix": "load", "shards": list(range(len(daemons)))}
        shard_map = {"deployment": "bench", "version": 1, "shards": shards, "rules": [rule]}
        for number, daemon in enumerate(daemons):
            daemon.call("PUT", "/api/v1/shards", {"shard": number, "map": shard_map})


def start_load(daemon: Daemon, mode: str, tasks: int, limit: int = 10**12) -> subprocess.Popen[bytes]:
    command = [daemon.options.bin / "examples/load", url(daemon), mode, str(tasks), "600", str(limit)]
    daemon.children.append(subprocess.Popen(command, stdout=subprocess.PIPE, env={}))
    return daemon.children[-1]


def window(limited: Sequence[tuple[Daemon, Path]], load: subprocess.Popen[bytes], metric: str) -> Json:
    """Measures daemons in their cgroups, under a load that is running."""

    def sample(daemon: Daemon, cgroup: Path) -> list[float]:
        messages, stat = daemon.metric(metric), dict(map(str.split, (cgroup / "cpu.stat").read_text().splitlines()))
        return [messages, time.monotonic(), int(stat["nr_throttled"]), int(stat["nr_periods"])]

    time.sleep(WARM_UP_SECONDS)
    before, cpu, began = [sample(*each) for each in limited], cpu_seconds(load.pid), time.monotonic()
    time.sleep(limited[0][0].options.seconds)
    cores = (cpu_seconds(load.pid) - cpu) / (time.monotonic() - began)
    shards = []
    for each, start in zip(limited, before, strict=True):
        messages, seconds, throttled, periods = (new - old for new, old in zip(sample(*each), start, strict=True))
        if load.poll() is not None or not messages:
            raise each[0].failure("the load ended early or missed a shard; see its output, or adjust --seconds")
        shards.append({"rate": round(messages / seconds), "nr_throttled": throttled, "nr_periods": periods})
    return {"value": sum(shard["rate"] for shard in shards), "shards": shards, "generator_cores": round(cores, 2)}


@contextmanager
def limited_daemons(options: Options, count: int, backlog: int = 0) -> Iterator[list[tuple[Daemon, Path]]]:
    """Daemons with their cgroups. The limit applies after the backlog is stored."""
    with ExitStack() as stack:
        cgroups = [stack.enter_context(cpu_cgroup(options.cores)) for _ in range(count)]
        join(daemons := [stack.enter_context(running(options)) for _ in range(count)])
        if backlog and start_load(daemons[0], "spread", BATCH_TASKS, backlog).wait():
            raise daemons[0].failure("cannot store the backlog")
        for daemon, cgroup in zip(daemons, cgroups, strict=True):
            daemon.settle()
            (cgroup / "cgroup.procs").write_text(str(daemon.process.pid))
        yield list(zip(daemons, cgroups, strict=True))


def rate(options: Options, name: str, count: int, _: int) -> Json:
    with limited_daemons(options, count, scaled(options, BACKLOG) if name == "consume" else 0) as limited:
        first = limited[-1][0]  # it is stopped first, with its load
        if name == "consume":
            load = start_load(first, "consume", CONSUMERS, scaled(options, BACKLOG))
            return window(limited, load, "processed_messages_total")
        load = start_load(first, "spread", BATCH_TASKS if name == "batches" else PARTITIONS)
        return window(limited, load, "process_push_messages_total")


def outage(options: Options) -> Json:
    with limited_daemons(options, SHARDS) as ((victim, _), *others):
        load = start_load(others[-1][0], "spread", PARTITIONS)
        baseline = window(others, load, "process_push_messages_total")
        victim.stop(signal.SIGKILL)
        return {"baseline": baseline, "measured": window(others, load, "process_push_messages_total")}


@contextmanager
def small_disk(options: Options) -> Iterator[str]:
    def run(*command: str) -> None:
        if (result := subprocess.run(command, capture_output=True, text=True)).returncode:
            raise BenchmarkError(f"{command[0]} failed; run as root, with loop devices\n{result.stderr}")

    with tempfile.TemporaryDirectory(prefix="comb-bench-", dir=options.data) as home:
        image, mounted = f"{home}/image", tempfile.mkdtemp(dir=home)
        run("mkfs.ext4", "-q", "-m", "0", "-b", "4096", image, f"{scaled(options, DISK_BYTES) >> 10}k")
        run("mount", "-o", "loop", image, mounted)
        try:
            yield mounted
        finally:
            run("umount", mounted)


def capacity(options: Options, count: int, _: int) -> Json:
    with ExitStack() as stack:
        disks = [Options(**vars(options) | {"data": stack.enter_context(small_disk(options))}) for _ in range(count)]
        join(daemons := [stack.enter_context(running(disk, SMALL_FILES)) for disk in disks])
        report = json.loads(start_load(daemons[0], "fill", BATCH_TASKS).communicate()[0] or "{}")
        if not report.get("full"):
            raise daemons[0].failure(f"the load did not fill a disk: {report}")
        queues = [each.call("GET", "/api/v1/resources/queues")["queues"][0] for each in daemons]
        return {"value": sum(queue["messages"]["total"] for queue in queues)}


def measure(options: Options, name: str) -> list[Json]:
    if name == "down":
        return [outage(options) for _ in range(options.rounds)]
    side = partial(capacity, options) if name == "disks" else partial(rate, options, name)
    return interleave(options.rounds, baseline=partial(side, 1), measured=partial(side, SHARDS))


def cells(rounds: list[Json]) -> list[str]:
    def throttled(sample: Json) -> float:
        return float(min(shard["nr_throttled"] / shard["nr_periods"] for shard in sample["shards"]))

    sides = [[each[side] for each in rounds] for side in ("baseline", "measured")]
    row = [f"{statistics.median(sample['value'] for sample in side):,.0f}" for side in sides]
    row.append(median_range([each["measured"]["value"] / each["baseline"]["value"] for each in rounds]))
    if "shards" in sides[0][0]:
        row.append(" / ".join(f"{statistics.median(map(throttled, side)):.0%}" for side in sides))
        row.append(f"{statistics.median(sample['generator_cores'] for sample in sides[1]):.2f}")
    return row


BENCHMARK = Benchmark(
    "shards",
    TITLES,
    ("baseline", "measured", "ratio (range)", "throttled, baseline / measured", "load generator, cores"),
    cells,
)

if __name__ == "__main__":
    parser = BENCHMARK.parser(__doc__, seconds=3.0)
    parser.add_argument("--cores", type=positive(float), default=0.2, help="CPU limit of each daemon (%(default)s)")
    arguments = parser.parse_args()
    if not (arguments.bin / "examples/load").is_file():
        sys.exit(f"{arguments.bin}/examples/load does not exist; --help shows how to build it")
    BENCHMARK.run(arguments, partial(measure, arguments), cores=arguments.cores)
