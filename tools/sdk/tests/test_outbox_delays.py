"""Delayed messages and cancellations in the outbox."""

import contextlib
import json
import time
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from aiohttp import web
from comb_worker import ConfigurationError, outbox
from comb_worker.testing import Daemon
from opentelemetry.sdk.trace import TracerProvider
from outboxes import (
    Database,
    Forward,
    configure,
    each_language,
    each_relay,
    intercept,
    only_postgres,
    only_sqlite,
    pending,
    running,
    take,
)
from shop import until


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
async def test_delayed_duplicates_are_deleted(db: Database, comb: Daemon, relay: Any) -> None:
    configure(comb, dedupWindowSeconds=3600)
    comb.client.push("q", "pushed", transaction_id="stored")
    db.add(1, 1, transaction_id="twice", delay=3600)
    db.add("pushed", transaction_id="stored", delay=3600)
    db.add("pushed", transaction_id="stored")
    db.add(5, 5, transaction_id="new")
    await relay().drain()
    assert (take(comb), pending(comb), db.counts()) == (["pushed", 5], 1, (0, 0))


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


@each_relay
async def test_a_table_needs_no_index_of_cancellations(db: Database, comb: Daemon, relay: Any) -> None:
    db.sql("DROP INDEX comb_outbox_cancels")
    db.add("pending", transaction_id="a", delay=3600)
    await relay().drain()
    db.add(1)
    db.cancel("a")
    db.add("later", delay=3600)
    db.add("due", at=datetime.now(UTC))
    db.add("cancelled", transaction_id="b", delay=0)
    db.cancel("b")
    db.add(2)
    async with running(relay()):
        await db.emptied()
    await until(lambda: pending(comb) == 1)
    assert sorted(take(comb), key=str) == [1, 2, "due"]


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


@each_language
@pytest.mark.parametrize("delayed_first", [False, True])
async def test_an_immediate_and_a_delayed_row_with_one_id_are_not_merged(
    db: Database, comb: Daemon, relay: Any, delayed_first: bool
) -> None:
    configure(comb, "ledger", dedupWindowSeconds=3600)
    comb.client.request("PUT", "/api/v1/contracts/ledger/billing", {})
    for queue in ("q", "ledger"):
        for delay in (3600, None) if delayed_first else (None, 3600):
            db.add(delay, queue=queue, transaction_id="same", delay=delay)
    await relay().drain()
    assert (take(comb), pending(comb)) == ([None], 1)
    kept = db.sql("SELECT queue FROM comb_outbox WHERE error LIKE '%payload_differs%'")
    first = ([], 1) if delayed_first else ([None], 0)
    assert (take(comb, queue="ledger"), pending(comb, "ledger"), kept) == (*first, [("ledger",)])


@each_language
@pytest.mark.parametrize("together", [False, True])
async def test_a_delayed_row_with_a_pending_id_and_other_data_is_kept(
    db: Database, comb: Daemon, relay: Any, together: bool
) -> None:
    configure(comb, dedupWindowSeconds=3600)
    for payload in ("first", "first", "other"):
        db.add(payload, transaction_id="same", delay=3600)
        if not together:
            await relay().drain()
    await relay().drain()
    assert (pending(comb), db.counts()) == (1, (1, 1))
    assert len(db.sql("SELECT 1 FROM comb_outbox WHERE error LIKE '%payload_differs%'")) == 1


@each_language
async def test_a_cancelled_id_is_free_for_a_later_row_of_the_batch(db: Database, comb: Daemon, relay: Any) -> None:
    configure(comb, dedupWindowSeconds=3600)
    comb.client.push("q", "stored", transaction_id="stored")
    db.add("job", transaction_id="job", delay=3600)
    await relay().drain()
    db.cancel("job")
    db.add("job", transaction_id="job")
    db.add("stored", transaction_id="stored")
    await relay().drain()
    assert (take(comb), pending(comb), db.counts()) == (["stored", "job"], 0, (0, 0))


@pytest.mark.parametrize("dialect", ["sqlite", "postgresql"])
def test_a_row_that_a_trigger_drops_is_logged(db: Database, dialect: str, caplog: pytest.LogCaptureFixture) -> None:
    db.add("stored")
    assert not caplog.messages
    action = "BEGIN SELECT RAISE(IGNORE); END"
    if dialect == "postgresql":
        db.sql("CREATE FUNCTION drop_row() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'")
        action = "EXECUTE FUNCTION drop_row()"
    db.sql(f"CREATE TRIGGER drops BEFORE INSERT ON comb_outbox FOR EACH ROW {action}")
    db.add("dropped")
    assert "stored no row" in caplog.text
