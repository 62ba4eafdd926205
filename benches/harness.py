"""Shared by the benchmarks: a daemon under load, interleaved rounds, results files and generated tables."""

import argparse
import fnmatch
import hashlib
import http.client
import json
import os
import platform
import re
import signal
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
RESULTS = ROOT / "benches" / "results"
PAGE = ROOT / "docs" / "internals" / "PERFORMANCE.md"
RELEASE = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "dist"
# In cgroups v1 and v2. They exist only if the kernel accounts for swap.
SWAP_LIMITS = ("memory.memsw.limit_in_bytes", "memory.swap.max")

Json = dict[str, Any]
Options = argparse.Namespace


class BenchmarkError(Exception):
    """A scenario did not produce a valid measurement."""


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def flags(values: Mapping[str, object]) -> list[str]:
    """Converts keyword arguments to command-line flags. True is a switch; False and None are omitted."""
    return [
        f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}")
        for name, value in values.items()
        if value is not None and value is not False
    ]


def proc_field(path: str, name: str) -> str:
    """A `name: value` field of a file in /proc, without its unit; empty if absent."""
    found = re.search(rf"^{name}\s*:\s*(.*?)( kB)?$", Path(path).read_text(), re.MULTILINE)
    return found[1] if found else ""


def cpu_seconds(pid: int, with_system: bool = True) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + with_system * int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Daemon:
    """A combd process with default settings on a private directory and loopback port. Create one with `running`."""

    process: subprocess.Popen[bytes]

    def __init__(self, options: Options, home: Path) -> None:
        self.options = options
        self.home = home
        self.port = free_port()
        self.tls: ssl.SSLContext | None = None
        self.peaks = {"VmHWM": 0, "RssAnon": 0}
        self.children: list[subprocess.Popen[bytes]] = []

    def start(self, settings: Mapping[str, str] | None = None, cgroup: Path | None = None) -> float:
        """Starts the daemon and returns the seconds until it is ready."""
        command = [str(self.options.bin / "combd"), *flags({"data": self.home / "data", "port": self.port})]
        if cgroup:
            command = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(cgroup / "cgroup.procs"), *command]
        began = time.monotonic()
        with (self.home / "log").open("ab") as log:
            environment = {"PATH": os.defpath, **(settings or {})}
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)
        self.children.append(self.process)
        threading.Thread(target=self._watch_memory, args=(self.process,), daemon=True).start()
        while self.process.poll() is None and time.monotonic() - began < 120:
            with suppress(BenchmarkError):
                self.call("GET", "/health")
                return time.monotonic() - began
            time.sleep(0.01)
        raise self.failure("combd did not become ready")

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        self.process.send_signal(how)
        self.process.wait()

    def kill_children(self) -> None:
        for child in reversed(self.children):
            child.kill()
            child.wait()

    def failure(self, message: str) -> BenchmarkError:
        log = (self.home / "log").read_text()[-1500:]
        return BenchmarkError(f"{message}\ncombd exit status: {self.process.poll()}; end of its log:\n{log}")

    def _watch_memory(self, process: subprocess.Popen[bytes]) -> None:
        while process.poll() is None:
            self._sample_memory()
            time.sleep(0.1)

    def _sample_memory(self) -> None:
        with suppress(FileNotFoundError, ProcessLookupError):  # The process may just have exited.
            for name in self.peaks:
                kib = int(proc_field(f"/proc/{self.process.pid}/status", name) or 0)
                self.peaks[name] = max(self.peaks[name], kib)

    def reset_peak_memory(self) -> None:
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")
        self.peaks = dict.fromkeys(self.peaks, 0)

    def peak_memory(self) -> Json:
        """Peaks since the last reset, across restarts. Resident memory includes mapped files."""
        self._sample_memory()
        return {"resident_mib": self.peaks["VmHWM"] // 1024, "anonymous_mib": self.peaks["RssAnon"] // 1024}

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.process.pid)

    def storage_seconds(self) -> float:
        """The CPU time of the storage thread."""
        threads = Path(f"/proc/{self.process.pid}/task").iterdir()
        storage = next(thread for thread in threads if (thread / "comm").read_text() == "storage\n")
        return int((storage / "schedstat").read_text().split()[0]) / 1e9

    def settle(self, timeout: float = 10) -> None:
        """Waits for background work to end, so that it is not charged to the next measurement."""
        deadline, io = time.monotonic() + timeout, f"/proc/{self.process.pid}/io"
        while time.monotonic() < deadline:
            cpu, written = self.cpu_seconds(), proc_field(io, "write_bytes")
            time.sleep(0.15)
            if self.cpu_seconds() - cpu < 0.025 and proc_field(io, "write_bytes") == written:
                return

    def evict_page_cache(self) -> None:
        """Evicts the daemon's files, and no others. Stop it first: mapped pages cannot be evicted."""
        for path in filter(Path.is_file, (self.home / "data").rglob("*")):
            with path.open("rb") as file:
                os.fdatasync(file)
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def _connect(self) -> http.client.HTTPConnection:
        if self.tls:
            return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=120, context=self.tls)
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=120)

    def call(self, method: str, path: str, body: object = None, repeat: int = 1) -> Any:
        """Sends a request `repeat` times on one connection and returns the last response's JSON, if any."""
        encoded = None if body is None else json.dumps(body).encode()
        try:
            with closing(self._connect()) as connection:
                for _ in range(repeat):
                    connection.request(method, path, encoded)
                    response = connection.getresponse()
                    content = response.read()
                    if response.status >= 300:
                        raise BenchmarkError(f"{method} {path}: status {response.status}\n{content[:300]!r}")
        except (OSError, http.client.HTTPException) as error:
            raise self.failure(f"{method} {path}: {error}") from error
        return json.loads(content or "null")

    def metric(self, name: str) -> float:
        """The value of a metric with no label but the shard, by its name without the prefix."""
        with closing(self._connect()) as connection:
            connection.request("GET", "/metrics/prometheus")
            page = connection.getresponse().read().decode()
        found = re.search(rf'^queen_{name}(?:{{shard="\d+"}})? (\S+)', page, re.MULTILINE)
        if not found:
            raise self.failure(f"this build has no metric queen_{name}; measure a newer one")
        return float(found[1])

    def pop(self, queue: str, group: str, mode: str = "all", query: str = "batch=1") -> list[Json]:
        path = f"/api/v1/pop/queue/{queue}?consumerGroup={group}&subscriptionMode={mode}&{query}"
        response = self.call("GET", path)
        return list(response["messages"]) if response else []

    def delete_group(self, group: str) -> None:
        self.call("DELETE", f"/api/v1/consumer-groups/{group}?force=true")

    def spawn_load(self, subcommand: str, **values: object) -> subprocess.Popen[bytes]:
        """Starts combload in the background."""
        command = [self.options.bin / "combload", f"--address=127.0.0.1:{self.port}", subcommand, *flags(values)]
        self.children.append(subprocess.Popen(command, stdout=subprocess.PIPE))
        return self.children[-1]

    def finish_load(self, process: subprocess.Popen[bytes], allowed: Collection[str] = ()) -> Json:
        """Waits for combload and returns its report."""
        output = process.communicate()[0]
        if not output:
            raise self.failure(f"combload exited with status {process.returncode}")
        report: Json = json.loads(output)
        if set(report["errors"]) - set(allowed):
            raise self.failure(f"combload {report['subcommand']} reported {report['errors']}")
        return report

    def load(self, subcommand: str, **values: object) -> Json:
        return self.finish_load(self.spawn_load(subcommand, **values))

    def fill(self, messages: int, partitions: int, **values: object) -> int:
        """Pushes a backlog, by default in batches of 100 with one message per partition. Returns the count stored."""
        shape = {"spread": True, "binary": True, "seconds": 3600, **values}
        return int(self.load("push", messages_max=messages, partitions=partitions, **shape)["messages"])

    def measure(self, subcommand: str, *loads: Json) -> Json:
        """Runs one combload per load, concurrently, and returns their combined figures."""
        self.reset_peak_memory()
        cpu, user = self.cpu_seconds(), cpu_seconds(self.process.pid, with_system=False)
        processes = [self.spawn_load(subcommand, **load) for load in loads]
        reports = [self.finish_load(process) for process in processes]
        messages = sum(report["messages"] for report in reports)
        seconds = max(report["seconds"] for report in reports)
        if not messages:
            raise self.failure(f"combload {subcommand} processed no messages")
        return {
            "messages": messages,
            "seconds": seconds,
            "rate": round(messages / seconds),
            "p99_ms": max(report["latency_us"]["p99"] for report in reports) / 1000,
            "daemon_cpu_s": round(self.cpu_seconds() - cpu, 2),
            "daemon_user_s": round(cpu_seconds(self.process.pid, with_system=False) - user, 2),
            "generator_cpu_s": round(sum(report["conditions"]["own_cpu_s"] for report in reports), 2),
            **self.peak_memory(),
        }

    def drain(self, groups: Sequence[str], pending: int, **values: object) -> Json:
        """Measures groups that have `pending` messages in total, then deletes them so the backlog can be reused."""
        shape = {"claim": 64, "batch": 500, "connections": 16 // len(groups), "seconds": self.options.seconds, **values}
        sample = self.measure("drain", *({"group": group, **shape} for group in groups))
        if sample["messages"] > pending or (sample["messages"] < pending and sample["seconds"] < shape["seconds"]):
            raise self.failure(f"the drain ended after {sample['messages']} of {pending} messages")
        for group in groups:
            self.delete_group(group)
        self.settle()
        return sample

    def push(self, **values: object) -> Json:
        """Measures pushes."""
        sample = self.measure("push", {"seconds": self.options.seconds, **values})
        self.settle()
        return sample


@contextmanager
def running(options: Options, settings: Mapping[str, str] | None = None) -> Iterator[Daemon]:
    """A daemon on an empty directory. Its processes and files are removed on exit."""
    with tempfile.TemporaryDirectory(prefix="comb-bench-", dir=options.data) as home:
        daemon = Daemon(options, Path(home))
        try:
            daemon.start(settings)
            yield daemon
        finally:
            daemon.kill_children()


@contextmanager
def new_cgroup(controller: str, v1: Json, v2: Json) -> Iterator[Path]:
    """A new cgroup with the limits for this host's version of cgroups. Its processes must exit before the block ends."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    own = {name: path for _, names, path in lines for name in names.split(",")}
    if controller in own:
        parent, limits = Path(f"/sys/fs/cgroup/{controller}{own[controller]}"), v1
    else:
        # A v2 cgroup that has processes cannot delegate controllers, so the new one is a sibling.
        parent, limits = Path("/sys/fs/cgroup" + os.path.dirname(own[""])), v2
    group = parent / f"comb-bench-{os.getpid()}-{time.monotonic_ns()}"
    try:
        try:
            group.mkdir()
            for name, limit in limits.items():
                if name not in SWAP_LIMITS or (group / name).exists():
                    (group / name).write_text(str(limit))
        except OSError as error:
            remedy = f"run as root, with the {controller} controller enabled"
            raise BenchmarkError(f"cannot create a {controller} cgroup; {remedy}\n{error}") from error
        yield group
    finally:
        if group.exists():
            group.rmdir()


def memory_cgroup(limit: int) -> AbstractContextManager[Path]:
    """Limits memory, including the page cache."""
    v1, v2 = SWAP_LIMITS
    return new_cgroup("memory", {"memory.limit_in_bytes": limit, v1: limit}, {"memory.max": limit, v2: 0})


def cpu_cgroup(cores: float) -> AbstractContextManager[Path]:
    """Limits CPU time in each period of 10 ms."""
    quota = round(cores * 10_000)
    return new_cgroup("cpu", {"cpu.cfs_period_us": 10_000, "cpu.cfs_quota_us": quota}, {"cpu.max": f"{quota} 10000"})


def block_device(path: Path) -> Path:
    """The directory in /sys of the whole disk that holds the path."""
    number = path.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    if not device.exists():
        raise BenchmarkError(f"{path} is not on a block device; choose another disk with --data")
    return device.parent if (device / "partition").exists() else device


def device_counts(path: Path) -> Json:
    """What all processes together have sent to that disk."""
    fields = (block_device(path) / "stat").read_text().split()
    return {"device_bytes": int(fields[6]) * 512, "flushes": int(fields[15])}


def await_quiet_disk(directory: Path, seconds: float, timeout: float = 120) -> None:
    """Waits until no fsync has stalled for `seconds`.

    A virtual machine can stall its disk while it returns the memory of an ended process to the host.
    """
    with tempfile.TemporaryFile(dir=directory) as file:
        began = quiet_since = time.monotonic()
        while (before := time.monotonic()) < quiet_since + seconds:
            if before > began + timeout:
                raise BenchmarkError("the disk stalls without any load; stop other programs, or pass --data")
            os.pwrite(file.fileno(), b"x", 0)
            os.fdatasync(file)
            if time.monotonic() - before > 0.05:
                quiet_since = time.monotonic()
            time.sleep(0.02)


def scaled(options: Options, count: int) -> int:
    return max(1, round(count * float(options.scale)))


def interleave(rounds: int, **sides: Callable[[int], Json]) -> list[Json]:
    """Measures every side once per round, reversing the order each round so that drift affects all sides."""
    order = list(sides.items())
    return [{name: side(number) for name, side in order[:: -1 if number % 2 else 1]} for number in range(rounds)]


def median_range(values: Sequence[float], digits: int = 2) -> str:
    return f"{statistics.median(values):,.{digits}f} ({min(values):,.{digits}f}–{max(values):,.{digits}f})"


def memory_cell(samples: Sequence[Json]) -> str:
    return " / ".join(f"{max(sample[key] for sample in samples):,}" for key in ("resident_mib", "anonymous_mib"))


PAIRED_COLUMNS = ("baseline, msg/s", "measured, msg/s", "ratio (range)", "first round", "p99, ms", "peak MiB")


def paired_cells(rounds: list[Json]) -> list[str]:
    """The cells under PAIRED_COLUMNS, for rounds with a `baseline` and a `measured` side."""
    ratios = [pair["measured"]["rate"] / pair["baseline"]["rate"] for pair in rounds]
    rates = [statistics.median(pair[side]["rate"] for pair in rounds) for side in ("baseline", "measured")]
    measured = [pair["measured"] for pair in rounds]
    p99 = statistics.median(sample["p99_ms"] for sample in measured)
    cells = [median_range(ratios), f"{ratios[0]:.2f}", f"{p99:,.0f}", memory_cell(measured)]
    return [f"{rate:,.0f}" for rate in rates] + cells


COST_COLUMNS = ("rate against the baseline (range)", *PAIRED_COLUMNS[4:])


def cost_cells(rounds: list[Json]) -> list[str]:
    """The cells under COST_COLUMNS. They omit the rates, which only the comparison with other queues publishes."""
    _, _, ratio, _, *rest = paired_cells(rounds)
    return [ratio, *rest]


def markdown(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [f"| {' | '.join([*row, *[''] * (len(header) - len(row))])} |" for row in (header, *rows)]
    return "\n".join([lines[0], "|---|" + "---:|" * (len(header) - 1), *lines[1:]])


def update_block(page: Path, name: str, content: str, check: bool = False) -> None:
    """Replaces a generated block of a page; with `check`, exits if the block is out of date instead."""
    begin, end = f"<!-- {name}: generated by benches/tables.py -->\n", f"\n<!-- {name}: end -->"
    before, _, rest = page.read_text().partition(begin)
    current, found, after = rest.partition(end)
    if not found:
        sys.exit(f"{page.name} has no {name} block; restore the lines {begin.strip()} and {end.strip()}")
    if current != content:
        if check:
            sys.exit(f"the {name} block of {page.name} differs from benches/results; run benches/tables.py")
        page.write_text(before + begin + content + end + after)


def add_build_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--bin", type=Path, default=RELEASE, metavar="DIR", help="directory with combd and combload")
    parser.add_argument("--commit", help="commit that the binaries in --bin were built from")
    parser.add_argument("--data", metavar="DIR", help="where to create data directories; selects the disk")


def provenance(options: Options, published: bool) -> Json:
    """Identifies the build and the machine."""

    def output(*command: str) -> str:
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()

    for program in (options.bin / "combd", options.bin / "combload"):
        if not program.is_file():
            sys.exit(f"{program} does not exist; run tools/packaging/build-combd.sh or pass --bin")
    data = options.data or tempfile.gettempdir()
    if not Path(data).is_dir():
        sys.exit(f"--data {data} is not a directory; create it first")
    commit = options.commit
    if not commit and options.bin.resolve() == RELEASE.resolve():
        git = ("git", "-C", str(ROOT))
        modified = output(*git, "status", "--porcelain", "src", "tools/combload", "Cargo.toml", "Cargo.lock")
        commit = output(*git, "rev-parse", "--short", "HEAD") + ("-modified" if modified else "")
    if published and not commit:
        sys.exit("published results must name their build; pass --commit with --bin, or --out for a trial")
    cpu = proc_field("/proc/cpuinfo", "model name") or platform.machine()
    memory = int(proc_field("/proc/meminfo", "MemTotal")) / 2**20
    system = f"Linux {platform.release().split('-')[0]}, {output('df', '--output=fstype', data).split()[-1]}"
    return {
        "commit": commit or "unknown",
        "combd_sha256": hashlib.sha256((options.bin / "combd").read_bytes()).hexdigest(),
        "date": time.strftime("%Y-%m-%d", time.gmtime()),
        "hardware": f"{len(os.sched_getaffinity(0))} cores ({cpu}), {memory:.0f} GiB, {system}",
    }


def caption(build: Json) -> str:
    return f"Commit {build['commit']}, measured on {build['date']}; {build['hardware']}."


def positive(kind: Callable[[str], float]) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not 0 < kind(text) < float("inf"):
            raise argparse.ArgumentTypeError("expected a number greater than 0")
        return kind(text)

    return number


def selection(names: Collection[str]) -> Callable[[str], list[str]]:
    """An argument type for comma-separated names or shell patterns."""

    def select(text: str) -> list[str]:
        patterns = text.split(",")
        for pattern in patterns:
            if not fnmatch.filter(names, pattern):
                raise argparse.ArgumentTypeError(f"nothing matches {pattern!r}; choose from {', '.join(names)}")
        return [name for name in names if any(fnmatch.fnmatch(name, pattern) for pattern in patterns)]

    return select


@dataclass(frozen=True)
class Benchmark:
    """A benchmark's command line and table. `titles` maps scenario names to row titles."""

    name: str
    titles: Mapping[str, str]
    columns: Sequence[str]
    cells: Callable[[list[Json]], list[str]]

    @property
    def path(self) -> Path:
        return RESULTS / f"{self.name}.json"

    def parser(self, description: str | None, seconds: float, rounds: int = 3) -> argparse.ArgumentParser:
        parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
        add, names = parser.add_argument, ", ".join(self.titles)
        add("--scenarios", type=selection(self.titles), default="*", help=f"comma-separated names or patterns: {names}")
        add("--rounds", type=positive(int), default=rounds, help="rounds per scenario (%(default)s)")
        add("--seconds", type=positive(float), default=seconds, help="length of one measurement (%(default)s)")
        add("--scale", type=positive(float), default=1.0, help="factor for all sizes; scaled runs are not published")
        add("--out", type=Path, metavar="FILE", help="save a trial here instead of updating the published results")
        add_build_arguments(parser)
        return parser

    def row(self, name: str, result: Json | None) -> list[str]:
        if result is None:
            return [self.titles[name], "not run"]
        if "error" in result:
            return [self.titles[name], f"failed: {result['error']}"]
        return [self.titles[name], *self.cells(result["rounds"])]

    def table(self, results: Json) -> str:
        command = " ".join([f"benches/run.py {self.name}", *flags(results["settings"])])
        return f"{self.grid(results['scenarios'])}\n\n`{command}`. {caption(results['build'])}"

    def grid(self, scenarios: Json) -> str:
        return markdown(["scenario", *self.columns], [self.row(name, scenarios.get(name)) for name in self.titles])

    def publish(self, check: bool = False) -> None:
        absent = f"No results are recorded. Run `benches/run.py {self.name}`."
        content = self.table(json.loads(self.path.read_text())) if self.path.exists() else absent
        update_block(PAGE, self.name, content, check)

    def run(self, options: Options, measure: Callable[[str], list[Json]], **settings: object) -> None:
        """Measures the selected scenarios and saves after each. A failure is recorded and fails the run at its end."""
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
        has_table = f"<!-- {self.name}: " in PAGE.read_text()
        published = has_table and options.out is None and options.scale == 1
        path = self.path if published else options.out
        settings = {"rounds": options.rounds, "seconds": options.seconds, "scale": options.scale, **settings}
        results = resume(path, {"build": provenance(options, published), "settings": settings, "scenarios": {}})
        for name in options.scenarios:
            began = time.monotonic()
            try:
                result: Json = {"rounds": measure(name)}
            except BenchmarkError as error:
                print(f"{name}: {error}", file=sys.stderr)
                result = {"error": str(error).splitlines()[0]}
            results["scenarios"][name] = result
            cells = " | ".join(self.row(name, result)[1:])
            print(f"{name} ({time.monotonic() - began:.0f} s): {cells}", file=sys.stderr)
            if path:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(json.dumps(results, indent=1) + "\n")
            if published:
                self.publish()
        print(self.table(results))
        if failed := [name for name in options.scenarios if "error" in results["scenarios"][name]]:
            sys.exit(f"failed: {', '.join(failed)}")


def resume(path: Path | None, fresh: Json) -> Json:
    """Keeps saved scenarios only if binary, day, machine and settings are the same: a table never mixes builds."""
    if path is None or not path.exists():
        return fresh
    saved: Json = json.loads(path.read_text())
    same_build = all(saved["build"][key] == fresh["build"][key] for key in ("combd_sha256", "date", "hardware"))
    if same_build and saved["settings"] == fresh["settings"]:
        return saved
    print(f"replacing {path}: it is from another build, day, machine or settings", file=sys.stderr)
    return fresh
