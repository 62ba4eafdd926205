"""Push throughput with a full deduplication window, also after SIGKILL and after a failover.

A daemon with a memory limit is filled with small messages. Short rounds of JSON pushes, in batches of 100 to 64
partitions, then alternate between it and a fresh daemon with the same limit. One more round starts 3 seconds after a
SIGKILL, and a full set after 20. Last, samples of all ids in the window are resent, and must be duplicates.

--scale multiplies the ids and the memory limit, which is at least 64 MiB. An id needs about 120 bytes of disk space
on each node. `failover` needs combctl beside combd.
"""

import json
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from harness import (
    Benchmark,
    BenchmarkError,
    Daemon,
    Json,
    Options,
    await_quiet_disk,
    interleave,
    median_range,
    memory_cell,
    positive,
    running,
    scaled,
)

FILL_STEPS = 10
FREE_BYTES_MIN = 2 << 30
PHASES = ("aged", "3 s after SIGKILL", "20 s after SIGKILL")


@dataclass(frozen=True)
class Scenario:
    title: str
    ids: str
    count: int
    memory_mib: int
    is_cluster: bool = False


SCENARIOS = {
    "random-100m": Scenario("100 million random ids in 1 GiB", "random", 100_000_000, 1024),
    "random-30m": Scenario("30 million random ids in 256 MiB", "random", 30_000_000, 256),
    "time-200m": Scenario("200 million UUIDv7 in 512 MiB", "time", 200_000_000, 512),
    "failover": Scenario("30 million random ids in 256 MiB, three nodes", "random", 30_000_000, 256, True),
}


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


@contextmanager
def cluster(options: Options, settings: dict[str, str]) -> Iterator[list[Daemon]]:
    """Three nodes. combctl only forms the cluster, because it passes no settings and would restart a killed node."""
    with tempfile.TemporaryDirectory(prefix="comb-bench-", dir=options.data) as name, ExitStack() as stack:
        home = Path(name).resolve()
        command = [options.bin / "combctl", "cluster", "trial", home, "--combd", options.bin.absolute() / "combd"]
        with subprocess.Popen([*command, "--port=0", "--json"], stdout=subprocess.PIPE) as trial:
            try:
                line = trial.stdout and trial.stdout.readline()
            finally:
                trial.terminate()
        if not line:
            raise BenchmarkError("the cluster did not start")
        nodes, environments = [], []
        for number, member in enumerate(json.loads(line)["nodes"], 1):
            node = Daemon(options, home / str(number))
            node.port = int(member["url"].rpartition(":")[2])
            node.home.mkdir()
            (home / f"node{number}").rename(node.home / "data")
            stack.callback(node.kill_children)
            nodes.append(node)
            environments.append({**settings, "COMB_CONFIG": str(home / f"node{number}.toml")})
        with ThreadPoolExecutor() as pool:  # No node is ready without a second one.
            list(pool.map(Daemon.start, nodes, environments))
        yield nodes


def leader(nodes: list[Daemon]) -> Daemon:
    """Waits for the node that accepts writes."""
    if len(nodes) == 1:
        return nodes[0]
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        for node in nodes:
            with suppress(BenchmarkError):
                if node.process.poll() is None and node.call("GET", "/api/v1/raft/status")["role"] == "leader":
                    node.call("GET", "/health/ready")
                    return node
        time.sleep(0.05)
    raise nodes[0].failure("the cluster has no leader")


class Trial:
    """One scenario. `stack` stops its daemons."""

    def __init__(self, options: Options, scenario: Scenario, stack: ExitStack) -> None:
        self.options, self.scenario, self.stack = options, scenario, stack
        self.settings = {"COMB_MEMORY_LIMIT": f"{max(64, scaled(options, scenario.memory_mib))}MiB"}
        self.fresh_cluster: list[Daemon] = []
        if scenario.is_cluster:
            self.nodes = stack.enter_context(cluster(options, self.settings))
        else:
            self.nodes = [stack.enter_context(running(options, self.settings))]
        self.id_samples = self.nodes[0].home / "ids"

    def push(self, nodes: list[Daemon], **values: object) -> Json:
        """Rejected pushes lower the rate and are listed among the problems."""
        daemon = leader(nodes)
        daemon.reset_peak_memory()
        lookups = daemon.metric("index_lookups_total")
        load = {"ids": self.scenario.ids, "payload": self.options.payload, "seconds": self.options.seconds, **values}
        id_samples = self.id_samples if nodes is self.nodes else None
        process = daemon.spawn_load("push", partitions=64, id_samples=id_samples, **load)
        report = daemon.finish_load(process, allowed=("status_429", "status_503"))
        problems = {problem["code"] for problem in daemon.call("GET", "/api/v1/status/problems")["problems"]}
        return {
            "messages": report["messages"],
            "rate": report["messages_per_s"],
            "p99_ms": report["latency_us"]["p99"] / 1000,
            "lookups": daemon.metric("index_lookups_total") - lookups,
            "problems": sorted(problems | set(report["errors"])),
            **daemon.peak_memory(),
        }

    def fill(self) -> None:
        """Uses the binary format and many connections, which take the least time and disk space."""
        total, stored = scaled(self.options, self.scenario.count), 0
        while stored < total:
            step = min(total - stored, -(-total // FILL_STEPS))
            sample = self.push(self.nodes, messages_max=step, binary=True, connections=64, seconds=30)
            stored += sample["messages"]
            free = shutil.disk_usage(self.id_samples.parent).free
            say(f"  {stored:,} ids: {describe([sample])}; {free / 1e9:.1f} GB free")
            if not sample["messages"]:
                raise leader(self.nodes).failure("the daemon accepts no more pushes")
            if free < FREE_BYTES_MIN and stored < total:
                raise BenchmarkError("the disk is nearly full; lower --scale, or choose another disk with --data")

    def baseline(self, _: int) -> Json:
        """Suspends the aged daemon, so that its background work slows only its own rounds.

        A cluster would hold an election, so it keeps running.
        """
        if self.fresh_cluster:
            return self.push(self.fresh_cluster)
        self.nodes[0].process.send_signal(signal.SIGSTOP)
        try:
            with running(self.options, self.settings) as fresh:
                fresh.settle(timeout=3)
                sample = self.push([fresh])
            # Removing the fresh daemon stalls the disk, which is no cost of the aged one.
            await_quiet_disk(self.nodes[0].home, 3 * min(1, self.options.scale))
            return sample
        finally:
            self.nodes[0].process.send_signal(signal.SIGCONT)

    def compare(self, phase: str, rounds: int, baseline: Callable[[int], Json]) -> list[Json]:
        pairs = interleave(rounds, measured=lambda _: self.push(self.nodes), baseline=baseline)
        fresh = median_range([pair["baseline"]["rate"] for pair in pairs], 0)
        say(f"{phase}: ratio {ratios(pairs)} to {fresh}/s; {describe([pair['measured'] for pair in pairs])}")
        return [{"phase": phase, **pair} for pair in pairs]

    def run(self) -> list[Json]:
        say(f"{self.scenario.title}, scale {self.options.scale:g}, limit {self.settings['COMB_MEMORY_LIMIT']}")
        self.fill()
        if self.scenario.is_cluster:
            self.fresh_cluster = self.stack.enter_context(cluster(self.options, self.settings))
        rounds = self.compare(PHASES[0], self.options.rounds, self.baseline)
        if self.fresh_cluster:  # Both sides continue with two nodes.
            leader(self.fresh_cluster).stop(signal.SIGKILL)
        # Measured now, so that nothing interrupts the first 20 seconds of the recovery.
        before = self.baseline(0)
        victim, killed = leader(self.nodes), time.monotonic()
        victim.stop(signal.SIGKILL)
        if not self.scenario.is_cluster:
            victim.start(self.settings)
        leader(self.nodes)
        say(f"ready {time.monotonic() - killed:.1f} s after SIGKILL")
        for phase, delay, count, baseline in (
            (PHASES[1], 3, 1, lambda _: before),
            (PHASES[2], 20, self.options.rounds, self.baseline),
        ):
            late = time.monotonic() - killed - delay
            if late > 0:
                say(f"{phase}: starts {late:.1f} s late")
            time.sleep(max(0, -late))
            rounds += [{**pair, "late_s": max(0, late)} for pair in self.compare(phase, count, baseline)]
        report = leader(self.nodes).load("resend", id_samples=self.id_samples)
        say(f"all {report['messages']:,} resent ids were duplicates")
        if report["too_old"]:
            raise BenchmarkError("the first ids left the window before the run ended; lower --scale")
        return rounds


def measure(options: Options, name: str) -> list[Json]:
    with ExitStack() as stack:
        return Trial(options, SCENARIOS[name], stack).run()


def ratios(pairs: list[Json]) -> str:
    values = [pair["measured"]["rate"] / pair["baseline"]["rate"] for pair in pairs]
    late = pairs[0].get("late_s")
    return (median_range(values) if values[1:] else f"{values[0]:.2f}") + (f", {late:.1f} s late" if late else "")


def costs(samples: list[Json]) -> list[str]:
    """Lookups per new id in the worst sample, peak memory, and problems."""
    lookups = max(sample["lookups"] / max(1, sample["messages"]) for sample in samples)
    problems = sorted({code for sample in samples for code in sample["problems"]})
    return [f"{lookups:.5f}", memory_cell(samples), ", ".join(problems) or "none"]


def describe(samples: list[Json]) -> str:
    rate = statistics.median(sample["rate"] for sample in samples)
    lookups, memory, problems = costs(samples)
    return f"{rate:,.0f}/s, {lookups} lookups per id, {memory} MiB resident / anonymous, problems: {problems}"


def cells(rounds: list[Json]) -> list[str]:
    """The costs leave out the round in which the filters are still being loaded."""
    by_phase = [ratios([pair for pair in rounds if pair["phase"] == phase]) for phase in PHASES]
    return by_phase + costs([pair["measured"] for pair in rounds if pair["phase"] != PHASES[1]])


COLUMNS = (*PHASES, "index lookups per new id", "peak MiB", "problems")
BENCHMARK = Benchmark("aged", {name: scenario.title for name, scenario in SCENARIOS.items()}, COLUMNS, cells)

if __name__ == "__main__":
    parser = BENCHMARK.parser(__doc__, seconds=4.0)
    parser.add_argument("--payload", type=positive(int), default=8, help="bytes per payload (%(default)s)")
    arguments = parser.parse_args()
    BENCHMARK.run(arguments, partial(measure, arguments), payload=arguments.payload)
