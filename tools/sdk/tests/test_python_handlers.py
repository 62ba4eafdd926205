"""Mistakes in Python handlers and lookups must not repeat or skip an effect."""

import asyncio
import contextlib
import contextvars
import time

import pytest
from comb_worker import BlockingClient, Call, Client, ConfigurationError, Message, NoEffect, Worker
from shop import Shop, until

pytestmark = pytest.mark.parametrize("language", ["python"])


async def unknown_outcomes(shop: Shop) -> int:
    return len((await shop.client.request("GET", "/api/v1/operations?state=effect_indeterminate"))["operations"])


async def test_a_handler_is_not_resumed_after_a_blocked_loop_missed_its_deadline(shop: Shop) -> None:
    worker, charged = Worker(shop.client), []

    @worker.effect("orders", group="billing", timeout=0.2)
    async def charge(order: int, key: str) -> str:
        asyncio.get_running_loop().call_soon(time.sleep, 0.3)
        await asyncio.sleep(0)
        charged.append(order)
        return "ch_1"

    await shop.client.push("orders", 1)
    async with worker.running():
        await until(lambda: charged or unknown_outcomes(shop))
    assert not charged


@pytest.mark.parametrize("mistake", ["handler hides timeout", "lookup hides timeout", "lookup returns a count"])
async def test_an_unfounded_answer_leaves_the_outcome_unknown(shop: Shop, mistake: str) -> None:
    worker, charged, lookups = Worker(shop.client), [], []

    @worker.effect("orders", group="billing", timeout=0.2, grace=0)
    async def charge(order: int, key: str) -> str:
        charged.append(key)
        with contextlib.suppress(BaseException):
            await asyncio.Event().wait()
        raise NoEffect if mistake == "handler hides timeout" else OSError

    @charge.lookup
    async def find(key: str) -> int | None:
        lookups.append(key)
        if mistake == "lookup returns a count":
            return 0
        with contextlib.suppress(BaseException):
            await asyncio.Event().wait()
        return None

    async def decided() -> bool:
        return len(charged) > 1 or bool(lookups) and not await unknown_outcomes(shop)

    await shop.client.push("orders", 1)
    async with worker.running():
        await until(lambda: len(lookups) >= 4 or decided())
    assert (len(charged), await unknown_outcomes(shop)) == (1, 1)


@pytest.mark.parametrize("fails", [False, True])
async def test_shielded_work_that_outlives_the_timeout_confirms_only_what_it_records(shop: Shop, fails: bool) -> None:
    worker, release, requests, resumed = Worker(shop.client), asyncio.Event(), [], []

    async def provider() -> None:
        await release.wait()
        if fails:
            raise ConnectionError
        Call.current().record("ch_1")

    @worker.effect("orders", group="billing", timeout=0.2)
    async def charge(order: int, key: str) -> str:
        requests.append(asyncio.create_task(provider()))
        await asyncio.shield(requests[0])
        resumed.append(key)
        return key

    await shop.client.push("orders", 1)
    async with worker.running():
        await until(lambda: unknown_outcomes(shop))
        release.set()
        await asyncio.gather(*requests, return_exceptions=True)
        (operation,) = await until(
            lambda: shop.operations(f"state={'effect_indeterminate' if fails else 'acknowledged'}")
        )
    assert not resumed and operation.get("evidence", {}).get("resultId") == (None if fails else "ch_1")


async def test_a_plain_lookup_that_returns_after_its_timeout_has_failed(shop: Shop) -> None:
    worker, charged, lookups = Worker(shop.client), [], []

    @worker.effect("orders", group="billing", timeout=0.2, grace=0)
    def charge(order: int, key: str) -> str:
        charged.append(key)
        raise ConnectionError

    @charge.lookup
    def find(key: str) -> list[str]:
        while Call.current().remaining:
            time.sleep(0.01)
        lookups.append(key)
        return []

    await shop.client.push("orders", 1)
    async with worker.running():
        await until(lambda: len(lookups) >= 3 or len(charged) > 1)
    assert len(charged) == 1


async def test_a_blocked_loop_keeps_its_lease_with_an_asynchronous_token(shop: Shop) -> None:
    issue, loop, calls = await shop.require_tokens(), asyncio.get_running_loop(), []

    async def token() -> str:
        assert asyncio.get_running_loop() is loop
        return issue()

    @(worker := Worker(Client(shop.url, token=token))).consume("mail", lease=3)
    async def send(message: Message) -> None:
        with BlockingClient(shop.url, token=issue()) as rival:
            calls.append(rival.pop("mail", wait=5))
        worker.stop()

    await shop.client.push("mail", 1)
    await asyncio.wait_for(worker.run(signals=False), 60)
    assert calls == [[]]


async def test_messages_that_arrived_during_a_stall_do_not_run_after_their_lease(shop: Shop) -> None:
    worker, polling, calls = Worker(shop.client), asyncio.Event(), []

    @worker.consume("mail", lease=1)
    async def send(message: Message) -> None:
        calls.append(message.data)
        polling.set()

    @worker.consume("reports")
    async def compute(message: Message) -> None:
        with BlockingClient(shop.url) as rival:
            rival.push("mail", "taken")
            rival.ack(rival.pop("mail", wait=30)[0])
            rival.push("mail", "last")

    await shop.client.push("mail", "first")
    async with worker.running():
        await polling.wait()
        await shop.drained(queue="mail")
        await shop.client.push("reports", 1)
        await until(lambda: "last" in calls)
    assert calls == ["first", "last"]


async def test_a_lookup_that_catches_its_timeout_does_not_allow_another_attempt(shop: Shop) -> None:
    worker, charged, late_lookups = Worker(shop.client), [], []

    @worker.effect("orders", group="billing", timeout=0.3, grace=0.1, backoff=0.05)
    async def charge(order: int, key: str) -> str:
        charged.append(time.monotonic())
        raise ConnectionError

    @charge.lookup
    async def find(key: str) -> list[str]:
        # "Not found" counts only after the attempt's window, which is two seconds here.
        if time.monotonic() > charged[0] + 2:
            late_lookups.append(key)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return []

    await shop.client.push("orders", 1)
    async with worker.running():
        await until(lambda: len(late_lookups) > 3 or len(charged) > 1)
    assert len(charged) == 1


async def test_a_consumer_that_catches_its_timeout_has_failed_whatever_it_returns(shop: Shop) -> None:
    worker, attempts = Worker(shop.client), []

    @worker.consume("orders", group="mail", start="all", timeout=0.2, backoff=0.05)
    async def send(message: Message) -> bool:
        attempts.append(message.delivery_attempt)
        if len(attempts) == 1:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        return len(attempts) > 1

    await shop.client.push("orders", 1)
    async with worker.running():
        await until(lambda: len(attempts) == 2)
    assert attempts == [1, 2]


async def test_a_failed_task_group_does_not_make_a_later_cancellation_stop_the_worker(shop: Shop) -> None:
    worker, charged = Worker(shop.client), []

    async def fail() -> None:
        raise OSError

    @worker.effect("orders", group="billing", concurrency=1)
    async def charge(order: int, key: str) -> str:
        if order == 1:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        if order == 2:
            raise asyncio.CancelledError
        charged.append(order)
        worker.stop()
        return "ch_3"

    for order in (1, 2, 3):
        await shop.client.push("orders", order)
    await asyncio.wait_for(worker.run(signals=False), 60)
    assert charged == [3]


@pytest.mark.parametrize("moment", ["before it returns", "after it has returned"])
async def test_a_handler_that_cancels_its_task_affects_no_later_job(shop: Shop, moment: str) -> None:
    worker, seen = Worker(shop.client), []
    customer = contextvars.ContextVar[int | None]("customer", default=None)

    @worker.consume("orders", group="mail", start="all", batch=10)
    async def send(message: Message) -> None:
        seen.append((message.data, customer.get()))
        customer.set(message.data)
        task = asyncio.current_task()
        if moment == "before it returns":
            task.cancel()
        else:
            asyncio.get_running_loop().call_soon(task.cancel)

    for order in (1, 2, 3):
        await shop.client.push("orders", order, partition="p")
    async with worker.running():
        await until(lambda: len(seen) == 3)
    assert seen == [(1, None), (2, None), (3, None)]
    assert not await shop.client.pop("orders", group="mail")


async def test_an_unusable_decode_is_rejected_before_it_dead_letters_every_message(shop: Shop) -> None:
    async def charge(order: object, key: str) -> str:
        return key

    for decode in (asyncio.sleep, "json"):
        with pytest.raises(ConfigurationError, match="decode"):
            Worker(shop.client).effect("orders", group="billing", decode=decode)(charge)  # type: ignore[arg-type]
