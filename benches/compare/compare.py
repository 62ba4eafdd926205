"""Compares Comb with other durable queues on this machine. Build first with tools/packaging/build-combd.sh.

Every installed peer runs on its own directory, with an fsync before every response. A completed run replaces
benches/results/compare.jsonl and regenerates README.md, docs/internals/PERFORMANCE.md and the chart. Use --out for a trial.

Each measurement is saved at once, and a failed one is tried twice. Repeat the command to measure what is missing, or add
--all or more --rounds to extend a run.

--install puts Redis, Valkey and RabbitMQ (conda-forge, with micromamba), NATS (PyPI) and Queen (crates.io) under
~/.cache/comb/peers. PostgreSQL comes from Debian, which needs root.
"""

import argparse
import itertools
import json
import os
import platform
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from compare import comparison
from harness import RELEASE, BenchmarkError, Json, Options, add_build_arguments, positive, provenance, selection
from compare.peers import PEERS, TIMEOUT_SECONDS, Bare, Comb, Nats, Peer, Redis, build_clients, install, missing

PROGRESS = RELEASE.parent / "compare.jsonl"
PUBLISHED_SECONDS = 10
QUEUES = [peer for peer in PEERS.values() if peer is not Bare]


class Shape(NamedTuple):
    # Consecutive shapes of one group share a server.
    group: str
    method: str
    arguments: Sequence[int | None] = ()
    # The peers that run it without --all or --shapes.
    default: Sequence[type[Peer]] = ()


SHAPES = {
    "push-1x1": Shape("singles", "push", (1, 1), QUEUES),
    "push-1x8": Shape("singles", "push", (8, 1), QUEUES),
    "push-1x64": Shape("singles", "push", (64, 1), QUEUES),
    "push-1x256": Shape("singles", "push", (256, 1), (Comb, Redis)),
    "push-shared": Shape("singles", "push_shared", (500,), QUEUES),
    # This load is also the backlog of the drains. The slowest drain is first, because deleted rows slow PostgreSQL down.
    "push-100x16": Shape("backlog", "push", (16, 100), QUEUES),
    "drain-1x16": Shape("backlog", "drain", (16, 1), QUEUES),
    "drain-1x16-combined": Shape("backlog", "drain_combined", (16, 1), QUEUES),
    "drain-10x16": Shape("backlog", "drain", (16, 10), (Comb, Redis, Nats)),
    "drain-10x16-combined": Shape("backlog", "drain_combined", (16, 10)),
    "drain-100x16": Shape("backlog", "drain", (16, 100), QUEUES),
    "ack-1x16": Shape("acks", "acks", (16,)),
    "push-100x16-binary": Shape("binary", "push_binary", (16, 100)),
    "pipeline": Shape("pipeline", "pipeline", (None,)),
    "pipeline-20k": Shape("pipeline", "pipeline", (200,)),
    "fan-out": Shape("fan-out", "fan_out"),
    "partitions-in": Shape("partitions-in", "partitions_in"),
    "partitions-out": Shape("partitions-out", "partitions_out"),
    "restart": Shape("restart", "restart"),
}


class Run:
    """The measurements so far. Continues the file's last run if it has the same binary, commit, machine and lengths."""

    def __init__(self, path: Path, build: Json, options: Options) -> None:
        self.path, self.options = path, options
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        # A crash can leave half a line.
        complete = path.read_bytes().rpartition(b"\n")[0]
        saved = [json.loads(line) for line in complete.splitlines()]
        self.lines = [line for line in saved if line["run"] == saved[-1]["run"]]
        if saved:
            os.truncate(path, len(complete) + 1)
        if options.fresh or not all(self.continues(line, build) for line in self.lines):
            self.lines = []
        first = self.lines[0] if self.lines else {"run": datetime.now(UTC).isoformat(), "build": build}
        self.identity = {key: first[key] for key in ("run", "build")}

    def continues(self, line: Json, build: Json) -> bool:
        same_build = all(line["build"][key] == build[key] for key in ("commit", "combd_sha256", "hardware"))
        return same_build and line["length_s"] == self.length(line["shape"])

    def length(self, shape: str) -> float:
        is_headline = comparison.usual_form(shape) in map(comparison.usual_form, comparison.HEADLINES)
        return float(is_headline and self.options.headline_seconds or self.options.seconds)

    def pending(self, number: int, peer: type[Peer], shapes: Sequence[str]) -> list[str]:
        done = {line["shape"] for line in self.lines if (line["round"], line["peer"]) == (number, peer.name)}
        return [shape for shape in shapes if shape not in done]

    def measure(self, number: int, server: Peer, name: str) -> None:
        shape, seconds = SHAPES[name], self.length(name)
        conditions = {"cores": os.cpu_count(), "kernel": platform.release(), "load": round(os.getloadavg()[0], 2)}
        server.timeout = TIMEOUT_SECONDS + 8 * seconds
        line = {**self.identity, "round": number, "peer": server.name, "shape": name, "length_s": seconds}
        line |= getattr(server, shape.method)(*shape.arguments, seconds)
        line["conditions"] = {"version": server.version(), **conditions}
        with self.path.open("a") as file:
            print(json.dumps(line), file=file)
        print(json.dumps(line), flush=True)
        self.lines.append(line)

    def complete(self, number: int, peer: type[Peer], shapes: Sequence[str]) -> None:
        """Measures the missing shapes on a fresh server, and starts another one after each failure."""
        failures: list[str] = []
        while rest := [shape for shape in self.pending(number, peer, shapes) if failures.count(shape) < 2]:
            shape = rest[0]
            try:
                with (
                    tempfile.TemporaryDirectory(prefix="compare-", dir=self.options.data) as home,
                    peer(home, self.options) as server,
                ):
                    for shape in rest:
                        self.measure(number, server, shape)
            except (BenchmarkError, OSError, ValueError, subprocess.SubprocessError) as error:
                print(f"round {number + 1}, {peer.name}, {shape} failed: {error}", file=sys.stderr)
                failures.append(shape)


def schedule(options: Options, peers: Sequence[type[Peer]]) -> Iterator[tuple[int, type[Peer], list[str]]]:
    """Yields a round, a peer and one group of shapes. The machine's speed drifts, so every other round is reversed."""
    groups = [list(names) for _, names in itertools.groupby(options.shapes or SHAPES, lambda name: SHAPES[name].group)]
    for number, names in itertools.product(range(options.rounds), groups):
        for peer in peers[::-1] if number % 2 else peers:
            wanted = [name for name in names if options.all or options.shapes or peer in SHAPES[name].default]
            if supported := [name for name in wanted if SHAPES[name].method in peer.loads]:
                yield number, peer, supported


def installed_peers(options: Options) -> list[type[Peer]]:
    peers = [PEERS[name] for name in options.peers or PEERS]
    for peer in peers:
        for need in missing(peer, options) if options.install else ():
            install(need)
        if lacks := missing(peer, options):
            print(f"{peer.name} is left out, because {', '.join(lacks)} is missing; use --install", file=sys.stderr)
    return [peer for peer in peers if not missing(peer, options)]


def compare(options: Options) -> None:
    build = provenance(options, published=options.lines is None)
    steps = list(schedule(options, installed_peers(options)))
    if not steps:
        sys.exit("no installed peer runs the selected loads; change the selection, or use --install or --all")
    if any(peer.library for _, peer, _ in steps):
        build_clients()
    run, began = Run(options.lines or PROGRESS, build, options), time.monotonic()
    print(f"saving to {run.path}, which has {len(run.lines)} measurements of this run", file=sys.stderr)
    for index, (number, peer, shapes) in enumerate(steps, 1):
        progress = f"[{index}/{len(steps)}, {time.monotonic() - began:.0f} s]"
        print(f"{progress} round {number + 1}, {peer.name}: {', '.join(shapes)}", file=sys.stderr)
        run.complete(number, peer, shapes)
    if run.lines:
        print(comparison.Comparison(run.lines).table(), file=sys.stderr)
    print(f"took {(time.monotonic() - began) / 60:.1f} minutes", file=sys.stderr)
    if failed := sorted({f"{step[1].name} {shape}" for step in steps for shape in run.pending(*step)}):
        sys.exit(f"failed: {', '.join(failed)}. Nothing was published; repeat the command to measure only these")
    if options.lines is None:
        comparison.RUN.write_text("".join(json.dumps(line) + "\n" for line in run.lines))
        comparison.publish()


def parse(words: Sequence[str]) -> Options:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--install", action="store_true", help="first install the peers that are missing")
    add("--rounds", type=positive(int), default=3)
    add("--seconds", type=positive(float), default=PUBLISHED_SECONDS, help="length of one measurement (%(default)s)")
    add("--headline-seconds", type=positive(float), help=f"another length for {', '.join(comparison.HEADLINES)}")
    add("--all", action="store_true", help="run every load on every peer that supports it")
    add("--fresh", action="store_true", help="start a new run instead of continuing the last one")
    add("--peers", type=selection(PEERS), help=f"comma-separated names or patterns: {', '.join(PEERS)}")
    add("--shapes", type=selection(SHAPES), help=f"comma-separated names or patterns: {', '.join(SHAPES)}")
    add("--drained", type=int, default=sys.maxsize, help="maximum messages of one drain by redis-benchmark")
    add("--queen", default="queen", help="program of queen-engine")
    add("--lines", "--out", type=Path, metavar="FILE", help="append a trial to this file instead of publishing")
    add_build_arguments(parser)
    add("--table", action="store_true", help="only regenerate the tables and the chart")
    add("--check", action="store_true", help="only check that they match the results")
    options = parser.parse_args(words)
    if options.lines is None and min(options.seconds, options.headline_seconds or options.seconds) < PUBLISHED_SECONDS:
        parser.error(f"published rounds last at least {PUBLISHED_SECONDS} seconds; pass --out for a trial")
    return options


def main() -> None:
    options = parse(sys.argv[1:])
    if options.table or options.check:
        comparison.publish(options.check)
    else:
        compare(options)


if __name__ == "__main__":
    main()
