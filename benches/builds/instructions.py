"""Instructions per message of one or two builds of combd, counted by Callgrind.

Each build gets the same requests in the same order from one client, with messages of 256 bytes. The storage thread is also counted alone.
Counts include timed background work, which Callgrind's slowdown exaggerates. Needs Valgrind.
CI runs --check on target/debug/combd, which is only partly optimized, and pauses between requests, so the recorded counts exceed those of an optimized build.
"""

import argparse
import http.client
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from harness import RESULTS, Json

PAYLOAD = "x" * 254
RECORD = RESULTS / "instructions.json"
TOLERANCE = 0.05
# The daemon does its other duties once it has been idle for 5 ms (ADR 16). In the build of the tests, the time between two
# requests is close to that, so the count would depend on the machine's speed. With this pause, the duties always run.
CHECK_PAUSE_SECONDS = 0.008
QUIET_SAMPLES = 5
# Callgrind counts `rep movsb` once per byte, so a large copy would seem to cost more than many small ones.
VECTOR_COPIES = {"GLIBC_TUNABLES": "glibc.cpu.x86_rep_movsb_threshold=0x40000000"}
EFFECTS = "push and effect with `confirmed`, 16 partitions"
CHECKED = ("push 1", "pop and ack 1", EFFECTS)


class Client:
    """One connection to a daemon."""

    def __init__(self, port: int, pause: float) -> None:
        """Prepare a connection to this loopback port. The client pauses for so many seconds before each request."""
        self.pause = pause
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=300)

    def call(self, path: str, body: object = None, method: str = "POST") -> Any:
        """Send a request, which must succeed."""
        time.sleep(self.pause)
        self.connection.request("GET" if body is None else method, path, None if body is None else json.dumps(body))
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
            acks = list(map(completion, popped["messages"]))
            self.call("/api/v1/ack/batch", {"acknowledgments": acks})
            count += len(acks)
        return count

    def perform_effects(self, queue: str, messages: int, partitions: int) -> int:
        """Push messages, and send the requests of a worker library for an effect that has a `confirmed` step."""
        self.call(f"/api/v1/contracts/{queue}/g", {}, "PUT")
        self.push(queue, messages, 100, lambda n: n % partitions)
        path = f"/api/v1/ack-and-pop/queue/{queue}?consumerGroup=g&reserve=true&hints=true"
        path += f"&batch={partitions}&partitions={partitions}"
        report: Json = {"steps": [], "acknowledgments": []}
        count = 0
        while popped := (self.call(path, report)["pop"] or {}).get("messages"):
            owners = [
                {"operationId": each["id"], "ownerToken": each["ownerToken"], "fence": each["fence"]}
                for each in (message["operation"] for message in popped)
            ]
            for step in ({"step": "attempt", "attemptId": "1"}, {"step": "confirm", "resultId": "result"}):
                steps = [owner | step | {"requireLocalCommit": True} for owner in owners]
                results = self.call("/api/v1/operations/batch", {"steps": steps})["results"]
                if not all(result["success"] for result in results):
                    raise ConnectionError(results)
            commits = [{"operationId": owner["operationId"], "step": "commit"} for owner in owners]
            report = {"steps": commits, "acknowledgments": list(map(completion, popped))}
            count += len(popped)
        if count != messages:
            raise ConnectionError(f"{count} of {messages} effects were performed")
        return count


def completion(message: Json) -> Json:
    """The ack that completes a message."""
    return {key: message[key] for key in ("transactionId", "partitionId", "leaseId")} | {"status": "completed"}


LOADS: dict[str, Callable[[Client], int]] = {
    "push 1": lambda client: client.push("single", 2000, 1, lambda n: n % 16),
    "pop and ack 1": lambda client: client.drain("single", 1, 1),
    "push 100": lambda client: client.push("batch", 40_000, 100, lambda n: n // 100 % 16),
    "pop and ack 100": lambda client: client.drain("batch", 100, 1),
    "push 100, a new partition each": lambda client: client.push("orders", 20_000, 100, lambda n: n),
    "pop and ack 64 partitions": lambda client: client.drain("orders", 64, 64),
    EFFECTS: lambda client: client.perform_effects("effects", 1600, 16),
}


def connect(port: int, daemon: subprocess.Popen[bytes], pause: float) -> Client:
    """Wait until the daemon is ready."""
    while daemon.poll() is None:
        client = Client(port, pause)
        try:
            client.call("/health")
        except OSError:
            time.sleep(0.5)
        else:
            return client
    raise SystemExit("combd did not start")


def wait_for_spare_files(data: Path) -> None:
    """Wait until the daemon has stopped writing the files that it prepares after a start, which is not work per message."""
    sizes: list[bytes] = []
    while not sizes or sizes[-QUIET_SAMPLES:] != sizes[-1:] * QUIET_SAMPLES:
        time.sleep(0.5)
        # A file can be renamed while it is counted, which only changes this sample.
        sizes.append(subprocess.run(["du", "-s", str(data)], check=False, capture_output=True).stdout)


def total(profile: Path) -> int:
    """Return the instructions in one thread's profile."""
    return next(int(line.split()[1]) for line in profile.read_text().splitlines() if line.startswith("totals:"))


def measure(combd: Path, loads: Iterable[str], keep: Path | None, pause: float = 0) -> dict[str, tuple[float, float]]:
    """Run the loads against one daemon, and return the counts of all threads and of the storage thread."""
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
        command = [*valgrind, str(combd), *flags, "--log-scrub-bytes-per-second=0"]
        with subprocess.Popen(command, env=os.environ | VECTOR_COPIES) as daemon:
            try:
                client, results = connect(port, daemon, pause), {}
                wait_for_spare_files(Path(home, "data"))
                for number, name in enumerate(loads, start=1):
                    subprocess.run(["callgrind_control", "--zero", str(daemon.pid)], check=True, capture_output=True)
                    messages = LOADS[name](client)
                    subprocess.run(["callgrind_control", "--dump", str(daemon.pid)], check=True, capture_output=True)
                    threads = list(Path(home).glob(f"count.{number}-*"))
                    storage = max(threads, key=lambda profile: profile.read_text().count("broker::state"))
                    results[name] = sum(map(total, threads)) / messages, total(storage) / messages
                    if keep:
                        keep.mkdir(parents=True, exist_ok=True)
                        for profile in threads:
                            shutil.copy(profile, keep / profile.name.replace("count", "callgrind.out"))
                return results
            finally:
                daemon.kill()


def increases(recorded: dict[str, int], counts: dict[str, int]) -> list[str]:
    """The loads whose count exceeds the recorded one by more than the tolerance."""
    return [name for name, count in counts.items() if count > recorded[name] * (1 + TOLERANCE)]


def check(counts: dict[str, int]) -> None:
    """Exit with an error if a count has risen."""
    record = json.loads(RECORD.read_text())
    for name, count in counts.items():
        print(f"{name}: {count:,}, which is {count / record['counts'][name]:.3f} of the recorded count")
    if risen := increases(record["counts"], counts):
        raise SystemExit(
            f"the instruction count rose by more than {TOLERANCE:.0%} for: {'; '.join(risen)}\n"
            f"Find the cause with --profiles. If it is a compiler other than {record['compiler']}, use --record."
        )


def print_table(builds: list[dict[str, tuple[float, float]]]) -> None:
    """Print the counts of one build, or of two with their ratios."""
    columns = " | after | ratio" * (len(builds) - 1)
    print(f"| load | all threads{columns} | storage thread{columns} |\n|---|" + "---:|" * (4 * len(builds) - 2))
    for name in builds[0]:
        cells = [
            f"{first:,.0f}" + "".join(f" | {other:,.0f} | {other / first:.2f}" for other in others)
            for first, *others in zip(*(build[name] for build in builds), strict=True)
        ]
        print(f"| {name} | {' | '.join(cells)} |")


def main() -> None:
    """Count, and print, check or record the result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("combd", type=Path)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("after", type=Path, nargs="?", help="a second build to compare with the first")
    mode.add_argument("--check", action="store_true", help="fail if the build of the tests exceeds the recorded counts")
    mode.add_argument("--record", action="store_true", help="record the counts of the build of the tests")
    parser.add_argument("--profiles", type=Path, help="keep the last build's profiles in this directory")
    arguments = parser.parse_args()
    if not shutil.which("valgrind"):
        parser.error("valgrind was not found; install it")
    if not (arguments.check or arguments.record):
        programs = filter(None, (arguments.combd, arguments.after))
        print_table([measure(program, LOADS, arguments.profiles) for program in programs])
        return
    measured = measure(arguments.combd, CHECKED, arguments.profiles, CHECK_PAUSE_SECONDS)
    counts = {name: round(count) for name, (count, _) in measured.items()}
    if arguments.check:
        check(counts)
    else:
        compiler = subprocess.check_output(["rustc", "--version"], text=True).strip()
        RECORD.write_text(json.dumps({"compiler": compiler, "counts": counts}, indent=2) + "\n")


if __name__ == "__main__":
    main()
