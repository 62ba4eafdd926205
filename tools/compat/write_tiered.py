"""Write a fixture with partition tables, compressed segments and stubs, and its archive, with a released combd.

Stubs contain the URL of their archive. That is s3://bucket, so that a test can serve it from any address. The script
needs moto_server. tools/combctl/tests/offline/archive/tiering/released.rs checks the fixture.
"""

import argparse
import re
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from daemon import Daemon, free_port, running
from write_data import SMALL_FILES, ack_body, compress, pop, push

PARTITIONS = 100
TIMEOUT_SECONDS = 90


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """Poll a condition, which may fail while a server starts or a file is replaced."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with suppress(OSError):
            if condition():
                return
        time.sleep(0.2)
    raise SystemExit(f"timed out waiting for {what}")


def call_bucket(endpoint: str, method: str, key: str = "") -> bytes:
    """Send a request to moto, which does not verify signatures."""
    headers = {"Authorization": "AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request"}
    request = urllib.request.Request(f"{endpoint}/bucket/{key}", method=method, headers=headers)
    with urllib.request.urlopen(request, timeout=60) as response:
        return bytes(response.read())


def count_files(data: Path, pattern: str, magic: bytes) -> int:
    """Count the files that start with these bytes."""
    return sum(file.read_bytes().startswith(magic) for file in data.glob(pattern))


def push_round(daemon: Daemon, offset: int) -> None:
    """Add a message to each partition, which fills two segments, and dead-letter one of another queue."""
    push(daemon, "jobs", "p", f"dead-{offset}", offset)
    daemon.call("POST", "/api/v1/ack", ack_body(pop(daemon, "jobs", "p"), "dlq") | {"error": "invalid"})
    for number in range(PARTITIONS):
        push(daemon, "orders", f"p{number}", f"p{number}-{offset}", f"p{number}-{offset}".ljust(20_000, "x"))


def stop(daemon: Daemon) -> None:
    """Stop the daemon when the archive has every commit."""
    wait_until("the archive", lambda: daemon.call("GET", "/health")["archive"]["lagSeconds"] == 0)
    daemon.process.terminate()
    daemon.process.wait()


def populate(combd: Path, data: Path, endpoint: str) -> None:
    """Offload the first segments, then restart without tiering so that later ones are only compressed."""
    secret = data.with_name("secret")
    secret.write_text("secret")
    flags = [*SMALL_FILES, "--memory-partitions=20", "--log-compression=eager", "--archive=s3://bucket"]
    flags += [f"--archive-endpoint={endpoint}", "--archive-access-key-id=test"]
    flags += [f"--archive-secret-access-key-file={secret}"]
    with running(combd, data, *flags, "--tiering-local-bytes=1") as daemon:
        for queue in ("orders", "jobs"):
            daemon.call("POST", "/api/v1/configure", {"queue": queue, "options": {"dedupWindowSeconds": 0}})
        push_round(daemon, 0)
        wait_until("stubs", lambda: count_files(data, "segments/*.idx", b"CbRm") >= 2)
        stop(daemon)
    with running(combd, data, *flags, "--archive-snapshot-interval-seconds=5") as daemon:
        push_round(daemon, 1)
        wait_until("compression", lambda: count_files(data, "segments/*.seg", b"CbZs") >= 2)
        wait_until("a table in the archive", lambda: b".tab" in call_bucket(endpoint, "GET"))
        stop(daemon)


def main() -> None:
    """Write the fixture."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("combd", type=Path, help="the released binary")
    parser.add_argument("target", type=Path, help="a new directory in tests/fixtures")
    arguments = parser.parse_args()
    port = free_port()
    endpoint, command = f"http://127.0.0.1:{port}", ["moto_server", "--host=127.0.0.1", f"--port={port}"]
    with tempfile.TemporaryDirectory() as scratch, subprocess.Popen(command, stderr=subprocess.DEVNULL) as server:
        data, archive = Path(scratch, "data"), Path(scratch, "archive")
        try:
            wait_until("moto_server", lambda: call_bucket(endpoint, "PUT") is not None)
            populate(arguments.combd, data, endpoint)
            for key in re.findall("<Key>(.*?)</Key>", call_bucket(endpoint, "GET").decode()):
                (archive / key).parent.mkdir(parents=True, exist_ok=True)
                (archive / key).write_bytes(call_bucket(endpoint, "GET", key))
        finally:
            server.terminate()
        compress(data, arguments.target / "files")
        compress(archive, arguments.target / "archive")


if __name__ == "__main__":
    main()
