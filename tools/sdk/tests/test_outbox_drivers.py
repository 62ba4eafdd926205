"""The outbox with each database library."""

import contextlib
import json
import os
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import jwt
import psycopg
import psycopg2.extras
import pytest
import sqlalchemy
from comb_worker import ConfigurationError, outbox
from comb_worker.outbox._urls import for_libpq
from comb_worker.testing import Daemon
from outboxes import Database, only_postgres, only_sqlite, only_typescript, pending, take
from relays import TYPESCRIPT, TypeScriptRelay, typescript
from shop import until
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine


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
