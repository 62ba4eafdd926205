"""Rows of the outbox that are duplicates, or that the daemon rejects."""

import asyncio
import json
from collections import Counter
from typing import Any

import pytest
from comb_worker import Push, Unavailable, outbox
from comb_worker.testing import Daemon
from doubles import proxy_to
from outboxes import Database, Forward, configure, each_language, each_relay, intercept, running, take
from shop import until


@each_language
async def test_repeated_transaction_ids_are_deduplicated(db: Database, comb: Daemon, relay: Any) -> None:
    configure(comb, dedupWindowSeconds=3600)
    comb.client.push("q", "c", transaction_id="c")
    for name in "abcdade":
        db.add(name, transaction_id=name)
    await relay().drain()
    assert (take(comb), db.counts()) == ([*"cabde"], (0, 0))


@each_language
async def test_duplicates_take_few_requests(db: Database, comb: Daemon, relay: Any) -> None:
    configure(comb, dedupWindowSeconds=3600, autoPartitions=8)
    comb.client.push_many(Push("q", number, transaction_id=str(number)) for number in range(0, 200, 2))
    with db.transaction() as connection:
        for number in range(400):
            outbox.add(connection, "q", number // 2, transaction_id=str(number // 2))
    async with proxy_to(comb.url) as proxy:
        await relay(proxy.url).drain()
    stored = Counter(each for number in range(8) for each in take(comb, f"Default-{number}"))
    assert stored == Counter(range(200))
    assert proxy.writes <= 6 and db.counts() == (0, 0)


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
    comb.client.push("q", 10, transaction_id="stored")
    db.add(10, 11, transaction_id="stored")
    db.add(20, 21, 20, transaction_id="new")
    await relay().drain()
    db.add(30)
    await relay().drain()
    assert (take(comb), db.counts(), caplog.text.count("payload_differs")) == ([10, 20, 30], (2, 2), 2)
    assert (
        len(db.sql("SELECT 1 FROM comb_outbox WHERE error LIKE '%payload_differs%' AND retry_at > '2070-01-01'")) == 2
    )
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
async def test_an_outage_rejects_no_row(
    db: Database, comb: Daemon, relay: Any, caplog: pytest.LogCaptureFixture
) -> None:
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


def add_many(db: Database, queues: int, partitions: int) -> None:
    with db.transaction() as connection:
        for number in range(queues * partitions):
            outbox.add(connection, f"team.{number % queues}", number, partition=str(number // queues))


@each_language
@pytest.mark.parametrize("quota", [{"storedBytes": 1}, {"storedBytes": 1000}, {"queues": 1}, {"partitions": 1}])
async def test_a_team_at_its_quota_does_not_delay_others(
    db: Database, comb: Daemon, relay: Any, quota: dict[str, int]
) -> None:
    comb.client.push("team.first", "x" * 1000)
    comb.client.request("PUT", "/api/v1/policies/team", {"queues": ["other", "t*m.*"], "quotas": quota})
    add_many(db, queues=100, partitions=2)
    db.add("healthy")
    rejected: list[int] = []

    async def count(body: bytes, forward: Forward) -> Any:
        if b"healthy" in body and b"team." not in body:
            rejected.append(db.counts()[1])
        return await forward()

    async with intercept(comb, count) as url, running(relay(url)):
        assert await until(lambda: take(comb)) == ["healthy"]
        assert rejected[0] <= 3
        comb.client.request("DELETE", "/api/v1/policies/team")
        await db.emptied()


@each_language
async def test_each_full_queue_delays_others_only_once(db: Database, comb: Daemon, relay: Any) -> None:
    async def slowly(body: bytes, forward: Forward) -> Any:
        """By the time the last queue is rejected, the pause of the first one has ended."""
        if b"healthy" in body and b"team." not in body:
            rejected.append(db.counts()[1])
        await asyncio.sleep(0.1 if body.count(b"team.") == 1 else 0)
        return await forward()

    options = {"maxBacklog": {"messages": 1}}
    comb.client.request("PUT", "/api/v1/policies/team", {"queues": ["team.*"], "options": options})
    comb.client.push_many(Push(f"team.{number}", 0) for number in range(12))
    add_many(db, queues=12, partitions=10)
    db.add("healthy")
    rejected: list[int] = []
    async with intercept(comb, slowly) as url, running(relay(url)):
        await until(lambda: rejected)
    assert rejected[0] <= 24


@each_language
@pytest.mark.parametrize("partitions", [1, 4])
async def test_a_full_queue_costs_about_one_request(db: Database, comb: Daemon, relay: Any, partitions: int) -> None:
    async def count(body: bytes, forward: Forward) -> Any:
        response = await forward()
        requests.append(b"healthy" in body and response.status == 200)
        if requests[-1]:
            marked.append(db.counts()[1])
        return response

    options = {"maxBacklog": {"messages": 1}}
    comb.client.request("PUT", "/api/v1/policies/team", {"queues": ["team.*"], "options": options})
    comb.client.push_many(Push(f"team.{number}", 0) for number in range(50))
    add_many(db, queues=50, partitions=partitions)
    db.add("healthy")
    requests, marked = list[bool](), list[int]()
    async with intercept(comb, count) as url, running(relay(url)):
        await until(lambda: marked)
    assert requests.index(True) < 100 and marked[0] <= 10 and take(comb) == ["healthy"]


@each_language
@pytest.mark.parametrize("is_automatic", [False, True])
async def test_rows_for_new_partitions_wait_and_leave_together(
    db: Database, comb: Daemon, relay: Any, is_automatic: bool
) -> None:
    async def count(body: bytes, forward: Forward) -> Any:
        response = await forward()
        (accepted if response.status == 200 else rejected).append(b"healthy" in body)
        if accepted == [True] and not before:
            before.append(len(rejected))
        return response

    configure(comb, autoPartitions="each" if is_automatic else 0)
    comb.client.push("q", "first", partition="old")
    comb.client.request("PUT", "/api/v1/policies/all", {"queues": ["q"], "quotas": {"partitions": 1}})
    with db.transaction() as connection:
        for number in range(200):
            outbox.add(connection, "q", number, partition="Default" if is_automatic else str(number // 2))
    db.add("healthy", partition="old")
    accepted, rejected, before = list[bool](), list[bool](), list[int]()
    async with intercept(comb, count) as url, running(relay(url, batch=120)):
        await until(lambda: before)
        assert before[0] <= 5 and take(comb, "old") == ["first", "healthy"]
        await until(lambda: db.counts() == (200, 200 if is_automatic else 100))
        comb.client.request("DELETE", "/api/v1/policies/all")
        await db.emptied()
    # 32 rows are retried alone, and each may unblock another. The others go in batches.
    assert len(accepted) < 80 and (is_automatic or take(comb, "17") == [34, 35])


@each_language
async def test_a_drain_ends_although_a_retry_is_always_due(db: Database, comb: Daemon, relay: Any) -> None:
    async def make_due(body: bytes, forward: Forward) -> Any:
        db.sql("UPDATE comb_outbox SET retry_at = NULL")
        return await forward()

    for partition in "ab":
        db.add(json.loads("[" * 200 + "]" * 200), partition=partition)
    async with intercept(comb, make_due) as url:
        await asyncio.wait_for(relay(url).drain(), 30)
    assert db.counts() == (2, 2)
