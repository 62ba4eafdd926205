"""Single pushes and consumers through the worker libraries, against the libraries of an earlier commit and Redis.

Run it with a Python that has aiohttp. It needs cargo, npm, redis-server and redis-benchmark.

Each task awaits single pushes to one partition. Consumers have the default options and an empty handler. Redis gets one
XADD per round trip, with an fsync before each response.
"""

import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from harness import RELEASE, ROOT, Benchmark, Json, Options, free_port, interleave, median_range, running, scaled

# The last commit at which each push was a request.
BASELINE = "738c54bb"
LOADS = {
    "python": "python/examples/load.py",
    "typescript": "typescript/examples/load.mjs",
    "rust": "rust/examples/load.rs",
}
NAMES = {"python": "Python", "typescript": "TypeScript", "rust": "Rust"}
SHAPES = {
    "push": ("push", 500, "pushes from 500 tasks"),
    "lone": ("push", 1, "pushes from one task"),
    "consume": ("consume", 8, "a consumer, one message per partition"),
}
EXTRA = {
    "python-threads": ("threads", 64, "pushes from 64 threads"),
    "rust-redis": ("push", 500, "pushes from 500 tasks, against Redis on 500 connections"),
}
SCENARIOS = dict(
    sorted(({f"{each}-{name}": shape for each in NAMES for name, shape in SHAPES.items()} | EXTRA).items())
)


def build(options: Options) -> None:
    """Builds both versions of the libraries, with the current load programs."""
    run = partial(subprocess.run, check=True)
    for side, commit in (("baseline", options.baseline), ("measured", "HEAD")):
        shutil.rmtree(tree := options.build / side, ignore_errors=True)
        tree.mkdir(parents=True)
        run(["tar", "-xm"], cwd=tree, input=subprocess.check_output(["git", "archive", commit], cwd=ROOT))
        for load in LOADS.values():
            shutil.copy(ROOT / "tools/sdk" / load, tree / "tools/sdk" / load)
        if any(name.startswith("typescript") for name in options.scenarios):
            run("npm ci --silent && npm run --silent build", shell=True, cwd=tree / "tools/sdk/typescript")
        if any(name.startswith("rust") for name in options.scenarios):
            cargo = ["cargo", "build", "--quiet", "--profile=dist", "--package=comb-worker", "--example=load"]
            run([*cargo, f"--target-dir={options.build / 'target'}"], cwd=tree)
            shutil.copy(options.build / "target/dist/examples/load", tree / "load")


def library(options: Options, name: str, side: str, _: int) -> Json:
    language, (mode, tasks, _title), tree = name.split("-")[0], SCENARIOS[name], options.build / side
    source = tree / "tools/sdk" / LOADS[language]
    program = {"python": [sys.executable, source], "typescript": ["node", source], "rust": [tree / "load"]}[language]
    with running(options) as daemon:
        orders = scaled(options, 100_000)
        limit = daemon.fill(orders, orders, queue="load") if mode == "consume" else 10**12
        daemon.settle()
        command = map(str, [*program, f"http://127.0.0.1:{daemon.port}", mode, tasks, options.seconds, limit])
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(tree / "tools/sdk/python")}
        report = json.loads(subprocess.check_output(list(command), env=environment))
        if not report["messages"]:
            raise daemon.failure("the load processed no messages; raise --seconds")
        pending = daemon.call("GET", "/api/v1/resources/queues")["queues"][0]["messages"]["pending"]
        if pending != (limit - report["messages"] if mode == "consume" else report["messages"]):
            raise daemon.failure(f"{pending} messages are pending after {report}")
    return {**report, "rate": round(report["messages"] / report["seconds"], 1)}


def redis(options: Options, connections: int, _: int) -> Json:
    port, durable = str(free_port()), ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    address = ["-h", "127.0.0.1", "-p", port]
    with tempfile.TemporaryDirectory(dir=options.data) as home:
        server = subprocess.Popen(
            ["redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", home, *durable], stdout=subprocess.DEVNULL
        )
        try:
            while (
                server.poll() is None
                and subprocess.run(["redis-cli", *address, "PING"], capture_output=True).returncode
            ):
                time.sleep(0.05)
            load = ["-c", str(connections), "-n", str(round(60_000 * options.seconds)), "XADD", "load", "*", "data"]
            output = subprocess.check_output(["redis-benchmark", "--csv", *address, *load, os.urandom(128).hex()])
        finally:
            server.kill()
            server.wait()
    return {"rate": round(float(output.splitlines()[-1].split(b",")[1].strip(b'"')))}


def measure(options: Options, name: str) -> list[Json]:
    sides = {side: partial(library, options, name, side) for side in ("baseline", "measured")}
    if name == "rust-redis":
        sides["baseline"] = partial(redis, options, SCENARIOS[name][1])
    return interleave(options.rounds, **sides)


def cells(rounds: list[Json]) -> list[str]:
    rates = [f"{statistics.median(each[side]['rate'] for each in rounds):,.0f}" for side in ("baseline", "measured")]
    return [*rates, median_range([each["measured"]["rate"] / each["baseline"]["rate"] for each in rounds])]


BENCHMARK = Benchmark(
    "libraries",
    {name: f"{NAMES[name.split('-')[0]]}: {title}" for name, (_, _, title) in SCENARIOS.items()},
    ("baseline, msg/s", "measured, msg/s", "ratio (range)"),
    cells,
)

if __name__ == "__main__":
    parser = BENCHMARK.parser(__doc__, seconds=2.0)
    parser.add_argument("--baseline", default=BASELINE, metavar="COMMIT", help="to compare HEAD with (%(default)s)")
    parser.add_argument(
        "--build", type=Path, default=RELEASE.parent / "libraries", metavar="DIR", help="for the builds"
    )
    parser.add_argument("--no-build", action="store_true", help="use the builds that --build already has")
    arguments = parser.parse_args()
    arguments.build = arguments.build.resolve()
    if not arguments.no_build:
        build(arguments)
    BENCHMARK.run(arguments, partial(measure, arguments), baseline=arguments.baseline)
