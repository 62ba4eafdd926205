"""Runs a combd binary on a free loopback port."""

import json
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

START_TIMEOUT_SECONDS = 60


@dataclass
class Daemon:
    """A running combd process."""

    process: subprocess.Popen[bytes]
    url: str

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request and return its JSON response; raise on an error status."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, method=method, data=data)
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.loads(response.read() or "null")


def free_port() -> int:
    """Return a loopback port that nothing listens on."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextmanager
def running(combd: Path, data: Path, *flags: str) -> Iterator[Daemon]:
    """Start combd, wait until it is ready, and kill it on exit if it is still running."""
    port = free_port()
    command = [str(combd), f"--data={data}", f"--port={port}", "--log-filter=error", *flags]
    with subprocess.Popen(command, env={}) as process:
        try:
            daemon = Daemon(process, f"http://127.0.0.1:{port}")
            _wait_until_ready(daemon)
            yield daemon
        finally:
            process.kill()


def _wait_until_ready(daemon: Daemon) -> None:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while daemon.process.poll() is None and time.monotonic() < deadline:
        try:
            daemon.call("GET", "/health")
        except OSError:
            time.sleep(0.05)
        else:
            return
    raise SystemExit("combd did not become ready; see its log above")
