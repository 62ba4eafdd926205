"""History in an S3 server on the loopback: its size against the local disk space, and the cost of draining it.

It needs SeaweedFS: pass --weed, or run tools/archive/s3.sh once to install it. During the drain, a proxy delays and
counts every request. The baseline drains the same messages from local files with a cold page cache. Payloads are random
characters, which compress little, so the requests and bytes are near their worst case.
"""

import argparse
import base64
import importlib
import os
import random
import shutil
import socket
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

from harness import ROOT, Benchmark, Daemon, Json, Options, interleave, median_range, running, scaled

MIB = 1 << 20
DELAY_SECONDS = 0.03
PAYLOAD_BYTES = 1000
PORTION = 15_000
FILES = {"COMB_LOG_SEGMENT_BYTES": "16MiB", "COMB_LOG_CURSOR_FILE_BYTES": "1MiB", "COMB_LOG_COMPRESSION": "eager"}
TIERING = {"COMB_TIERING_LOCAL_BYTES": "1", "COMB_TIERING_CACHE_BYTES": "64MiB", "COMB_ARCHIVE_INTERVAL_MS": "50"}

# The title, the numbers of messages and partitions, and whether each message of a push goes to another one.
SCENARIOS = {
    "ordered": ("16 partitions, in log order", 1_800_000, 16, False),
    "interleaved": ("1,000 interleaved partitions, shorter history", 360_000, 1000, True),
}
COLUMNS = (
    "remote / peak local MiB",
    "history ratio",
    "local, msg/s",
    "remote, msg/s",
    "drain ratio (range)",
    "GETs per GiB",
    "fetched per delivered byte",
)


def cells(rounds: list[Json]) -> list[str]:
    def median(key: str, side: str = "measured") -> float:
        return float(statistics.median(pair[side][key] for pair in rounds))

    remote, local = median("remote_bytes"), max(pair["measured"]["peak_local_bytes"] for pair in rounds)
    delivered = median("messages") * PAYLOAD_BYTES
    return [
        f"{remote / MIB:,.0f} / {local / MIB:,.0f}",
        f"{remote / local:.1f}",
        f"{median('rate', 'baseline'):,.0f}",
        f"{median('rate'):,.0f}",
        median_range([pair["measured"]["rate"] / pair["baseline"]["rate"] for pair in rounds]),
        f"{median('gets') * 1024 * MIB / delivered:.0f}",
        f"{median('fetched_bytes') / delivered:.2f}",
    ]


BENCHMARK = Benchmark("tiering", {name: case[0] for name, case in SCENARIOS.items()}, COLUMNS, cells)


class Proxy:
    """Delays each request to a port on the loopback, and records the GETs and the sizes of all responses."""

    def __init__(self, port: int) -> None:
        self.gets: list[float] = []
        self.received: list[int] = []
        listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        threading.Thread(target=self._accept, args=(listener, port), daemon=True).start()

    def _accept(self, listener: socket.socket, port: int) -> None:
        while True:
            ends = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
            for end in ends:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for direction in (self._requests, self._responses):
                threading.Thread(target=direction, args=ends, daemon=True).start()

    def _requests(self, client: socket.socket, server: socket.socket) -> None:
        with suppress(OSError):
            # The client does not pipeline, so each request starts a read.
            while data := client.recv(MIB):
                if data.startswith(b"GET /"):
                    self.gets.append(time.monotonic())
                if data.startswith((b"GET /", b"PUT /", b"HEAD /", b"POST /")):
                    time.sleep(DELAY_SECONDS)
                server.sendall(data)
            server.shutdown(socket.SHUT_WR)

    def _responses(self, client: socket.socket, server: socket.socket) -> None:
        buffer = memoryview(bytearray(MIB))
        with suppress(OSError), client, server:
            while size := server.recv_into(buffer):
                self.received.append(size)
                client.sendall(buffer[:size])


@contextmanager
def s3_server(options: Options) -> Iterator[dict[str, str]]:
    """Runs the server of the archive's tests, and yields the settings that reach it."""
    sys.path.append(str(ROOT / "tools" / "archive"))
    check = importlib.import_module("s3_check")
    with tempfile.TemporaryDirectory(prefix="comb-s3-", dir=options.data) as home:
        site = check.Site(options, Path(home))
        try:
            site.start_server()
            yield {**site.environment, "COMB_ARCHIVE_URL": f"s3://{check.BUCKET}/tiering"}
        finally:
            for child in site.children:
                child.kill()
                child.wait()


def local_bytes(daemon: Daemon) -> int:
    """The disk space of the data directory, with the open files that have no name in it, such as the cache."""
    data, blocks = (daemon.home / "data").resolve(), {}
    with suppress(OSError):
        for path in [*data.rglob("*"), *Path(f"/proc/{daemon.process.pid}/fd").iterdir()]:
            with suppress(OSError):
                if not path.is_symlink() or path.readlink().is_relative_to(data):
                    stat = path.stat()
                    blocks[stat.st_ino] = stat.st_blocks
    return 512 * sum(blocks.values())


@contextmanager
def sampling(daemon: Daemon, sizes: list[int]) -> Iterator[None]:
    done = threading.Event()

    def sample() -> None:
        while not done.wait(0.2):
            sizes.append(local_bytes(daemon))

    threading.Thread(target=sample, daemon=True).start()
    try:
        yield
        sizes.append(local_bytes(daemon))
    finally:
        done.set()


def await_offloading(daemon: Daemon, remaining: int) -> None:
    """Waits until at most this many sealed segments are local."""
    deadline, segments = time.monotonic() + 60, daemon.home / "data" / "segments"
    while sum(path.with_suffix(".seg").stat().st_size > MIB for path in segments.glob("*.idx")) > remaining:
        if time.monotonic() > deadline:
            raise daemon.failure("segments are not offloaded")
        time.sleep(0.02)


def write_payloads(home: Path, size: int, count: int) -> Path:
    """A file of random JSON strings, one per line."""
    path, source = home / "payloads", random.Random(1)
    path.write_bytes(b"".join(b'"%s"\n' % base64.b64encode(source.randbytes(size))[: size - 2] for _ in range(count)))
    return path


def measure(options: Options, count: int, partitions: int, spread: bool) -> list[Json]:
    messages = scaled(options, count)
    sizes: list[int] = []
    with s3_server(options) as store, running(options) as local, running(options) as tiered:
        payloads = write_payloads(local.home, PAYLOAD_BYTES, PORTION)
        shape = {"spread": spread, "payload_file": payloads, "connections": 4}
        proxy = Proxy(urlsplit(store["AWS_ENDPOINT_URL"]).port or 0)
        for daemon, settings in ((local, FILES), (tiered, FILES | TIERING | store)):
            daemon.stop()
            shutil.rmtree(daemon.home / "data")
            daemon.start(settings)
            # Index files stay local for the deduplication window, which history has left.
            daemon.call("POST", "/api/v1/configure", {"queue": "load", "options": {"dedupWindowSeconds": 1}})
        stored, pushed = local.fill(messages, partitions, **shape), 0
        with sampling(tiered, sizes):
            while pushed < messages:
                pushed += tiered.fill(PORTION, partitions, **shape)
                await_offloading(tiered, 1)
        local.settle(60)

        def drain(daemon: Daemon, settings: dict[str, str], pending: int, number: int) -> Json:
            daemon.stop()
            daemon.evict_page_cache()
            daemon.start(settings)
            daemon.settle()
            proxy.gets.clear()
            proxy.received.clear()
            return daemon.drain([f"readers-{number}"], pending)

        def remote(number: int) -> Json:
            with sampling(tiered, sizes):
                sample = drain(tiered, FILES | TIERING | store | {"AWS_ENDPOINT_URL": proxy.url}, pushed, number)
            return {
                **sample,
                "gets": len(proxy.gets),
                "fetched_bytes": sum(proxy.received),
                "remote_bytes": tiered.call("GET", "/health")["archive"]["remoteBytes"],
                "peak_local_bytes": max(sizes),
            }

        return interleave(options.rounds, baseline=lambda number: drain(local, FILES, stored, number), measured=remote)


def parse(parser: argparse.ArgumentParser) -> Options:
    """Parses the command line, with an option for the S3 server."""
    cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"))
    installed = shutil.which("weed") or next(cache.glob("comb/tools/seaweedfs-*/bin/weed"), None)
    parser.add_argument("--weed", type=Path, default=installed, required=not installed, help="the SeaweedFS program")
    arguments = parser.parse_args()
    os.environ["PATH"] = f"{arguments.weed.parent}:{os.environ['PATH']}"
    return arguments


if __name__ == "__main__":
    arguments = parse(BENCHMARK.parser(__doc__, seconds=15.0, rounds=1))
    BENCHMARK.run(arguments, lambda name: measure(arguments, *SCENARIOS[name][1:]))
