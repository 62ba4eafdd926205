"""What the shared tests of shards cannot express: the Python client's other calls, and the worker's slots."""

import asyncio
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from comb_worker import BlockingClient, Client, Push, Rejected, Unavailable, Worker
from comb_worker._shards import routing_key
from shards import Deployment, configure, deployment_in, drained, names, push, stored_ids, totals
from shop import until

ON = [names(0, 6), names(1, 6)]
A, B = ON[0][0], ON[1][0]


@pytest.fixture
async def deployment(tmp_path: Path) -> AsyncIterator[Deployment]:
    async with deployment_in(tmp_path) as deployment:
        deployment.add_daemon()
        deployment.add_daemon()
        await deployment.publish({"prefix": "q"}, {"prefix": "pinned", "shards": [1]})
        await configure(*deployment.shards, queue="q")
        yield deployment


@pytest.fixture
async def client(deployment: Deployment) -> AsyncIterator[Client]:
    async with Client(deployment.shards[0].url, retry_for=0.2) as client:
        yield client


def test_the_routing_key_is_the_first_tag() -> None:
    keys = {"a{b}{c}": "b", "{{a}}": "{a", "}{a}": "a", "a{}{b}": "a{}{b}", "a{b": "a{b", "é": "é"}
    assert {name: routing_key(name) for name in keys} == keys


async def test_pop_and_ack_cover_all_shards(deployment: Deployment, client: Client) -> None:
    await push(deployment, A, B, queue="q")
    messages = [*await client.pop("q", group="g"), *await client.pop("q", group="g")]
    assert sorted(each.partition for each in messages) == sorted([A, B])
    with BlockingClient(deployment.shards[1].url) as other:  # it has no map yet
        assert all(other.ack(message).success for message in messages)
    deployment.shards[0].kill()
    waiting = asyncio.create_task(client.pop("q", group="g", wait=30))
    async with Client([shard.url for shard in deployment.shards]) as late:
        await late.push("q", 0, partition=ON[1][1])
    assert [each.partition for each in await waiting] == [ON[1][1]]
    deployment.shards[1].kill()
    with pytest.raises(Unavailable):
        await client.pop("q", group="g")


@pytest.mark.parametrize("blocks", [False, True])
async def test_a_frozen_shard_holds_up_no_pop_or_search(deployment: Deployment, client: Client, blocks: bool) -> None:
    first, second = deployment.shards
    await first.request("PUT", "contracts/q/billing", {})
    await push(deployment, A, B, queue="q")
    (reserved,) = (await first.request("GET", "pop/queue/q?consumerGroup=billing&subscriptionMode=all"))["messages"]

    async def call(name: str, *arguments: object, **options: object) -> Any:
        async with asyncio.timeout(15):  # less than the timeout of a request
            if blocks:
                return await asyncio.to_thread(getattr(blocking, name), *arguments, **options)
            return await getattr(client, name)(*arguments, **options)

    with BlockingClient(first.url, retry_for=0.2) as blocking:
        await call("push", "q", 0, partition=A)
        second.nodes[0].process.send_signal(signal.SIGSTOP)
        assert [each.partition for each in await call("pop", "q", batch=2, lease=600)] == [A, A]
        assert await call("pop", "q", lease=600) == []
        assert (await call("operation", key := reserved["operation"]["id"]))["id"] == key
        # The shard now leases B to a pop that has returned without it.
        second.nodes[0].process.send_signal(signal.SIGCONT)
        (late,) = await until(lambda: call("pop", "q"))
        assert late.partition == B


async def test_a_slow_shard_still_serves_its_messages(deployment: Deployment, client: Client) -> None:
    async def delay(_: web.BaseRequest) -> None:
        await asyncio.sleep(2.5)

    proxy = await deployment.shards[1].proxied()
    await deployment.publish()
    await client.push_many([Push("q", 0, partition=B), Push("q", 0, partition=B, transaction_id="x", delay=3600)])
    proxy.intercept = delay
    is_cancelled, (message,) = await asyncio.gather(client.cancel("q", "x"), until(lambda: client.pop("q", lease=600)))
    assert (is_cancelled, message.partition) == (True, B)


async def test_a_request_follows_a_rejection_to_the_owner(deployment: Deployment, client: Client) -> None:
    await client.request("POST", "/api/v1/configure", {"queue": "pinned"})
    assert "pinned" in await deployment.shards[1].counts()
    items = [{"queue": "q", "partition": name, "payload": 0} for name in (A, B)]
    with pytest.raises(Rejected, match="wrong_shard"):
        await client.request("POST", "/api/v1/push", {"items": items})
    assert await totals(*deployment.shards, queue="q") == [0, 0]


async def test_an_operation_is_missing_only_if_every_shard_says_so(deployment: Deployment, client: Client) -> None:
    await deployment.shards[1].request("PUT", "contracts/q/g", {})
    await push(deployment, B, queue="q")
    (message,) = await client.pop("q", group="g")
    with pytest.raises(Rejected, match="no_such_operation"):
        await client.operation("0" * 32)
    deployment.shards[0].kill()
    assert (await client.operation(message.operation["id"]))["id"] == message.operation["id"]
    with pytest.raises(Unavailable):
        await client.operation("0" * 32)


async def test_a_generated_id_is_the_same_in_a_repeat_and_a_cancel(client: Client) -> None:
    pushes = [Push("q", 0, partition=B), Push("q", 0, partition=B, delay=3600)]
    first, second = await client.push_many(pushes), await client.push_many(pushes)
    assert [each.transaction_id for each in first] == [f"{{{B}}}{each.transaction_id}" for each in pushes]
    assert [each.duplicate for each in second] == [True, True]
    assert await client.cancel("q", pushes[1].transaction_id)


async def test_calls_that_are_divided_after_they_started_keep_their_order(deployment: Deployment) -> None:
    async with Client(deployment.shards[0].url) as client, asyncio.TaskGroup() as calls:
        for number in range(200):
            partitions = [[A, B], [B], [A], [B, A]][number % 4]
            calls.create_task(client.push_many([Push("q", {"id": number}, partition=name) for name in partitions]))
            await asyncio.sleep(0)
    for shard, name, skipped in zip(deployment.shards, (A, B), (1, 2), strict=True):
        assert await stored_ids(shard, name, "q") == [number for number in range(200) if number % 4 != skipped]


async def test_a_shard_that_hangs_during_an_effect_gives_up_its_slot(deployment: Deployment) -> None:
    worker, calls, running = Worker(deployment.shards[0].url), list[str](), set[str]()
    process, overlaps = deployment.shards[1].nodes[0].process, list[set[str]]()

    @worker.effect("q", group="g", concurrency=1, start="all")
    async def charge(order: dict[str, str], key: str) -> str:
        overlaps.extend([running.copy()] if running else [])
        running.add(key)
        calls.append(order["id"])
        if order["id"] == B:
            process.send_signal(signal.SIGSTOP)
        elif order["id"] == ON[0][1]:
            process.send_signal(signal.SIGCONT)
        await asyncio.sleep(0.1)
        running.remove(key)
        return key

    @charge.confirmed
    async def mark_paid(message: object, result: str) -> None:
        overlaps.extend([running.copy()] if running else [])

    async with worker.running():
        await push(deployment, B, queue="q")
        await until(lambda: calls)
        await push(deployment, *ON[0], queue="q")
        await until(lambda: len(calls) == 7, 20)
        await drained(*deployment.shards)
    assert (sorted(calls), overlaps) == (sorted([B, *ON[0]]), [])
