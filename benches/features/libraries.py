"""The worker libraries against Valkey's clients, BullMQ and Dramatiq.

Each measurement is one client process with default options and 256-byte payloads, on a fresh server. Valkey makes an
fsync before each response. A backlog has 16 partitions, and Valkey's clients take it in one loop of XREADGROUP and XACK of 100. redis-py uses hiredis.
Jobs and effects have a partition each, and handlers do nothing. Effects are compared with the libraries of an earlier
commit. CPU time is that of the whole client process, with its start.

Needs valkey-server and redis-benchmark (`benches/run.py compare --install`), npm for TypeScript, cargo for Rust, and a
Python that has tools/sdk/python and benches/compare/workers/requirements.txt installed. The earlier library needs aiohttp.
"""

import json
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from compare.peers import Valkey, build_clients, payload, tool
from harness import (
    RELEASE,
    ROOT,
    Benchmark,
    BenchmarkError,
    Json,
    Options,
    caption,
    interleave,
    markdown,
    median_range,
    running,
    scaled,
    update_block,
)

# The last commit with a fixed pop size.
BASELINE = "7e0416dc"
SDK, PEERS = ROOT / "tools/sdk", ROOT / "benches/compare/workers"
NAMES = {"python": "Python", "typescript": "TypeScript", "rust": "Rust"}
PROGRAMS = {"python": "python/examples/load.py", "typescript": "typescript/examples/load.mjs"}
RUST_LOAD = RELEASE / "examples/load"
UNLIMITED = 10**12
HEADLINES = ("many", "batch", "consume", "lone")


@dataclass(frozen=True)
class Load:
    title: str
    mode: str
    tasks: int
    backlog: int = 0
    partitions: int = 0
    """Of the backlog; 0 gives each message its own."""
    is_timed: bool = True
    """False if the whole backlog is consumed, however long that takes."""


LOADS = {
    "consume": Load("consume a backlog", "consume", 8, 160_000, 16),
    "batch": Load("consume it with a batch handler", "consume-batch", 8, 160_000, 16),
    "many": Load("push lists of 1,000", "push-many", 1),
    "push": Load("500 concurrent pushes", "push", 500),
    "lone": Load("one sequential caller", "push", 1),
    "jobs": Load("jobs at concurrency 50", "consume", 50, 10_000, is_timed=False),
    "effects": Load("effects with a lookup at concurrency 50", "effects", 50, 20_000),
    "daemon": Load("500 concurrent pushes, against `combload` in batches of 100", "push", 500),
    "sync-consume": Load("consume a backlog on threads", "sync-consume", 8, 160_000, 16),
    "sync-lone": Load("one caller of the blocking client", "sync-push", 1),
}
Side = Callable[[Options, str, Load], Json]


def timed(run: Callable[[], Json]) -> Json:
    """Adds the rate and the CPU time to the report of the child processes that `run` waits for."""
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    report = run()
    cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    if not (messages := report["messages"]):
        raise BenchmarkError("the load processed no messages; raise --seconds")
    rate = messages / (report.get("seconds") or report["measured_s"])
    return {"messages": messages, "rate": round(rate), "cpu_us": round(1e6 * cpu / messages, 1)}


def script(path: Path) -> list[object]:
    return [sys.executable if path.suffix == ".py" else "node", path]


def client(command: Sequence[object], sdk: Path = SDK) -> Json:
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(sdk / "python")}
    ended = subprocess.run(list(map(str, command)), env=environment, capture_output=True, text=True)
    if ended.returncode:
        raise BenchmarkError(f"the load program exited with status {ended.returncode}\n{ended.stderr[-2000:]}")
    return dict(json.loads(ended.stdout))


def library(options: Options, language: str, load: Load, sdk: Path = SDK) -> Json:
    program = [options.rust_load] if language == "rust" else script(sdk / PROGRAMS[language])
    with running(options) as daemon:
        size, stored = scaled(options, load.backlog), 0
        if load.backlog:
            stored = daemon.fill(size, load.partitions or size, spread=not load.partitions)
        daemon.settle()
        command = [*program, f"http://127.0.0.1:{daemon.port}", load.mode, load.tasks]
        limits = [options.seconds if load.is_timed else 3600, stored or UNLIMITED]
        sample = timed(partial(client, [*command, *limits], sdk))
        counts = daemon.call("GET", "/api/v1/resources/queues")["queues"][0]["messages"]
        left = counts["pending"] + counts["processing"]
        if left != (stored - sample["messages"] if stored else sample["messages"]):
            raise daemon.failure(f"{left} messages are unfinished after {sample}")
    return sample


def earlier_library(options: Options, language: str, load: Load) -> Json:
    return library(options, language, load, options.build / "tools/sdk")


def daemon_batches(options: Options, language: str, load: Load) -> Json:
    with running(options) as daemon:
        return timed(partial(daemon.load, "push", batch=100, seconds=options.seconds))


@contextmanager
def valkey(options: Options) -> Iterator[Valkey]:
    with tempfile.TemporaryDirectory(dir=options.data) as home, Valkey(home, options) as server:
        yield server


def streams(options: Options, language: str, load: Load) -> Json:
    """The same load on a stream. Rust's peer program only has single pushes, so redis-benchmark does the rest."""
    with valkey(options) as server:
        if stored := load.backlog and max(scaled(options, load.backlog), 1000):
            server.timed(1, 0, 1000, "XADD", "load", "*", "data", payload(), limit=stored)
        if language != "rust":
            if stored:
                server.call("XGROUP", "CREATE", "load", "load", "0")
            program = script(PEERS / ("valkey_load.py" if language == "python" else "valkey.mjs"))
            shape = ("consume", 1) if stored else (load.mode, load.tasks)
            return timed(partial(client, [*program, server.port, *shape, options.seconds, stored or UNLIMITED]))
        if stored:
            return timed(partial(server.consume, 1, 100, options.seconds))
        if load.mode == "push-many":
            return timed(partial(server.produce, load.tasks, 1000, options.seconds))
        return timed(partial(server.push_shared, load.tasks, options.seconds))


def job_queue(options: Options, language: str, load: Load) -> Json:
    program = script(PEERS / ("dramatiq_load.py" if language == "python" else "bullmq.mjs"))
    with valkey(options) as server:
        server.output(*program, server.port, "fill", load.tasks, jobs := scaled(options, load.backlog))
        return timed(partial(client, [*program, server.port, "consume", load.tasks, jobs]))


def scenarios() -> Iterator[tuple[str, tuple[Load, str, Side]]]:
    """The name of each scenario, with its load, and the title and the function of its baseline."""
    for language, driver, queue in (("python", "redis-py", "Dramatiq"), ("typescript", "ioredis", "BullMQ")):
        others: dict[str, tuple[str, Side]] = {"jobs": (queue, job_queue)}
        others["effects"] = "the earlier library", earlier_library
        for name, load in LOADS.items():
            if name != "daemon" and (language == "python" or not name.startswith("sync-")):
                yield f"{language}-{name}", (load, *others.get(name, (driver, streams)))
    for name in ("consume", "batch", "many", "push", "lone"):
        yield f"rust-{name}", (LOADS[name], "redis-rs" if LOADS[name].mode == "push" else "redis-benchmark", streams)
    yield "rust-daemon", (LOADS["daemon"], "combload", daemon_batches)


SCENARIOS = dict(scenarios())


def build(options: Options) -> None:
    """Builds what the selected scenarios need. The earlier libraries get the current load programs."""
    run, names = partial(subprocess.run, check=True), options.scenarios
    if any(name.startswith("typescript") for name in names):
        run("npm ci --silent && npm run --silent build", shell=True, cwd=SDK / "typescript")
        run(["npm", "ci", "--silent"], cwd=PEERS)
    if any(name.endswith("effects") for name in names):
        shutil.rmtree(sdk := options.build / "tools/sdk", ignore_errors=True)
        options.build.mkdir(parents=True, exist_ok=True)
        archive = subprocess.check_output(["git", "archive", options.baseline, "tools/sdk"], cwd=ROOT)
        run(["tar", "-xm"], cwd=options.build, input=archive)
        for program in PROGRAMS.values():
            shutil.copy(SDK / program, sdk / program)
        if "typescript-effects" in names:
            run("npm ci --silent && npm run --silent build", shell=True, cwd=sdk / "typescript")
    if any(name.startswith("rust") for name in names) and options.rust_load == RUST_LOAD:
        run(["cargo", "build", "--quiet", "--profile=dist", "--package=comb-worker", "--example=load"], cwd=ROOT)
    if {"rust-push", "rust-lone"} & set(names):
        build_clients()


def measure(options: Options, name: str) -> list[Json]:
    language, (load, _, baseline) = name.split("-")[0], SCENARIOS[name]
    return interleave(
        options.rounds,
        baseline=lambda _: baseline(options, language, load),
        measured=lambda _: library(options, language, load),
    )


def cells(rounds: list[Json]) -> list[str]:
    def medians(key: str, form: str) -> list[str]:
        sides = ("baseline", "measured")
        return [format(statistics.median(each[side][key] for each in rounds), form) for side in sides]

    ratios = [each["measured"]["rate"] / each["baseline"]["rate"] for each in rounds]
    return [medians("rate", ",.0f")[1], median_range(ratios), " / ".join(medians("cpu_us", ",.0f"))]


def by_language(scenarios: Json, loads: Sequence[str], languages: Sequence[str]) -> str:
    """A row for each load, and a column for each language. A cell has the rate and the ratio."""

    def cell(result: Json | None) -> str:
        if result is None:
            return "–"
        return "failed" if "error" in result else "{}/s; {}".format(*cells(result["rounds"]))

    rows = [[LOADS[load].title, *(cell(scenarios.get(f"{each}-{load}")) for each in languages)] for load in loads]
    return markdown(["load", *(NAMES[each] for each in languages)], rows)


class Libraries(Benchmark):
    def grid(self, scenarios: Json) -> str:
        return by_language(scenarios, list(LOADS), list(NAMES))


BENCHMARK = Libraries(
    "libraries",
    {name: f"{NAMES[name.split('-')[0]]}: {load.title}, against {peer}" for name, (load, peer, _) in SCENARIOS.items()},
    ("msg/s", "ratio (range)", "client CPU of baseline / library, µs per message"),
    cells,
)


def publish_headline(check: bool = False) -> None:
    """The README's table: each library against Valkey's client for its language."""
    results = json.loads(BENCHMARK.path.read_text())
    table = by_language(results["scenarios"], HEADLINES, ("python", "typescript"))
    update_block(ROOT / "README.md", "libraries", f"{table}\n\n{caption(results['build'])}", check)


if __name__ == "__main__":
    parser = BENCHMARK.parser(__doc__, seconds=5.0)
    add = parser.add_argument
    add("--baseline", default=BASELINE, metavar="COMMIT", help="whose effects to compare with (%(default)s)")
    add("--rust-load", type=Path, default=RUST_LOAD, metavar="FILE", help="a build of Rust's example `load` to use")
    add("--build", type=Path, default=RELEASE.parent / "libraries", metavar="DIR", help="for the earlier libraries")
    add("--no-build", action="store_true", help="use the builds of an earlier run")
    parser.set_defaults(drained=UNLIMITED)
    arguments = parser.parse_args()
    arguments.build = arguments.build.resolve()
    if missing := [program for program in Valkey.needs if not tool(program)]:
        parser.error(f"{missing[0]} was not found; `benches/run.py compare --install` installs it")
    if not arguments.no_build:
        build(arguments)
    BENCHMARK.run(arguments, partial(measure, arguments), baseline=arguments.baseline)
