"""A real daemon and worker processes. COMBD and RUST_WORKER name the programs; ../test.sh sets both."""

import asyncio
import contextlib
import inspect
import itertools
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import jwt
from comb_worker import Client, Push
from doubles import CRASHED, Provider, serve

Process = subprocess.Popen[bytes]

# Both names need escaping in paths and queries.
QUEUE, GROUP = "orders/é #1", "bill&ing+?"
CONTRACT = "/api/v1/contracts/orders%2F%C3%A9%20%231/bill%26ing%2B%3F"
CONTROLS = "/api/v1/consumer-groups/bill%26ing%2B%3F/queues/orders%2F%C3%A9%20%231"
# The lease outlasts every test, so that no test can pass by waiting for it to end.
LIMITS = dict(concurrency=1, batch=10, lease=600, timeout=120, shutdown_timeout=120, backoff=1)
DEFAULTS = dict.fromkeys(LIMITS)
"""The settings of a worker that leaves these options to its library."""
UNFINISHED = ("pending", "processing")
LIBRARIES = ["python", "rust", "typescript"]
LANGUAGES = ["python", "python-sync", "rust", "typescript"]
SMALL_FILES = [
    "--log-segment-bytes=4MiB",
    "--log-cursor-file-bytes=1MiB",
    "--log-checkpoint-cursor-bytes=1MiB",
    "--log-group-bytes=256KiB",
]


def order_worker(language: str) -> list[str]:
    here = Path(__file__).parent
    if language == "rust":
        return [os.environ["RUST_WORKER"]]
    if language == "typescript":
        return ["node", os.environ.get("TYPESCRIPT_WORKER", str(here.parent / "typescript/build/test/order_worker.js"))]
    return [sys.executable, str(here / {"python": "order_worker.py", "python-sync": "order_worker_sync.py"}[language])]


async def until(condition: Callable[[], Any], seconds: float = 60) -> Any:
    async with asyncio.timeout(seconds):
        for polls in itertools.count(1):
            result = condition()
            if result := (await result if inspect.isawaitable(result) else result):
                return result
            await asyncio.sleep(min(0.025 * polls, 0.2))


async def exit_status(process: Process) -> int:
    await until(lambda: process.poll() is not None)
    return process.returncode


def kill(process: Process) -> None:
    process.kill()
    process.wait()


@contextlib.contextmanager
def supervised(workers: list[Process], start: Callable[[], Process]) -> Iterator[None]:
    """Replaces each worker that a fatal order ends."""

    async def supervise() -> None:
        while True:
            workers[:] = [start() if worker.poll() == CRASHED else worker for worker in workers]
            await asyncio.sleep(0.05)

    task = asyncio.create_task(supervise())
    try:
        yield
    finally:
        task.cancel()


def result_ids(operation: dict[str, Any]) -> set[str]:
    return {each["resultId"] for each in (operation["evidence"], *operation["anomalies"]) if "resultId" in each}


class Shop:
    def __init__(self, directory: Path, language: str) -> None:
        self.directory, self.language = directory, language
        self.provider = Provider()
        self.env: dict[str, str] = {}
        self._processes: list[Process] = []
        # Bound but not listening, so that no other socket takes the port while the daemon is down.
        self._reservation = socket.socket()
        self._reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._reservation.bind(("127.0.0.1", 0))
        self.port = self._reservation.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"
        self.client = Client(self.url)
        self.start_daemon()

    def spawn(self, log: str, command: list[str], env: dict[str, str] | None = None) -> Process:
        with (self.directory / log).open("ab") as output:
            self._processes.append(
                subprocess.Popen(command, stdout=output, stderr=output, env=os.environ | (env or {}))
            )
        return self._processes[-1]

    def start_daemon(self, *flags: str) -> None:
        command = [os.environ["COMBD"], f"--data={self.directory / 'data'}", f"--port={self.port}"]
        self.daemon = self.spawn("daemon.log", [*command, *SMALL_FILES, *flags])

    async def require_tokens(self, *flags: str) -> Callable[..., str]:
        """Restarts the daemon with authentication. Returns a function that issues a token with further claims."""

        def issue(**claims: object) -> str:
            return jwt.encode({"sub": "shop", "role": "admin", "exp": int(time.time()) + 3600} | claims, secret)

        (path := self.directory / "secret").write_text(secret := "0123456789abcdef" * 4)
        kill(self.daemon)
        self.start_daemon(f"--auth-secret-file={path}", *flags)
        await self.client.close()
        self.client = Client(self.url, token=issue())
        await self.client.request("GET", "/health")
        return issue

    def worker(self, env: dict[str, str] | None = None, **options: Any) -> Process:
        settings = dict(provider=self.provider.url, queue=QUEUE, group=GROUP, consume=False, lookup=True, push=[])
        settings |= dict(confirmed=False, style="plain")
        command = [*order_worker(self.language), json.dumps(settings | LIMITS | options)]
        return self.spawn("workers.log", command, {"COMB_URL": self.url} | self.env | (env or {}))

    async def fails_with(self, text: str, worker: Process) -> None:
        assert await exit_status(worker) == 1
        assert text in self.log()

    def log(self, name: str = "workers.log") -> str:
        path = self.directory / name
        return path.read_text() if path.exists() else ""

    def reports(self, kind: str) -> list[dict[str, Any]]:
        lines = (line.partition("REPORT ")[2] for line in self.log().split("\n")[:-1])
        return [report for report in map(json.loads, filter(None, lines)) if report["kind"] == kind]

    async def push(self, orders: str, partition: str = "Default") -> None:
        """Pushes one order per character."""
        await self.client.push_many(Push(QUEUE, {"id": order}, partition=partition) for order in orders)

    async def reaches(self, order: str, *states: str) -> dict[str, Any]:
        """Waits for one of the states, by default `acknowledged`."""
        key = await until(lambda: self.provider.keys.get(order))

        async def operation() -> dict[str, Any] | None:
            record = await self.client.operation(key)
            return record if record["state"] in (states or ["acknowledged"]) else None

        return dict(await until(operation))

    async def operations(self, query: str) -> list[dict[str, Any]]:
        return list((await self.client.request("GET", f"/api/v1/operations?{query}"))["operations"])

    async def drained(
        self, seconds: float = 60, left: int = 0, states: tuple[str, ...] = UNFINISHED, queue: str = QUEUE
    ) -> None:
        """Also waits for the queue, which a worker may have to create."""

        async def is_reached() -> bool:
            queues = (await self.client.request("GET", "/api/v1/resources/queues"))["queues"]
            return any(it["name"] == queue and sum(it["messages"][state] for state in states) == left for it in queues)

        await until(is_reached, seconds)

    async def dead_letters(self) -> list[str]:
        return sorted(row["errorMessage"] for row in (await self.client.request("GET", "/api/v1/dlq"))["messages"])

    async def close(self) -> None:
        for process in reversed(self._processes):
            kill(process)
        self._reservation.close()
        await self.client.close()


@contextlib.asynccontextmanager
async def open_shop(directory: Path, language: str) -> AsyncIterator[Shop]:
    shop = Shop(directory, language)
    async with serve(shop.provider.handle) as shop.provider.url:
        try:
            await shop.client.request("GET", "/health")
            yield shop
        finally:
            await shop.close()
            print(shop.log("daemon.log")[-2000:], shop.log()[-4000:], sep="\n", file=sys.stderr)
            shutil.rmtree(directory / "data")
