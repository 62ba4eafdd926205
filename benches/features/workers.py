"""Jobs that do nothing, in one worker process with a concurrency of 50, against BullMQ and Dramatiq.

Each side works off a backlog on a fresh server, with its default options. Comb's queue has `autoPartitions: "each"`.
The peers use Redis with an fsync before each response. CPU time is that of the whole worker process, with its start.

Needs npm and redis-server, and a Python that has aiohttp and benches/compare/workers/requirements.txt.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from functools import partial

from compare.peers import Redis, tool
from harness import ROOT, Benchmark, BenchmarkError, Json, Options, interleave, median_range, running, scaled

JOBS, CONCURRENCY = 20_000, 50
SDK, PEERS = ROOT / "tools/sdk", ROOT / "benches/compare/workers"
# The title, Comb's program and the peer's program.
SCENARIOS = {
    "typescript": (
        "TypeScript against BullMQ",
        ["node", SDK / "typescript/examples/load.mjs"],
        ["node", PEERS / "bullmq.mjs"],
    ),
    "python": (
        "Python against Dramatiq",
        [sys.executable, SDK / "python/examples/load.py"],
        [sys.executable, PEERS / "dramatiq_load.py"],
    ),
}


def run_worker(command: Sequence[object], jobs: int) -> Json:
    before = os.times()
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(SDK / "python")}
    report = json.loads(subprocess.check_output(list(map(str, command)), env=environment))
    after = os.times()
    if report["messages"] != jobs:
        raise BenchmarkError(f"the worker ran {report['messages']} of {jobs} jobs")
    cpu = after.children_user + after.children_system - before.children_user - before.children_system
    return {"rate": round(jobs / report["seconds"]), "cpu_ms": round(1000 * cpu / jobs, 3)}


def comb(options: Options, program: Sequence[object], _: int) -> Json:
    jobs = scaled(options, JOBS)
    with running(options) as daemon:
        daemon.call("POST", "/api/v1/configure", {"queue": "load", "options": {"autoPartitions": "each"}})
        for first in range(0, jobs, 1000):
            items = [{"queue": "load", "payload": os.urandom(127).hex()} for _ in range(min(1000, jobs - first))]
            daemon.call("POST", "/api/v1/push", {"items": items})
        sample = run_worker([*program, f"http://127.0.0.1:{daemon.port}", "consume", CONCURRENCY, 3600, jobs], jobs)
        if pending := daemon.call("GET", "/api/v1/resources/queues")["queues"][0]["messages"]["pending"]:
            raise daemon.failure(f"{pending} jobs are still pending")
        return sample


def peer(options: Options, program: Sequence[object], _: int) -> Json:
    jobs = scaled(options, JOBS)
    with tempfile.TemporaryDirectory(dir=options.data) as home, Redis(home, options) as redis:
        redis.output(*program, redis.port, "fill", CONCURRENCY, jobs)
        return run_worker([*program, redis.port, "consume", CONCURRENCY, jobs], jobs)


def measure(options: Options, name: str) -> list[Json]:
    _, ours, theirs = SCENARIOS[name]
    return interleave(options.rounds, baseline=partial(peer, options, theirs), measured=partial(comb, options, ours))


def cells(rounds: list[Json]) -> list[str]:
    def medians(key: str, form: str) -> list[str]:
        return [
            format(statistics.median(each[side][key] for each in rounds), form) for side in ("baseline", "measured")
        ]

    ratios = [each["measured"]["rate"] / each["baseline"]["rate"] for each in rounds]
    return [*medians("rate", ",.0f"), median_range(ratios), " / ".join(medians("cpu_ms", ".2f"))]


BENCHMARK = Benchmark(
    "workers",
    {name: title for name, (title, _, _) in SCENARIOS.items()},
    ("peer, jobs/s", "Comb, jobs/s", "ratio (range)", "CPU ms per job, peer / Comb"),
    cells,
)

if __name__ == "__main__":
    parser = BENCHMARK.parser(__doc__, seconds=1.0)
    arguments = parser.parse_args()
    if not tool("redis-server"):
        parser.error("redis-server was not found; `benches/run.py compare --install` installs it")
    if "typescript" in arguments.scenarios:
        subprocess.run("npm ci --silent && npm run --silent build", shell=True, cwd=SDK / "typescript", check=True)
        subprocess.run(["npm", "ci", "--silent"], cwd=PEERS, check=True)
    BENCHMARK.run(arguments, partial(measure, arguments))
