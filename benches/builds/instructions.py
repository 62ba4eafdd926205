"""Instructions per message of two builds of combd, counted by Callgrind.

Each build gets the same requests in the same order from one client, with messages of 256 bytes. The storage thread is also counted alone.
Counts include timed background work, which Callgrind's slowdown exaggerates. Needs Valgrind and optimized builds.
"""

import argparse
import http.client
import json
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

PAYLOAD = "x" * 254


class Client:
    """One connection to a daemon."""

    def __init__(self, port: int) -> None:
        """Prepare a connection to this loopback port."""
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=300)

    def call(self, path: str, body: object = None) -> Any:
        """Send a request, which must succeed."""
        self.connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body))
        response = self.connection.getresponse()
        text = response.read()
        if response.status >= http.client.MULTIPLE_CHOICES:
            raise ConnectionError(text)
        return json.loads(text or "null")

    def push(self, queue: str, messages: int, batch: int, partition: Callable[[int], int]) -> int:
        """Push messages in batches, and return their number."""
        for first in range(0, messages, batch):
            items = [
                {"queue": queue, "partition": f"p{partition(n)}", "transactionId": f"t{n}", "payload": PAYLOAD}
                for n in range(first, first + batch)
            ]
            self.call("/api/v1/push", {"items": items})
        return messages

    def drain(self, queue: str, batch: int, partitions: int) -> int:
        """Pop and ack all messages, and return their number."""
        count = 0
        while popped := self.call(f"/api/v1/pop/queue/{queue}?batch={batch}&partitions={partitions}"):
            keys = ("transactionId", "partitionId", "leaseId")
            acks = [{key: message[key] for key in keys} | {"status": "completed"} for message in popped["messages"]]
            self.call("/api/v1/ack/batch", {"acknowledgments": acks})
            count += len(acks)
        return count


LOADS: dict[str, Callable[[Client], int]] = {
    "push 1": lambda client: client.push("single", 2000, 1, lambda n: n % 16),
    "pop and ack 1": lambda client: client.drain("single", 1, 1),
    "push 100": lambda client: client.push("batch", 40_000, 100, lambda n: n // 100 % 16),
    "pop and ack 100": lambda client: client.drain("batch", 100, 1),
    "push 100, a new partition each": lambda client: client.push("orders", 20_000, 100, lambda n: n),
    "pop and ack 64 partitions": lambda client: client.drain("orders", 64, 64),
}


def connect(port: int, daemon: subprocess.Popen[bytes]) -> Client:
    """Wait until the daemon is ready."""
    while daemon.poll() is None:
        client = Client(port)
        try:
            client.call("/health")
        except OSError:
            time.sleep(0.5)
        else:
            return client
    raise SystemExit("combd did not start")


def total(profile: Path) -> int:
    """Return the instructions in one thread's profile."""
    return next(int(line.split()[1]) for line in profile.read_text().splitlines() if line.startswith("totals:"))


def measure(combd: Path, keep: Path | None) -> dict[str, tuple[float, float]]:
    """Run every load against one daemon, and return the counts of all threads and of the storage thread."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with tempfile.TemporaryDirectory() as home:
        valgrind = [
            "valgrind",
            "--quiet",
            "--tool=callgrind",
            "--separate-threads=yes",
            f"--callgrind-out-file={home}/count",
        ]
        flags = [
            f"--data={home}/data",
            f"--port={port}",
            "--io-backend=threads",
            "--io-spin-us=0",
            "--log-filter=error",
        ]
        with subprocess.Popen([*valgrind, str(combd), *flags, "--log-scrub-bytes-per-second=0"]) as daemon:
            try:
                client, results = connect(port, daemon), {}
                for number, (name, load) in enumerate(LOADS.items(), start=1):
                    subprocess.run(["callgrind_control", "--zero", str(daemon.pid)], check=True, capture_output=True)
                    messages = load(client)
                    subprocess.run(["callgrind_control", "--dump", str(daemon.pid)], check=True, capture_output=True)
                    threads = list(Path(home).glob(f"count.{number}-*"))
                    storage = max(threads, key=lambda profile: profile.read_text().count("comb::broker::state"))
                    results[name] = sum(map(total, threads)) / messages, total(storage) / messages
                    if keep:
                        keep.mkdir(parents=True, exist_ok=True)
                        shutil.copy(storage, keep / f"callgrind.out.{number}")
                return results
            finally:
                daemon.kill()


def main() -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("before", type=Path)
    parser.add_argument("after", type=Path)
    parser.add_argument("--profiles", type=Path, help="keep the profiles of AFTER's storage thread in this directory")
    arguments = parser.parse_args()
    before, after = measure(arguments.before, None), measure(arguments.after, arguments.profiles)
    print(
        "| load | all threads, before | after | ratio | storage thread, before | after | ratio |\n|---|" + "---:|" * 6
    )
    for name in LOADS:
        cells = (
            f"{old:,.0f} | {new:,.0f} | {new / old:.2f}" for old, new in zip(before[name], after[name], strict=True)
        )
        print(f"| {name} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
