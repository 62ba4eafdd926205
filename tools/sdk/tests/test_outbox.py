"""The outbox with a real daemon, PostgreSQL and SQLite. Deduplication is off unless a test is about it."""

import asyncio
import contextlib
import json
import os
import random
import sqlite3
import subprocess
import sys
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, timezone
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import jwt
import psycopg
import psycopg2.extras
import pytest
import sqlalchemy
from aiohttp import web
from cluster import Cluster
from comb_worker import Client, ConfigurationError, Push, Unavailable, outbox
from comb_worker.outbox._sql import Statements
from comb_worker.outbox._urls import for_libpq
from comb_worker.testing import Daemon
from databases import Postgres
from doubles import disconnect, proxy_to, serve
from opentelemetry.sdk.trace import TracerProvider
from relays import TYPESCRIPT, TypeScriptRelay, python, released_library, typescript
from shop import Shop, exit_status, kill, until
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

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


@each_relay
async def test_only_committed_rows_are_published_and_then_deleted(db: Database, comb: Daemon, relay: Any) -> None:
    payloads = [None, "\0 é 😀 %s :name '", 10**30, {"b": [1.5], "a": {}}, *range(1200)]
    with db.transaction() as connection:
        outbox.add(connection, "q", "rolled back")
        connection.rollback()
        name = outbox.add(connection, "q", 0, partition="named")
    db.add(*payloads)
    assert db.counts() == (1205, 0)
    await relay(batch=1000).drain()
    assert (take(comb), take(comb, "named", field="transactionId"), db.counts()) == (payloads, [name], (0, 0))
    assert len(comb.client.request("POST", "/api/v1/resources/kv/list", {"namespace": "comb-outbox"})["rows"]) == 1


@only_postgres
async def test_psycopg_connections(db: Database, comb: Daemon) -> None:
    async with await psycopg.AsyncConnection.connect(db.url, autocommit=True, row_factory=psycopg.rows.dict_row) as new:
        await outbox.create_table(new)
        for rollback in (True, False):
            async with new.transaction(force_rollback=rollback):
                await outbox.add(new, "q", rollback)
        with pytest.raises(ConfigurationError, match="autocommit"):
            await outbox.add(new, "q", 0)
        assert (await outbox.status(new)).pending == 1
    connect = partial(psycopg2.connect, db.url, cursor_factory=psycopg2.extras.RealDictCursor)
    with contextlib.closing(connect()) as old, old:
        outbox.add(old, "q", 2)
    await outbox.Relay(connect).drain()
    assert take(comb) == [False, 2]


async def test_sqlalchemy(db: Database, comb: Daemon) -> None:
    class Base(orm.DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    engine = sqlalchemy.create_engine(db.url.replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        Base.metadata.create_all(connection)
        outbox.create_table(connection)
        outbox.add(connection, "q", "connection")
    session = orm.scoped_session(orm.sessionmaker(engine))
    sqlalchemy.event.listen(session, "after_flush", lambda flushing, _: outbox.add(flushing, "q", "flushed"))
    for end in (session.rollback, session.commit):
        session.add(Order(id=1))
        outbox.add(session, "q", end.__name__)
        end()
    with engine.connect() as connection, pytest.raises(ConfigurationError, match="autocommit"):
        outbox.add(connection.execution_options(isolation_level="AUTOCOMMIT"), "q", 0)
    await outbox.Relay(engine).drain()
    assert take(comb) == ["connection", "flushed", "commit"]
    engine.dispose()


@only_postgres
async def test_asynchronous_sqlalchemy(db: Database, comb: Daemon) -> None:
    engine = create_async_engine(db.url.replace("postgresql:", "postgresql+psycopg:"))
    async with engine.begin() as connection:
        await outbox.add(connection, "q", "connection")
        await outbox.cancel(connection, "q", await outbox.add(connection, "q", "cancelled", delay=0))
    async with AsyncSession(engine) as session:
        for end in (session.rollback, session.commit):
            await outbox.add(session, "q", end.__name__)
            await end()
    await outbox.Relay(engine).drain()
    assert take(comb) == ["connection", "commit"]
    await engine.dispose()


@only_postgres
async def test_sqlalchemy_urls_keep_their_search_path(db: Database, comb: Daemon) -> None:
    db.sql("DROP SCHEMA IF EXISTS shop CASCADE; CREATE SCHEMA shop")
    url = f"{db.url}&options=-c%20search_path%3Dshop"
    shop = Database(url, partial(psycopg.connect, url))
    engine = create_async_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    asyncpg = url.replace("postgresql:", "postgresql+asyncpg:") + "&ssl=prefer&prepared_statement_cache_size=0"
    for database in (url, engine, engine.url, str(engine.url), str(sqlalchemy.make_url(url)), asyncpg):
        shop.add(1)
        await outbox.Relay(database).drain()
        assert take(comb) == [1]


def test_urls_are_translated_for_libpq() -> None:
    for url, expected in {
        "postgresql+asyncpg:///d?ssl=require&timeout=5": {"sslmode": "require", "connect_timeout": "5"},
        "postgresql+asyncpg://u:a b/?#+%40%@/d": {"user": "u", "password": "a b/?#+@%"},
        "postgresql+psycopg2:///d?host=a:1&host=b:2": {"host": "a,b", "port": "1,2"},
        "postgresql+pg8000:///d?unix_sock=/run/pg/.s.PGSQL.7": {"host": "/run/pg", "port": "7"},
        "postgresql+psycopg:///d?application_name=a+b%2B": {"application_name": "a b+"},
        "postgres://u:a?b@[::1]:7/d": {"user": "u", "password": "a?b", "host": "::1", "port": "7"},
        "postgresql:///d?password=a+b&ssl=true": {"password": "a+b", "sslmode": "require"},
    }.items():
        assert psycopg.conninfo.conninfo_to_dict(for_libpq(url)) == {"dbname": "d"} | expected
    with pytest.raises(ConfigurationError, match="no parameter 'typo'"):
        outbox.Relay("postgresql+asyncpg:///d?typo=1")


DJANGO_LOCKS = """
import asyncio, contextlib, math, sqlite3, sys, threading, time, unittest
from django.conf import settings
from django.db import connection, transaction
from comb_worker import BlockingClient, outbox

outbox._lock.WAIT_SECONDS = math.inf
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}})
asyncio.run(outbox.Relay(sys.argv[1]).drain())
with transaction.atomic(), contextlib.closing(sqlite3.connect(sys.argv[1], timeout=0)) as other:
    outbox.status(connection)
    other.execute("BEGIN IMMEDIATE")  # a reader leaves the write lock to others
with contextlib.suppress(KeyError), transaction.atomic():
    raise KeyError
for mode in ("DELETE", "WAL"):
    relay = outbox.Relay(sys.argv[1], namespace=mode.lower())  # without a receipt, it publishes before it writes
    connection.cursor().execute(f"PRAGMA journal_mode = {mode}").fetchall()
    with transaction.atomic():
        outbox.add(connection, mode, 1)
    with transaction.atomic():
        assert outbox.status(connection).pending == 1
        (thread := threading.Thread(target=asyncio.run, args=[relay.drain()])).start()
        while not BlockingClient().pop(mode):
            time.sleep(0.05)
        thread.join(0.3)  # the relay now wants to delete the row
        outbox.add(connection, mode, 2)
    thread.join()
    assert outbox.status(connection).pending == 0
outbox._lock.WAIT_SECONDS = 0.5
with transaction.atomic():
    outbox.add(connection, "no gap", 3)
with transaction.atomic(), unittest.TestCase().assertLogs("comb_worker", "WARNING") as logs:
    asyncio.run(relay.drain())
assert "transaction_mode" in str(logs.output)
"""


@only_sqlite
def test_the_relay_waits_for_django_transactions_which_take_no_write_lock(db: Database, comb: Daemon) -> None:
    subprocess.run([sys.executable, "-c", DJANGO_LOCKS, db.url.removeprefix("sqlite:///")], check=True, timeout=120)


DJANGO = """
import asyncio, json, sys
import pytest
from comb_worker import ConfigurationError, outbox
from django.conf import settings
from django.db import connection, migrations, transaction

settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
with connection.schema_editor() as editor:
    migrations.RunSQL(outbox.schema(connection.vendor)).database_forwards("shop", editor, None, None)
    outbox.create_table(editor.connection)
with transaction.atomic():
    outbox.add(connection, "q", "100%")
    outbox.cancel(connection, "q", "unknown")
    with pytest.raises(KeyError), transaction.atomic():
        outbox.add(connection, "q", "rolled back")
        raise KeyError
with pytest.raises(ConfigurationError, match="autocommit"):
    outbox.add(connection, "q", "no transaction")
assert outbox.status(connection).pending == 2
asyncio.run(outbox.Relay(connection).drain())
"""


def test_django(db: Database, comb: Daemon, dialect: str) -> None:
    db.sql("DROP TABLE comb_outbox")
    settings: dict[str, Any] = {"ENGINE": "django.db.backends.sqlite3", "NAME": db.url.removeprefix("sqlite:///")}
    if dialect == "postgresql":
        options = psycopg.conninfo.conninfo_to_dict(db.url)
        settings = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    subprocess.run([sys.executable, "-c", DJANGO, json.dumps(settings)], check=True, timeout=120)
    assert take(comb) == ["100%"]


@each_postgres_relay
async def test_a_late_commit_is_neither_skipped_nor_awaited(db: Database, comb: Daemon, relay: Any) -> None:
    async with running(relay()):
        with db.transaction() as late:
            outbox.add(late, "q", "late 1")
            db.add("prompt")
            outbox.add(late, "q", "late 2")
            await db.emptied()
            assert take(comb) == ["prompt"]
        db.add("last")
        await db.emptied()
    assert take(comb) == ["late 1", "late 2", "last"]


@pytest.mark.parametrize("window", [0, 1])
@each_relay
async def test_a_crash_after_the_push_outlasts_deduplication(db: Database, comb: Daemon, relay: Any, window: int) -> None:
    async def crash(_: bytes, forward: Forward) -> None:
        await forward()
        first.cancel()

    configure(comb, dedupWindowSeconds=window)
    db.add(1, 2)
    async with intercept(comb, crash) as url:
        await asyncio.wait([first := asyncio.create_task(relay(url).drain())])
    assert (take(comb), db.counts()) == ([1, 2], (2, 0))
    comb.client.push("q", 0, partition="clock", transaction_id="same")
    await until(lambda: not comb.client.push("q", 0, partition="clock", transaction_id="same").duplicate)
    comb.restart()
    db.add(3)
    await relay().drain()
    assert (take(comb), db.counts()) == ([3], (0, 0))


@each_relay
async def test_a_suspended_relay_neither_blocks_nor_repeats(db: Database, comb: Daemon, relay: Any) -> None:
    async def suspend(_: bytes, forward: Forward) -> web.Response:
        db.add(3)
        await relay(batch=1).drain()
        return await forward()

    db.add(1, 2)
    async with intercept(comb, suspend) as url:
        await relay(url).drain()
    assert take(comb) == [1, 2, 3]


@each_relay
async def test_lost_and_replayed_requests_of_three_relays(db: Database, comb: Daemon, relay: Any) -> None:
    rng, seen = random.Random(1), list[Forward]()

    async def disturb(_: bytes, forward: Forward) -> web.Response | None:
        seen.append(forward)
        await rng.choice(seen[-4:])()
        response = await forward() if rng.random() < 0.8 else None
        return response if rng.random() < 0.9 else None

    async with intercept(comb, disturb) as url, contextlib.AsyncExitStack() as relays:
        for batch in (5, 8, 13):
            await relays.enter_async_context(running(relay(url, batch=batch)))
        for first in range(0, 60, 5):
            for partition in "ab":
                await asyncio.to_thread(db.add, *range(first, first + 5), partition=partition)
        await db.emptied()
    assert take(comb, "a") == take(comb, "b") == list(range(60))


@only_postgres
@pytest.mark.parametrize(("language", "other"), [("python", "python"), ("typescript", "typescript"), ("typescript", "python")])
async def test_kills_of_relays_daemon_and_database(
    db: Database, comb: Daemon, postgres: Postgres, pytestconfig: pytest.Config, language: str, other: str
) -> None:
    def start(number: int) -> subprocess.Popen[bytes]:
        if (language, other)[number] == "typescript":
            return subprocess.Popen(typescript("run", db.url, {"batch": 3}))
        return subprocess.Popen(python(f"outbox.Relay({db.url!r}, batch=3).run_blocking()"))

    count, rng = max(400, pytestconfig.getoption("orders")), random.Random(pytestconfig.getoption("seed"))
    relays, victims = [start(0), start(1)], list[int]()
    try:
        for first in range(0, count, 100):
            db.add(*range(first, min(count, first + 100)))
            db.add(*range(first, first + 20), partition="delayed", delay=0.01)
            db.add("cancelled", transaction_id=str(first), delay=3600)
            db.cancel(str(first))
            with db.connect(autocommit=True) as connection:
                target = outbox.status(connection).pending * rng.random()
                async with asyncio.timeout(120):
                    while outbox.status(connection).pending > target:
                        await asyncio.sleep(0.005)
            assert all(relay.poll() is None for relay in relays)
            victims = victims or rng.sample(range(4), 4)
            if (victim := victims.pop()) < len(relays):
                kill(relays[victim])
                relays[victim] = start(victim)
            elif victim == 2:
                comb.restart()
            else:
                postgres.kill()
                postgres.start()
        await db.emptied()
        for relay in relays:
            relay.terminate()
            assert await exit_status(relay) in (0, -15)  # the signal can precede a new relay's handler
    finally:
        for relay in relays:
            kill(relay)
    assert [each for page in iter(partial(take, comb), []) for each in page] == list(range(count))
    await until(lambda: not pending(comb))
    assert sorted(take(comb, "delayed")) == [first + each for first in range(0, count, 100) for each in range(20)]


@only_sqlite
@pytest.mark.parametrize("language", ["python"])
async def test_two_relays_follow_a_failover(db: Database, shop: Shop) -> None:
    db.add(*range(300))
    async with contextlib.AsyncExitStack() as cleanup:
        await (cluster := Cluster(shop, cleanup)).start()
        await shop.client.request("POST", "/api/v1/configure", {"queue": "q", "options": {"dedupWindowSeconds": 0}})
        async with running(outbox.Relay(db.url, shop.url, batch=5)), running(outbox.Relay(db.url, shop.url, batch=7)):
            await until(lambda: db.counts()[0] < 300)
            await cluster.kill()
            db.add(300)
            await db.emptied()
        assert [message.data for message in await shop.client.pop("q", batch=1000)] == list(range(301))


@only_postgres
async def test_deletions_are_durable_despite_asynchronous_commit(
    db: Database, comb: Daemon, postgres: Postgres
) -> None:
    db.add(*range(5))
    await outbox.Relay(partial(db.connect, options="-c synchronous_commit=off"), batch=1).drain()
    postgres.kill()
    postgres.start()
    assert (take(comb), db.counts()) == (list(range(5)), (0, 0))


@only_postgres
def test_a_batch_does_not_read_the_whole_backlog(db: Database) -> None:
    columns = "token, queue, partition_key, transaction_id, payload"
    db.sql(f"INSERT INTO comb_outbox ({columns}) SELECT n, 'q', 'Default', n, n FROM generate_series(1, 20000) AS n")
    db.sql("ANALYZE comb_outbox")
    plan = db.sql(f"EXPLAIN (ANALYZE, COSTS off) {Statements('postgresql', 'comb_outbox').ready(500, 0)}")
    assert "rows=500" in str(plan) and "rows=20000" not in str(plan)


@each_relay
async def test_an_old_receipt_spares_a_new_row_with_the_same_id(db: Database, comb: Daemon, relay: Any) -> None:
    for payload in ("before", "after"):
        with db.transaction() as connection:
            connection.execute("DROP TABLE comb_outbox")
            outbox.create_table(connection)
        db.add(payload)
        await relay().drain()
    assert take(comb) == ["before", "after"]


@each_language
async def test_repeated_transaction_ids_are_deduplicated(
    db: Database, comb: Daemon, relay: Any, caplog: pytest.LogCaptureFixture
) -> None:
    configure(comb, dedupWindowSeconds=3600)
    comb.client.push("q", "pushed", transaction_id="c")
    for name in "abcdade":
        db.add(name, transaction_id=name)
    await relay().drain()
    assert (take(comb), db.counts()) == (["pushed", *"abde"], (0, 0))
    assert "'q','c'" in caplog.text.replace('"', "'").replace(" ", "")


@each_language
async def test_duplicates_take_few_requests(db: Database, comb: Daemon, relay: Any) -> None:
    configure(comb, dedupWindowSeconds=3600, autoPartitions=8)
    comb.client.push_many(Push("q", "first", transaction_id=str(number)) for number in range(0, 200, 2))
    with db.transaction() as connection:
        for number in range(400):
            outbox.add(connection, "q", number, transaction_id=str(number // 2))
    async with proxy_to(comb.url) as proxy:
        await relay(proxy.url).drain()
    stored = Counter(each for number in range(8) for each in take(comb, f"Default-{number}"))
    assert stored == Counter(["first"] * 100 + list(range(2, 400, 4)))
    assert proxy.writes <= 6 and db.counts() == (0, 0)


@each_language
async def test_duplicates_with_a_daemon_that_cannot_check_pushes(db: Database, comb: Daemon, relay: Any) -> None:
    async def outdated(request: web.BaseRequest) -> web.Response:
        if request.path.endswith("/push/check"):
            return web.json_response({"code": "no_such_route", "error": "not found"}, status=404)
        return await proxy.handle(request)

    configure(comb, dedupWindowSeconds=3600)
    comb.client.request("PUT", "/api/v1/contracts/q/billing", {})
    comb.client.push("q", 1, transaction_id="stored")
    db.add(1, 2, transaction_id="stored")
    db.add(3)
    async with proxy_to(comb.url) as proxy, serve(outdated) as url:
        await relay(url).drain()
    assert (take(comb), db.counts()) == ([1, 3], (1, 1))


@each_language
async def test_equal_ids_stay_separate_without_deduplication(db: Database, comb: Daemon, relay: Any) -> None:
    db.add(1, 1, 2, transaction_id="same")
    db.add(3)
    await relay().drain()
    assert take(comb) == [1, 1, 2, 3]


@each_relay
async def test_a_reused_id_with_other_data_is_kept_and_blocks_nothing(
    db: Database, comb: Daemon, relay: Any, caplog: pytest.LogCaptureFixture
) -> None:
    configure(comb, dedupWindowSeconds=3600)
    comb.client.request("PUT", "/api/v1/contracts/q/billing", {})
    comb.client.push("q", 10, transaction_id="stored")
    db.add(10, 11, transaction_id="stored")
    db.add(20, 21, 20, transaction_id="new")
    await relay().drain()
    db.add(30)
    await relay().drain()
    assert (take(comb), db.counts(), caplog.text.count("payload_differs")) == ([10, 20, 30], (2, 2), 2)
    assert len(db.sql("SELECT 1 FROM comb_outbox WHERE error LIKE '%payload_differs%' AND retry_at > '2070-01-01'")) == 2
    db.sql("UPDATE comb_outbox SET transaction_id = token, retry_at = NULL")
    await relay().drain()
    assert (take(comb), db.counts()) == ([11, 21], (0, 0))


@each_relay
async def test_a_rejected_row_for_automatic_partitions_blocks_nothing(db: Database, comb: Daemon, relay: Any) -> None:
    # The queue does not exist yet.
    options = {"autoPartitions": 2, "maxBacklog": {"bytes": 100_000}}
    comb.client.request("PUT", "/api/v1/policies/all", {"queues": ["auto"], "options": options})
    db.add("x" * 300_000, "x" * 200_000, json.loads("[" * 200 + "]" * 200), *range(300), queue="auto")
    db.add("x" * 300_000, "waits", queue="auto", partition="named")
    db.add("x" * 300_000, "waits")
    await relay().drain()
    assert sorted(take(comb, "Default-0", "auto") + take(comb, "Default-1", "auto")) == list(range(300))
    assert db.counts() == (7, 5)
    db.sql("UPDATE comb_outbox SET payload = '0', retry_at = NULL WHERE error IS NOT NULL")
    await relay().drain()
    assert (take(comb, "named", "auto"), take(comb), db.counts()) == ([0, "waits"], [0, "waits"], (0, 0))


@each_language
async def test_a_partition_quota_does_not_delay_existing_partitions(db: Database, comb: Daemon, relay: Any) -> None:
    comb.client.push("q", 1)
    comb.client.request("PUT", "/api/v1/policies/all", {"queues": ["q"], "quotas": {"partitions": 1}})
    for partition in ("a", "b", "c", "Default"):
        db.add(2, partition=partition)
    await relay().drain()
    assert (take(comb), db.counts()) == ([1, 2], (3, 3))


@each_relay
async def test_a_rejected_row_blocks_only_its_partition(
    db: Database, comb: Daemon, relay: Any, caplog: pytest.LogCaptureFixture
) -> None:
    invalid = {"large": "x" * 300_000, "huge": "x" * 5_000_000, "deep": json.loads("[" * 200 + "]" * 200), "edited": 7}
    for partition, payload in invalid.items():
        db.add(1, payload, 3, partition=partition)
    db.sql("UPDATE comb_outbox SET payload = '{' WHERE payload = '7'")
    db.add(*(fit_separately := [letter * 200_000 for letter in "abc"]))
    async with running(relay()):
        await until(lambda: db.counts() == (8, 4))
        assert take(comb) == fit_separately
        assert [take(comb, partition) for partition in invalid] == [[1]] * 4
        assert "limits.atomic_group_bytes" in caplog.text and "blocks the partition 'deep'" in caplog.text
        db.sql("DELETE FROM comb_outbox WHERE error IS NOT NULL AND partition_key = 'huge'")
        db.sql("UPDATE comb_outbox SET payload = '2' WHERE error IS NOT NULL")
        await db.emptied()
    assert [take(comb, partition) for partition in invalid] == [[2, 3], [3], [2, 3], [2, 3]]


@each_relay
async def test_a_full_queue_does_not_delay_others(db: Database, comb: Daemon, relay: Any) -> None:
    configure(comb, "full", maxBacklog={"messages": 3})
    with db.transaction() as connection:
        for number in range(600):
            outbox.add(connection, "full", number, partition=str(number % 200))
    db.add("other")
    async with running(relay()):
        assert await until(lambda: take(comb)) == ["other"]
        errors = db.sql("SELECT error FROM comb_outbox WHERE error IS NOT NULL")
        assert len(errors) < 100 and "backlog_full" in errors[0][0]
        configure(comb, "full", maxBacklog={"messages": 1000})
        await db.emptied()
    assert take(comb, "3", "full") == [3, 203, 403]


@each_language
async def test_an_outage_rejects_no_row(db: Database, comb: Daemon, relay: Any, caplog: pytest.LogCaptureFixture) -> None:
    db.add(1)
    async with running(relay()):
        await db.emptied()
        comb.kill()
        db.add(2)
        await until(lambda: "retrying" in caplog.text)
        with pytest.raises(Unavailable):
            await relay().drain()
        assert db.counts() == (1, 0)
        comb.restart()
        await db.emptied()
    assert take(comb) == [1, 2]


@only_sqlite
async def test_scoped_tokens(db: Database, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(secret := "s" * 64)
    db.add(1, queue="foreign")
    db.add(2, queue="shop.orders")
    with Daemon(f"--auth-secret-file={tmp_path / 'secret'}") as daemon:
        for role, namespace in [("read-write", "comb-outbox"), ("read-only", "shop.outbox")]:
            async with Client(daemon.url, token=jwt.encode({"role": role, "queues": ["shop.*"]}, secret)) as client:
                with pytest.raises(ConfigurationError, match="cannot keep its receipt"):
                    await outbox.Relay(db.url, client, namespace=namespace).run(signals=False)
            assert db.counts() == (2, 0)
        async with Client(daemon.url, token=jwt.encode({"role": "read-write", "queues": ["shop.*"]}, secret)) as client:
            await outbox.Relay(db.url, client, namespace="shop.outbox").drain()
    assert db.sql("SELECT queue FROM comb_outbox WHERE error LIKE '%forbidden%'") == [("foreign",)]
    assert db.counts() == (1, 1)


@each_relay
async def test_headers_and_trace_context(db: Database, comb: Daemon, relay: Any) -> None:
    full = {str(number): "" for number in range(64)}
    db.add(0)
    with TracerProvider().get_tracer("test").start_as_current_span("checkout") as span:
        db.add(1, headers={"tenant": "é"})
        db.add(2, headers=full)
    await relay().drain()
    untraced, traced, without_room = take(comb, field="headers")
    assert traced.pop("traceparent").split("-")[1] == (trace := f"{span.get_span_context().trace_id:032x}")
    assert (traced, without_room) == ({"tenant": "é"}, full) and trace not in str(untraced)


@each_language
async def test_trace_context_is_dropped_until_a_cluster_is_upgraded(db: Database, comb: Daemon, relay: Any) -> None:
    async def outdated(body: bytes, forward: Forward) -> web.Response:
        rejection = web.json_response({"code": "cluster_upgrade_pending", "error": "not upgraded"}, status=409)
        return rejection if b'"headers"' in body else await forward()

    with TracerProvider().get_tracer("test").start_as_current_span("checkout"):
        db.add(1, 2)
        db.add(3, headers={"tenant": "a"})
    async with intercept(comb, outdated) as url:
        await relay(url).drain()
    assert (take(comb), db.counts()) == ([1, 2], (1, 1))


@only_postgres
async def test_concurrent_creation_of_a_named_table(db: Database, comb: Daemon) -> None:
    def create(number: int) -> None:
        with db.transaction() as connection:
            outbox.create_table(connection, table="public.Order")
            outbox.add(connection, "q", number, table="public.Order")

    relay = outbox.Relay(db.url, table="public.Order")
    with pytest.raises(ConfigurationError, match="create_table"):
        await relay.run(signals=False)
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(create, range(6)))
    await relay.drain()
    assert sorted(take(comb)) == list(range(6))


async def test_mistakes_fail_early(db: Database, comb: Daemon, dialect: str, tmp_path: Path) -> None:
    names = [{"queue": ""}, {"partition": 7}, {"partition": "é" * 206}, {"transaction_id": ""}, {"table": "a;b"}]
    headers = [{"headers": each} for each in ({"a": 1}, {"": ""}, {"a": "x" * 8192})]
    with db.transaction() as connection:
        for options in [*names, *headers, {"data": float("nan")}, {"connection": db.url}]:
            with pytest.raises(ValueError):
                outbox.add(**{"connection": connection, "queue": "q", "data": 0} | options)
        outbox.add(connection, "q", "the transaction is still usable")
        for database in (connection, None, ":memory:", "mysql://u:secret@/db", "postgresql://u:secret%@/db"):
            with pytest.raises(ConfigurationError) as error:
                outbox.Relay(database)
            assert "secret" not in str(error.value)
    mode = {"isolation_level": None} if dialect == "sqlite" else {"autocommit": True}
    with contextlib.closing(db.connect(**mode)) as connection, pytest.raises(ConfigurationError, match="autocommit"):
        outbox.add(connection, "q", 0)
    with pytest.raises(ConfigurationError, match="no SQLite database"):
        await outbox.Relay(tmp_path / "typo.db").run(signals=False)
    assert db.counts() == (1, 0)


@only_sqlite
def test_default_transaction_ids_are_uuid7_with_the_current_time(db: Database) -> None:
    before = time.time_ns() // 10**6
    with db.transaction() as connection:
        ids = {outbox.add(connection, "q", 1), *(Push("q", 1).transaction_id for _ in range(99))}
    assert len(ids) == 100
    for text in ids:
        parsed = uuid.UUID(text)
        assert (parsed.version, str(parsed)) == (7, text)
        assert before <= parsed.int >> 80 <= time.time_ns() // 10**6


@each_relay
async def test_delayed_messages_wait_in_the_daemon(db: Database, comb: Daemon, relay: Any) -> None:
    tomorrow = datetime.now(timezone(timedelta(hours=-7))) + timedelta(days=1)
    started = time.monotonic()
    with TracerProvider().get_tracer("test").start_as_current_span("checkout"):
        db.add({"amount": 10**30}, delay=1.5, partition="p", headers={"tenant": "é"}, transaction_id="soon")
    db.add("at", at=tomorrow)
    db.add("delay", delay=timedelta(days=3650))
    db.add("past", at=datetime.min.replace(tzinfo=timezone(timedelta(hours=1))), partition="past")
    db.add("past", delay=-1, partition="past")
    db.add("ordinary")
    await relay().drain()
    assert (db.counts(), take(comb)) == ((0, 0), ["ordinary"])
    (message,) = (await until(lambda: comb.client.request("GET", "/api/v1/pop/queue/q/partition/p")))["messages"]
    assert time.monotonic() - started >= 1.499
    assert (message["data"], message["transactionId"]) == ({"amount": 10**30}, "soon")
    assert message["headers"].keys() == {"tenant", "traceparent"}
    assert (take(comb, "past"), pending(comb)) == (["past", "past"], 2)


@each_relay
async def test_a_delay_counts_from_the_add(db: Database, comb: Daemon, relay: Any) -> None:
    async def record(body: bytes, forward: Forward) -> web.Response:
        delays.extend(timer["delayMs"] for timer in json.loads(body)["timers"])
        return await forward()

    delays = list[int]()
    with db.transaction() as connection:
        outbox.add(connection, "q", "old", delay=3600)
        connection.execute("UPDATE comb_outbox SET created_at = '2020-01-01 00:00:00'")
        started = time.monotonic()
        outbox.add(connection, "q", "new", delay=3600)
    async with intercept(comb, record) as url:
        await relay(url).drain()
    assert 0 <= 3600 - delays[1] / 1000 <= time.monotonic() - started + 0.001
    assert await until(lambda: take(comb)) == ["old"]


@only_postgres
def test_a_delay_does_not_count_from_the_start_of_the_transaction(db: Database) -> None:
    with db.transaction() as connection:
        connection.execute("SELECT 1")
        outbox.add(connection, "q", 1, delay=1)
        assert connection.execute("SELECT created_at > now() FROM comb_outbox").fetchone() == (True,)


@each_relay
@pytest.mark.parametrize("batch", [1, 500])
async def test_cancel_finds_a_message_in_the_daemon_or_the_table(
    db: Database, comb: Daemon, relay: Any, batch: int
) -> None:
    for name, partition in ("aa", "ab", "ba", "bb", "ca"):
        db.add(name, transaction_id=name, partition=partition, delay=3600)
    await relay().drain()
    db.cancel("a")
    db.cancel("b", "a")
    db.cancel("unknown")
    with db.transaction() as connection:
        outbox.cancel(connection, "q", "c")
        connection.rollback()
    # These are overdue, so the daemon would deliver them before a later batch arrives.
    db.add("cancelled", transaction_id="d", delay=0)
    db.add("cancelled", transaction_id="e", delay=0)
    db.add("kept", transaction_id="e", partition="other", delay=0)
    db.add("ordinary", transaction_id="f")
    db.cancel("d")
    db.cancel("e", "Default")
    db.cancel("e", queue="another")
    db.cancel("f")
    db.add("added again", transaction_id="d", delay=0)
    await relay(batch=batch).drain()
    assert db.counts() == (0, 0)
    await until(lambda: pending(comb) == 2)
    assert (sorted(take(comb)), take(comb, "other")) == (["added again", "ordinary"], ["kept"])


@each_language
async def test_cancel_reaches_every_partition_with_the_id(db: Database, comb: Daemon, relay: Any) -> None:
    configure(comb, autoPartitions="each")
    with db.transaction() as connection:
        for partition in ["Default", *(f"{number}:%" for number in range(100))]:
            outbox.add(connection, "q", 0, partition=partition, transaction_id="é:%&" * 200, delay=3600)
        for name in ("automatic", "kept"):
            outbox.add(connection, "q", 0, transaction_id=name, delay=3600)
    await relay().drain()
    assert pending(comb) == 103
    db.cancel("é:%&" * 200)
    db.cancel("automatic", "Default")
    await relay().drain()
    assert (pending(comb), db.counts()) == (1, (0, 0))


@each_language
async def test_delayed_duplicates_are_deleted(
    db: Database, comb: Daemon, relay: Any, caplog: pytest.LogCaptureFixture
) -> None:
    configure(comb, dedupWindowSeconds=3600)
    comb.client.push("q", "pushed", transaction_id="stored")
    db.add(1, 2, transaction_id="twice", delay=3600)
    db.add(3, transaction_id="stored", delay=3600)
    db.add(4, transaction_id="stored")
    db.add(5, 5, transaction_id="new")
    await relay().drain()
    assert (take(comb), pending(comb), db.counts()) == (["pushed", 5], 1, (0, 0))
    assert "twice" in caplog.text


@each_relay
async def test_a_rejected_delayed_row_blocks_only_its_id(db: Database, comb: Daemon, relay: Any) -> None:
    db.add("x" * 600_000, transaction_id="large", delay=0)
    db.add("ordinary")
    db.add("later", delay=3600)
    await relay().drain()
    assert (take(comb), pending(comb), db.counts()) == (["ordinary"], 1, (1, 1))
    db.sql("UPDATE comb_outbox SET retry_at = '2999-01-01'")
    db.cancel("large")
    db.add("small", transaction_id="large", delay=0)
    await relay().drain()
    assert db.counts() == (3, 1)
    db.sql("UPDATE comb_outbox SET retry_at = NULL")
    await relay().drain()
    assert (await until(lambda: take(comb)), db.counts()) == (["small"], (0, 0))


@each_language
async def test_full_timer_memory_holds_up_no_ordinary_row_or_cancellation(db: Database, relay: Any) -> None:
    with Daemon("--timers-memory-bytes=1MiB") as comb:
        for name in "abcde":
            db.add("x" * 200_000, transaction_id=name, delay=3600)
        await relay(comb.url).drain()
        db.add(*["x" * 60_000] * 3, delay=3600)
        db.add("ordinary")
        db.cancel("a")
        await relay(comb.url, batch=4).drain()
        assert take(comb) == ["ordinary"]
        db.sql("UPDATE comb_outbox SET retry_at = NULL")
        await relay(comb.url).drain()
        assert (pending(comb), db.counts()) == (7, (0, 0))


@each_language
async def test_a_full_queue_holds_up_no_cancellation(db: Database, comb: Daemon, relay: Any) -> None:
    configure(comb, maxBacklog={"messages": 1})
    db.add("fills", partition="first")
    db.add("cancelled", transaction_id="a", delay=3600)
    await relay().drain()
    for partition in range(50):
        db.add("waits", partition=str(partition))
    db.cancel("a")
    await relay().drain()
    assert (pending(comb), db.counts()[0]) == (0, 50)


@each_language
async def test_delayed_rows_wait_for_the_upgrade_of_the_daemon(db: Database, comb: Daemon, relay: Any) -> None:
    async def outdated(body: bytes, forward: Forward) -> web.Response:
        requests.append(body)
        rejection = {"code": "bad_request", "error": "timerKey must have 1 to 512 bytes (timers[0])"}
        return web.json_response(rejection, status=400) if json.loads(body)["timers"] else await forward()

    requests = list[bytes]()
    db.add(*range(20), delay=3600)
    db.cancel("a")
    db.add("after the cancellation", transaction_id="a", delay=3600)
    db.add("ordinary")
    async with intercept(comb, outdated) as url:
        await relay(url).drain()
    assert (take(comb), db.counts()) == (["ordinary"], (22, 21)) and b"ordinary" in requests[1]
    assert "upgrade it" in db.sql("SELECT min(error) FROM comb_outbox")[0][0]
    db.sql("UPDATE comb_outbox SET retry_at = NULL")
    await relay().drain()
    assert (pending(comb), db.counts()) == (21, (0, 0))


@each_relay
async def test_a_released_relay_and_table_keep_delayed_rows(
    db: Database, comb: Daemon, relay: Any, dialect: str, tmp_path: Path
) -> None:
    def released(program: str) -> bytes:
        check = "assert not hasattr(outbox, 'cancel'); import asyncio, json; "
        return subprocess.check_output(python(check + program, library), timeout=120)

    library = released_library(tmp_path)
    db.sql("DROP TABLE comb_outbox")
    for statement in json.loads(released(f"print(json.dumps(outbox.schema({dialect!r})))")):
        db.sql(statement)
    db.add("pending", transaction_id="a", delay=3600)
    await relay().drain()
    db.add(1)
    db.cancel("a")
    db.add("later", delay=3600)
    db.add("due", at=datetime.now(UTC))
    db.add("cancelled", transaction_id="b", delay=0)
    db.cancel("b")
    db.add(2)
    released(f"asyncio.run(outbox.Relay({db.url!r}).drain())")
    assert (take(comb), pending(comb), db.counts()) == ([1, 2], 1, (5, 4))
    async with running(relay()):
        await db.emptied()
    await until(lambda: pending(comb) == 1)
    assert take(comb) == ["due"]


@only_sqlite
def test_invalid_delays_fail_early(db: Database) -> None:
    now = datetime.now(UTC)
    delays = [{"delay": each} for each in ("5", True, float("nan"), float("inf"), time.time(), timedelta(days=3651))]
    times = [{"at": each} for each in (now.replace(tzinfo=None), now.date(), now.isoformat(), now.replace(2999, 1, 1))]
    with db.transaction() as connection:
        for options in [*delays, *times, {"delay": 1, "at": now}, {"delay": 1, "data": "x" * 2**20}]:
            with pytest.raises(ConfigurationError):
                outbox.add(**{"connection": connection, "queue": "q", "data": 0} | options)
        for names in [("", "a"), ("q", None), ("q", "a", ""), ("q", "a" * 20_000)]:
            with pytest.raises(ConfigurationError):
                outbox.cancel(connection, *names)
    with contextlib.closing(db.connect(isolation_level=None)) as connection:
        pytest.raises(ConfigurationError, outbox.cancel, connection, "q", "a").match("autocommit")
    assert db.counts() == (0, 0)


@only_typescript
@pytest.mark.parametrize("publisher", [outbox.Relay, TypeScriptRelay])
async def test_either_language_adds_and_cancels(db: Database, comb: Daemon, language: str, publisher: Any) -> None:
    db.add("cancelled", transaction_id="é1", delay=0)
    calls = [
        ["add", "q", {"text": "é😀"}, {"headers": {"tenant": "a"}}],
        ["add", "q", "due", {"delaySeconds": 0.001, "partition": "p", "headers": {"tenant": "b"}}],
        ["add", "q", "later", {"at": (datetime.now(UTC) + timedelta(days=1)).isoformat()}],
        ["add", "q", "cancelled", {"delaySeconds": 0, "transactionId": "é2"}],
        ["cancel", "q", "é1", {"partition": "Default"}],
    ]
    subprocess.run(typescript("commit", db.url, calls), check=True, timeout=120)
    db.cancel("é2")
    await publisher(db.url, batch=1).drain()
    await until(lambda: pending(comb) == 1)
    assert (take(comb), take(comb, "p", field="headers")) == ([{"text": "é😀"}], [{"tenant": "b"}])


@only_typescript
def test_typescript_with_pg(db: Database, comb: Daemon, language: str) -> None:
    env = {"DATABASE_URL": db.url, "SCHEMA": json.dumps(outbox.schema("postgresql", table="a.b"))}
    subprocess.run(["node", TYPESCRIPT / "outbox_checks.js"], env=os.environ | env, check=True, timeout=120)


@only_typescript
async def test_typescript_with_scoped_tokens(db: Database, relay: Any, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(secret := "s" * 64)
    db.add(1, queue="foreign")
    db.add(2, queue="shop.orders")
    with Daemon(f"--auth-secret-file={tmp_path / 'secret'}") as daemon:
        client = {"url": daemon.url, "token": jwt.encode({"role": "read-write", "queues": ["shop.*"]}, secret)}
        with pytest.raises(ConfigurationError, match="cannot keep its receipt"):
            await relay(client).run(signals=False)
        await relay(client, namespace="shop.outbox").drain()
    assert db.sql("SELECT queue, error LIKE '%forbidden%' FROM comb_outbox") == [("foreign", True)]
