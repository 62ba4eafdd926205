"""A daemon for one test."""

import asyncio
import contextlib
import os
import shutil
import socket
import subprocess
import tempfile
import time
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Self
from unittest import mock
from urllib.parse import urlencode

from .._blocking import BlockingClient, _complete
from .._client import File
from .._errors import CombError, ConfigurationError, Unavailable
from .._messages import Json
from .._shards import Deployment
from .._transport import Transport
from .._worker import Worker
from ._faults import Fault
from ._idle import list_operations, run_until_idle

START_SECONDS = 60
# Variables instead of flags, so that the caller's flags take precedence.
SMALL_FILES = {
    "COMB_LOG_SEGMENT_BYTES": "4MiB",
    "COMB_LOG_CURSOR_FILE_BYTES": "1MiB",
    "COMB_LOG_CHECKPOINT_CURSOR_BYTES": "1MiB",
    "COMB_LOG_GROUP_BYTES": "256KiB",
}


def _release(owner: int, resources: contextlib.ExitStack) -> None:
    if os.getpid() == owner:  # not in a forked child
        resources.close()


class Daemon:
    """Starts `combd` with these flags, small files in a temporary directory, and a free loopback port.

    `program` defaults to COMBD, or `combd` on the PATH. Use it in a `with` block, or call `close`.
    """

    def __init__(self, *flags: str, program: File | None = None) -> None:
        name = os.fspath(program or os.environ.get("COMBD") or "combd")
        if not (path := shutil.which(name)):
            raise ConfigurationError(f"cannot find the program {name!r}; install Comb, or set COMBD to combd's path")
        self._resources = resources = contextlib.ExitStack()
        self._finalizer = weakref.finalize(self, _release, os.getpid(), resources)
        self._directory = Path(tempfile.mkdtemp(prefix="comb-test-"))
        resources.callback(shutil.rmtree, self._directory, ignore_errors=True)
        # Bound but not listening, so that no other socket takes the port while the daemon is down.
        reservation = resources.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        port = reservation.getsockname()[1]
        self._command = [os.path.abspath(path), f"--data={self._directory / 'data'}", f"--port={port}", *flags]
        self.url = f"http://127.0.0.1:{port}"
        try:
            self.client = resources.enter_context(BlockingClient(self.url))
            self._start()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self) -> None:
        settings = ("COMB_", "QUEEN_", "JWT_", "PORT", "NOTIFY_SOCKET")
        env = {name: value for name, value in os.environ.items() if not name.startswith(settings)} | SMALL_FILES
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env)
        self._resources.callback(self._process.wait)
        self._resources.callback(self._process.kill)
        deadline = time.monotonic() + START_SECONDS
        with BlockingClient(self.url, retry_for=0) as client:
            while self._process.poll() is None and time.monotonic() < deadline:
                with contextlib.suppress(CombError):
                    client.request("GET", "/health")
                    return
                time.sleep(0.005)
        raise Unavailable(f"combd did not become ready. Its log ends with:\n{self.log()[-2000:]}")

    def kill(self) -> None:
        """Sends SIGKILL, and keeps the data and the port."""
        self._process.kill()
        self._process.wait()

    def restart(self) -> None:
        """Kills the daemon if it is running, and starts it with the same data and port."""
        self.kill()
        self._start()

    def close(self) -> None:
        """Kills the daemon and deletes its data."""
        self._finalizer()

    def log(self) -> str:
        """The daemon's output so far."""
        return (self._directory / "log").read_text(errors="replace")

    @contextlib.contextmanager
    def as_default(self) -> Iterator[None]:
        """Sets COMB_URL, and redirects the clients that were already created without a URL."""
        with (
            mock.patch.dict(os.environ, COMB_URL=self.url),
            mock.patch.object(Transport, "default_redirect", Deployment([self.url], None)),
        ):
            yield

    def operations(self, queue: str) -> list[Json]:
        """The records of the queue's operations, open and settled."""
        lists = (list_operations(self.client._client, queue=queue, settled=settled) for settled in ("false", "true"))
        return list({each["id"]: each for operations in lists for each in _complete(operations)}.values())

    def dead_letters(self, queue: str) -> list[Json]:
        """The queue's dead letters."""
        letters: list[Json] = []
        while True:
            page = self.client.request("GET", f"/api/v1/dlq?{urlencode({'queue': queue, 'offset': len(letters)})}")
            if not page["messages"]:
                return letters
            letters += page["messages"]

    def run_until_idle(self, worker: Worker, *faults: Fault, timeout: float = 30, call_timeout: float = 2) -> None:
        """Runs the worker against this daemon until only work for an operator is left, or raises TimeoutError.

        Each fault applies to one call of a handler, in order. Retries have no backoff. Effects have no grace, never
        pause, and time out after at most `call_timeout` seconds. A new group starts at the first message.
        It waits for messages whose delay is at most `call_timeout`. Schedules are validated, but do not run.

        A `retry_after` still applies, and an `attemptMaxSeconds` in `contract` is ignored. The run fails if a fault
        never fires.
        """
        with contextlib.suppress(RuntimeError):
            asyncio.get_running_loop()
            raise ConfigurationError("an event loop is running; in an asynchronous test, await arun_until_idle")
        asyncio.run(self.arun_until_idle(worker, *faults, timeout=timeout, call_timeout=call_timeout))

    async def arun_until_idle(
        self, worker: Worker, *faults: Fault, timeout: float = 30, call_timeout: float = 2
    ) -> None:
        """`run_until_idle` for asynchronous tests."""
        await run_until_idle(self.url, worker, faults, timeout, call_timeout)
