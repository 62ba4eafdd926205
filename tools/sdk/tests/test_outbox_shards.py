"""The relays with two shards. The queues that start with `q` are spread, and `auto` has automatic partitions."""

import asyncio
import signal
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from comb_worker import Client, Unavailable, outbox
from outboxes import Database, each_language, running
from relays import TypeScriptRelay
from shards import Deployment, Shard, configure, deployment_in, inactive, names, rejection, stored, totals
from shop import until

RULES = [{"prefix": "q"}, {"prefix": "auto", "autoPartitions": True}]
ON = [names(0, 30), names(1, 30)]
A, B = ON[0][0], ON[1][0]

pytestmark = each_language


@pytest.fixture
async def deployment(tmp_path: Path) -> AsyncIterator[Deployment]:
    async with deployment_in(tmp_path) as deployment:
        deployment.add_daemon()
        deployment.add_daemon()
        await deployment.publish(*RULES)
        await configure(*deployment.shards, queue="q", dedupWindowSeconds=0)
        yield deployment


@pytest.fixture
def relay(db: Database, deployment: Deployment, language: str) -> Callable[..., Any]:
    kind = TypeScriptRelay if language == "typescript" else outbox.Relay
    return lambda shard=0, **options: kind(db.url, deployment.shards[shard].url, **options)


async def payloads(shard: Shard, partition: str) -> list[Any]:
    return [record["payload"] for record in await stored(shard, partition, "q")]


async def timers(deployment: Deployment) -> list[int]:
    return [(await shard.request("GET", "timers/q?mode=count"))["count"] for shard in deployment.shards]


async def has_total(shard: Shard, total: int, queue: str = "q") -> None:
    async def is_reached() -> bool:
        return await totals(shard, queue=queue) == [total]

    await until(is_reached)


async def test_two_relays_publish_each_row_once_while_shards_restart(
    db: Database, deployment: Deployment, relay: Any
) -> None:
    async with running(relay(0, batch=7)), running(relay(1, batch=7)):
        for turn in range(4):
            with db.transaction() as connection:
                for number in range(20 * turn, 20 * turn + 20):
                    for partition in (A, B):
                        outbox.add(connection, "q", number, partition=partition)
            await until(lambda: db.counts()[0] < 35)
            deployment.shards[turn % 2].start()
        await db.emptied()
    for shard, partition in zip(deployment.shards, (A, B), strict=True):
        assert await payloads(shard, partition) == list(range(80))
    ((name,),) = db.sql("SELECT name FROM comb_outbox_identity")
    for shard, key in zip(deployment.shards, (name, f"comb-shard-1:{name}"), strict=True):
        assert (await shard.request("GET", f"kv/comb-outbox/{key}"))["found"]


@pytest.mark.parametrize("down", [0, 1])
async def test_rows_for_a_shard_that_is_down_hold_up_no_others(
    db: Database, deployment: Deployment, relay: Any, down: int
) -> None:
    failing, healthy = deployment.shards[down], deployment.shards[1 - down]
    await configure(*deployment.shards, queue="auto")
    failing.kill()
    with db.transaction() as connection:
        for number in range(2):
            for name in (*ON[down], ON[1 - down][0]):
                outbox.add(connection, "q", number, partition=name)
                outbox.add(connection, "auto", number, transaction_id=f"{{{name}}}{number}")
    with pytest.raises(Unavailable):
        await relay(1 - down, batch=10).drain()
    async with running(relay(1 - down, batch=10)):
        db.add(2, partition=ON[1 - down][0])
        await has_total(healthy, 3)
        await has_total(healthy, 2, "auto")
        failing.start()
        await db.emptied()
    assert [await payloads(failing, name) for name in ON[down]] == [[0, 1]] * 30
    assert await totals(failing, queue="auto") == [60]


@pytest.mark.parametrize("frozen", [0, 1])
async def test_a_frozen_shard_delays_the_others_briefly_and_gets_each_row_once(
    db: Database, deployment: Deployment, relay: Any, frozen: int, caplog: pytest.LogCaptureFixture
) -> None:
    process, healthy = deployment.shards[frozen].nodes[0].process, deployment.shards[1 - frozen]
    async with running(relay(frozen)):
        for number in range(4):
            for partition in (ON[frozen][0], ON[1 - frozen][0]):
                db.add(number, partition=partition)
            async with asyncio.timeout(20):  # less than the timeout of a request
                await has_total(healthy, number + 1)
            if number == 0:
                await db.emptied()
                process.send_signal(signal.SIGSTOP)
        await until(lambda: f"the rows for shard {frozen} wait" in caplog.text)
        process.send_signal(signal.SIGCONT)  # it now commits the request that the relay has given up on
        await db.emptied()
    for shard, partition in zip(deployment.shards, (A, B), strict=True):
        assert await payloads(shard, partition) == list(range(4))


@pytest.mark.parametrize("code", ["unauthorized", "forbidden", "shard_inactive"])
async def test_rows_wait_for_a_shard_that_rejects_the_relay_and_not_for_a_removed_one(
    db: Database, deployment: Deployment, language: str, code: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def rejects_tokens(request: web.BaseRequest) -> web.Response | None:
        return rejection(401 if code == "unauthorized" else 403, code) if "Authorization" in request.headers else None

    first, second = deployment.shards
    proxy, strays = await second.proxied(), await deployment.add_removed()
    await deployment.publish()
    proxy.intercept = inactive if code == "shard_inactive" else rejects_tokens
    for number in range(2):
        for partition in (B, A):
            db.add(number, partition=partition)
    async with Client(first.url, token="token") as client:
        options = {"url": first.url, "token": "token"}
        async with running(
            TypeScriptRelay(db.url, options) if language == "typescript" else outbox.Relay(db.url, client)
        ):
            await has_total(first, 2)
            await until(lambda: code in caplog.text)
            proxy.intercept = None
            await db.emptied()
    assert (await payloads(second, B), strays) == ([0, 1], [])


async def test_a_queue_that_is_full_on_one_shard_continues_on_the_other(
    db: Database, deployment: Deployment, relay: Any
) -> None:
    first, second = deployment.shards
    await configure(second, queue="q", maxBacklog={"messages": 1})
    for number in range(2):
        for name in (*ON[1], A):
            db.add(number, partition=name)
    async with running(relay(batch=10)):
        async with asyncio.timeout(20):  # less than a second for each partition
            await has_total(first, 2)
        await configure(second, queue="q", maxBacklog=False)
        await db.emptied()
    assert [await payloads(second, name) for name in ON[1]] == [[0, 1]] * 30


async def test_a_cancellation_reaches_every_shard_before_the_next_row_with_its_id(
    db: Database, deployment: Deployment, relay: Any
) -> None:
    for partition in (A, B):
        db.add("old", partition=partition, transaction_id="x", delay=3600)
    await relay().drain()
    assert await timers(deployment) == [1, 1]
    deployment.shards[1].kill()
    db.cancel("x")
    db.add("new", partition=A, transaction_id="x", delay=3600)
    with pytest.raises(Unavailable):
        await relay().drain()
    deployment.shards[1].start()
    assert (await timers(deployment))[1] == 1 and db.counts()[0] == 2
    async with running(relay()):
        await db.emptied()
    assert await timers(deployment) == [1, 0]


async def test_a_cancellation_for_a_wrong_partition_on_another_shard_is_logged(
    db: Database, deployment: Deployment, relay: Any, caplog: pytest.LogCaptureFixture
) -> None:
    db.add("old", partition=A, transaction_id="x", delay=3600)
    await relay().drain()
    for name, is_logged in (("unknown", False), ("x", True)):
        db.cancel(name, partition=B)
        await relay().drain()
        assert ("waits in another partition" in caplog.text) == is_logged
    assert await timers(deployment) == [1, 0]


async def test_a_row_that_breaks_the_naming_rules_is_kept(db: Database, deployment: Deployment, relay: Any) -> None:
    await configure(*deployment.shards, queue="q", dedupWindowSeconds=3600)
    for shard in deployment.shards:
        await shard.request("PUT", "contracts/q/billing", {})
    db.add(1, partition=A, transaction_id="4711")
    db.add(2, 2, partition=B, transaction_id=B)
    db.add(3, queue="q-new", partition=B)
    await relay().drain()
    assert db.sql("SELECT partition_key FROM comb_outbox WHERE error LIKE '%cross_shard%'") == [(A,)]
    assert (await totals(*deployment.shards, queue="q"), db.counts()) == ([0, 1], (1, 1))
    assert await totals(*deployment.shards, queue="q-new") == [0, 1]
