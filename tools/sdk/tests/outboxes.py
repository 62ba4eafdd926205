"""Fixtures for the outbox with a real daemon, PostgreSQL and SQLite. Deduplication is off unless a test is about it."""

import asyncio
import contextlib
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import psycopg
import pytest
from aiohttp import web
from comb_worker import outbox
from comb_worker.testing import Daemon
from doubles import disconnect, serve
from relays import TypeScriptRelay
from shop import until

only_postgres = pytest.mark.parametrize("dialect", ["postgresql"])
only_sqlite = pytest.mark.parametrize("dialect", ["sqlite"])
only_typescript = pytest.mark.parametrize(("dialect", "language"), [("postgresql", "typescript")])
RELAYS = [("postgresql", "typescript"), ("sqlite", "python"), ("postgresql", "python")]
each_relay = pytest.mark.parametrize(("dialect", "language"), RELAYS)
each_language = pytest.mark.parametrize(("dialect", "language"), RELAYS[:2])
each_postgres_relay = pytest.mark.parametrize(("dialect", "language"), RELAYS[::2])
Forward = Callable[[], Awaitable[web.Response]]


class Database:
    def __init__(self, url: str, connect: Callable[..., Any]) -> None:
        self.url, self.connect = url, connect
        with self.transaction() as connection:
            outbox.create_table(connection)

    @contextlib.contextmanager
    def transaction(self) -> Iterator[Any]:
        with contextlib.closing(self.connect()) as connection:
            yield connection
            connection.commit()

    def add(self, *payloads: object, queue: str = "q", **options: Any) -> None:
        with self.transaction() as connection:
            for payload in payloads:
                outbox.add(connection, queue, payload, **options)

    def cancel(self, name: str, partition: str | None = None, queue: str = "q") -> None:
        with self.transaction() as connection:
            outbox.cancel(connection, queue, name, partition)

    def sql(self, statement: str) -> Any:
        with self.transaction() as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def counts(self) -> tuple[int, int]:
        with self.transaction() as connection:
            status = outbox.status(connection)
        assert 0 <= status.oldest_seconds < 900
        return status.pending, status.rejected

    async def emptied(self) -> None:
        await until(lambda: self.counts() == (0, 0))


@pytest.fixture(params=["postgresql", "sqlite"])
def dialect(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def db(dialect: str, tmp_path: Path, request: pytest.FixtureRequest) -> Database:
    if dialect == "sqlite":
        return Database(f"sqlite:///{tmp_path}/é.db", partial(sqlite3.connect, tmp_path / "é.db", timeout=60))
    url = request.getfixturevalue("postgres").url()
    with psycopg.connect(url) as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    return Database(url, partial(psycopg.connect, url))


@pytest.fixture
def relay(db: Database, comb: Daemon, language: str) -> Callable[..., Any]:
    """Creates a relay for the database and the daemon."""
    return lambda client=comb.url, **options: (TypeScriptRelay if language == "typescript" else outbox.Relay)(
        db.url, client, **options
    )


@pytest.fixture
def comb() -> Iterator[Daemon]:
    with Daemon("--limits-body-bytes=512KiB", "--limits-atomic-group-bytes=256KiB") as daemon, daemon.as_default():
        configure(daemon, dedupWindowSeconds=0)
        yield daemon


def configure(comb: Daemon, queue: str = "q", **options: object) -> None:
    comb.client.request("POST", "/api/v1/configure", {"queue": queue, "options": options})


def take(comb: Daemon, partition: str = "Default", queue: str = "q", field: str = "data") -> list[Any]:
    page = comb.client.request("GET", f"/api/v1/pop/queue/{queue}/partition/{partition}?batch=10000&autoAck=true")
    return [message.get(field) for message in page["messages"]] if page else []


def pending(comb: Daemon, queue: str = "q") -> int:
    """The number of delayed messages in the daemon."""
    return int(comb.client.request("GET", f"/api/v1/timers/{queue}?mode=count")["count"])


@contextlib.asynccontextmanager
async def running(relay: outbox.Relay) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as group:
        group.create_task(relay.run(signals=False))
        yield
        relay.stop()


@contextlib.asynccontextmanager
async def intercept(comb: Daemon, hook: Callable[[bytes, Forward], Awaitable[Any]]) -> AsyncIterator[str]:
    """A proxy that passes requests with pushes to `hook`, and drops the connection if that returns None."""

    async def handle(request: web.BaseRequest) -> web.Response:
        body = await request.read()

        async def forward() -> web.Response:
            async with aiohttp.request(request.method, comb.url + request.raw_path, data=body) as response:
                return web.Response(status=response.status, body=await response.read())

        response = await (hook(body, forward) if b'"push"' in body else forward())
        return disconnect(request) if response is None else response

    async with serve(handle) as url:
        yield url
