"""Databases that commit asynchronously, ignore the relay's statements, or do not respond."""

import asyncio
import contextlib
import os
import threading
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from comb_worker import ConfigurationError, outbox
from comb_worker.outbox import _table
from comb_worker.testing import Daemon
from outboxes import Database, Forward, each_postgres_relay, each_relay, intercept, only_sqlite, running, take
from shop import until


def restrict(db: Database, *statements: str, privileges: str = "ALL") -> None:
    """Later relays connect with a role that does not own the tables."""
    with contextlib.suppress(psycopg.errors.DuplicateObject):
        db.sql("CREATE ROLE relay LOGIN")
    grants = ["GRANT USAGE ON SCHEMA public TO relay", f"GRANT {privileges} ON ALL TABLES IN SCHEMA public TO relay"]
    db.sql("; ".join([*grants, *statements]))
    db.url = db.url.replace("//test@", "//relay@")


def policies(table: str, *commands: str) -> list[str]:
    clauses = {each: "WITH CHECK" if each == "INSERT" else "USING" for each in commands}
    created = [f"CREATE POLICY may_{each} ON {table} FOR {each} {clause} (true)" for each, clause in clauses.items()]
    return [f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY", *created]


@pytest.fixture
def lazy_log(db: Database) -> Iterator[None]:
    """PostgreSQL flushes an asynchronous commit only after 10 seconds."""
    with db.connect(autocommit=True) as connection:
        connection.execute("ALTER SYSTEM SET wal_writer_delay = '10s'")
        connection.execute("SELECT pg_reload_conf()")
        yield
        connection.execute("ALTER SYSTEM RESET wal_writer_delay")
        connection.execute("SELECT pg_reload_conf()")


@each_postgres_relay
@pytest.mark.parametrize("privileges", ["ALL", "SELECT, INSERT, DELETE"])
@pytest.mark.usefixtures("lazy_log")
async def test_a_row_is_durable_before_it_is_published(db: Database, comb: Daemon, relay: Any, privileges: str) -> None:
    async def check(body: bytes, forward: Forward) -> Any:
        flushed.extend(db.sql(f"SELECT pg_current_wal_flush_lsn() >= '{position}'"))
        return await forward()

    restrict(db, "INSERT INTO comb_outbox_identity VALUES (1, 'name')", privileges=privileges)
    with db.transaction() as connection:
        connection.execute("SET synchronous_commit = off")
        outbox.add(connection, "q", 1)
        # The commit record follows this position.
        ((position,),) = connection.execute("SELECT pg_current_wal_insert_lsn()")
    flushed: list[tuple[bool]] = []
    async with intercept(comb, check) as url:
        await relay(url).drain()
    assert (flushed, take(comb), db.counts()) == ([(True,)], [1], (0, 0))


@only_sqlite
async def test_the_log_of_sqlite_is_synced_before_a_row_is_published(
    db: Database, comb: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def note(body: bytes, forward: Forward) -> Any:
        events.append("push")
        return await forward()

    events: list[str] = []
    monkeypatch.setattr(os, "fsync", lambda file: events.append(os.readlink(f"/proc/self/fd/{file}")[-6:]))
    db.sql("PRAGMA journal_mode = WAL")
    db.add(1)
    async with intercept(comb, note) as url:
        await outbox.Relay(db.url, url).drain()
    assert events == ["db-wal", "push"]


@each_relay
async def test_a_row_that_cannot_be_deleted_is_published_once(
    db: Database, comb: Daemon, relay: Any, dialect: str
) -> None:
    db.add(1)
    if dialect == "sqlite":
        db.sql("CREATE TRIGGER keep BEFORE DELETE ON comb_outbox BEGIN SELECT RAISE(IGNORE); END")
    else:
        restrict(db, *policies("comb_outbox", "SELECT", "UPDATE"))
    for _ in range(2):
        with pytest.raises(ConfigurationError, match="DELETE has no effect"):
            await asyncio.wait_for(relay().drain(), 30)
    db.sql("DROP TRIGGER keep" if dialect == "sqlite" else policies("comb_outbox", "DELETE")[1])
    await relay().drain()
    assert (take(comb), db.counts()) == ([1], (0, 0))


@each_postgres_relay
async def test_an_unlogged_table_is_reported(db: Database, relay: Any, caplog: pytest.LogCaptureFixture) -> None:
    for kind in ("LOGGED", "UNLOGGED"):
        db.sql(f"ALTER TABLE comb_outbox SET {kind}")
        await relay().drain()
        assert ("is unlogged" in caplog.text) == (kind == "UNLOGGED")


@each_postgres_relay
async def test_other_missing_policies_are_reported(db: Database, relay: Any, caplog: pytest.LogCaptureFixture) -> None:
    db.add("x" * 300_000)
    restrict(db, *policies("comb_outbox"))
    await relay().drain()
    assert "row-level security applies" in caplog.text
    db.sql("; ".join(policies("comb_outbox", "SELECT", "DELETE")))
    with pytest.raises(ConfigurationError, match="UPDATE has no effect"):
        await asyncio.wait_for(relay().drain(), 30)
    db.sql("; ".join(policies("comb_outbox_identity", "INSERT")))
    with pytest.raises(ConfigurationError, match="comb_outbox_identity"):
        await asyncio.wait_for(relay().drain(), 30)


@each_postgres_relay
async def test_security_behind_a_view_is_reported(db: Database, relay: Any, caplog: pytest.LogCaptureFixture) -> None:
    db.add(1)
    db.sql("ALTER TABLE comb_outbox RENAME TO base")
    db.sql("CREATE VIEW comb_outbox WITH (security_invoker = true) AS SELECT * FROM base")
    restrict(db, *policies("base"))
    await relay().drain()
    assert "so the relay neither publishes" in caplog.text


@each_postgres_relay
async def test_security_that_is_enabled_under_a_running_relay_is_reported(
    db: Database, relay: Any, caplog: pytest.LogCaptureFixture
) -> None:
    db.add(1)
    owner = db.url
    restrict(db)
    async with running(relay()):
        await until(lambda: db.counts() == (0, 0))
        assert "row-level security applies" not in caplog.text
        with psycopg.connect(owner) as connection:
            connection.execute("ALTER TABLE comb_outbox ENABLE ROW LEVEL SECURITY")
        await until(lambda: "row-level security applies" in caplog.text)


@only_sqlite
async def test_a_connection_that_hangs_is_replaced(
    db: Database, comb: Daemon, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def connect() -> Any:
        if not has_hung.is_set():
            has_hung.set()
            released.wait()
        return db.connect()

    has_hung, released = threading.Event(), threading.Event()
    monkeypatch.setattr(_table, "CONNECT_SECONDS", 0.1)
    db.add(1)
    async with running(outbox.Relay(connect)):
        await until(lambda: db.counts() == (0, 0))
    released.set()
    assert take(comb) == [1] and "has not responded" in caplog.text
