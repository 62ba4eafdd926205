"""Unfinished work or a failure that Python code returns must not count as success."""

import asyncio
import contextlib
import functools
import subprocess
from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import Future
from multiprocessing.pool import ThreadPool
from typing import Any

import pytest
from comb_worker import ConfigurationError, DeadLetter, Message, NoEffect, Retry, Worker
from shop import Shop, until

pytestmark = pytest.mark.parametrize("language", ["python"])


def returning(make: Callable[[], object]) -> Callable[..., Awaitable[Any]]:
    async def function(*_: object) -> object:
        return make()

    return function


async def catch_own_cancellation(*_: object) -> list[str]:
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    return []


async def test_a_returned_failure_or_unfinished_work_decides_the_outcome(shop: Shop) -> None:
    async def fail(reason: str = "coroutine") -> None:
        raise DeadLetter(reason)

    def future(reason: str = "future") -> Future[None]:
        (failed := Future[None]()).set_exception(DeadLetter(reason))
        return failed

    results: dict[str, Callable[[], object]] = {
        "coroutine": fail,
        "future": future,
        "coroutines": lambda: [asyncio.sleep(0), fail("coroutines")],
        "futures": lambda: {future("futures")},
        "mixed": lambda: (1, future("mixed"), asyncio.sleep(0)),
        "resolved": lambda: [asyncio.sleep(0, DeadLetter("resolved"))],
        "dead": lambda: DeadLetter("dead"),
        "busy": lambda: Retry("busy"),
        "failed": lambda: Retry,
    }
    worker = Worker(shop.client)
    for name, make in results.items():
        for queue, handler in ((f"async-{name}", returning(make)), (f"plain-{name}", lambda _, make=make: make())):
            worker.consume(queue, start="all", backoff=0)(handler)
            await shop.client.push(queue, 1)
    async with worker.running():
        for name in results:
            await shop.drained(queue=f"async-{name}")
            await shop.drained(queue=f"plain-{name}")
    assert [text.partition(":")[0] for text in await shop.dead_letters()] == sorted([*results] * 2)


async def test_all_returned_tasks_end_before_the_message_is_retried(shop: Shop) -> None:
    worker, failed, events = Worker(shop.client), asyncio.Event(), []

    async def fail() -> None:
        failed.set()
        raise OSError

    async def send() -> None:
        await failed.wait()
        await shop.client.push("mail", 1)
        events.append("sent")

    @worker.consume("orders", start="all", backoff=0)
    async def handle(message: Message) -> object:
        events.append(message.delivery_attempt)
        if message.delivery_attempt == 1:
            return [asyncio.create_task(fail()), asyncio.create_task(send())]
        await (finished := asyncio.sleep(0))
        return [finished]

    await shop.client.push("orders", 1)
    async with worker.running():
        await shop.drained(queue="orders")
    assert events == [1, "sent", 2]


async def test_the_functions_of_an_effect_may_return_their_work_or_their_failure(shop: Shop) -> None:
    worker, ran = Worker(shop.client), []

    async def note(name: str) -> None:
        ran.append(name)

    @worker.effect("orders", group="billing", start="all")
    async def charge(order: int, key: str) -> Any:
        return asyncio.sleep(0, "ch_1") if order == 1 else NoEffect("declined", permanent=True)

    charge.confirmed(returning(lambda: note("confirmed")))
    charge.failed(returning(lambda: note("failed")))
    for order in (1, 2):
        await shop.client.push("orders", order)
    async with worker.running():
        await until(lambda: len(ran) == 2 or shop.operations("state=effect_indeterminate"))
    assert ran == ["confirmed", "failed"]


async def test_a_failure_that_is_returned_after_a_caught_timeout_is_an_unknown_outcome(shop: Shop) -> None:
    @(worker := Worker(shop.client)).effect("orders", group="billing", start="all", timeout=0.2)
    async def charge(order: int, key: str) -> Any:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return NoEffect(permanent=True)

    await shop.client.push("orders", 1)
    async with worker.running():
        (operation,) = await until(lambda: shop.operations("state=effect_indeterminate"))
    assert "TimeoutError" in operation["reason"]


async def test_a_result_that_stands_for_failed_or_undone_work_fails_the_message(shop: Shop) -> None:
    class Model:
        def __await__(self) -> Generator[None, None, "Model"]:
            yield
            return self

    worker, pool, failed = Worker(shop.client), ThreadPool(1), subprocess.Popen(["false"])
    failed.wait()
    failing = {
        "OSError": returning(OSError),
        "KeyError": returning(lambda: KeyError),
        "a generator that never ran": lambda message: (each for each in [message]),
        "a map that never ran": lambda message: map(print, [message]),
        "a function that was not called": lambda message: lambda: message,
        "ZeroDivisionError": returning(lambda: asyncio.gather(asyncio.to_thread(divmod, 1, 0), return_exceptions=True)),
        "ValueError": returning(lambda: asyncio.wait([asyncio.create_task(asyncio.to_thread(int, "x"))])),
        "nested futures": returning(lambda: {"mail": asyncio.Future()}),
        "a CompletedProcess that has failed": returning(lambda: subprocess.CompletedProcess([], 1)),
        "a failed HTTP response": returning(type("Response", (), {"status_code": 500})),
        "a Popen that has failed": returning(lambda: failed),
        "ApplyResult that has failed": returning(lambda: pool.apply_async(divmod, (1, 0))),
    }
    succeeding = [
        returning(Model),
        returning(lambda: [Model()]),
        returning(lambda: asyncio.wait([asyncio.create_task(asyncio.sleep(0))])),
        returning(lambda: subprocess.CompletedProcess([], 0)),
    ]
    handlers = [*failing.values(), *succeeding]
    for number, handler in enumerate(handlers):
        worker.consume(f"q{number}", backoff=0)(handler)
        await shop.client.push(f"q{number}", 1)
    async with worker.running():
        for number in range(len(handlers)):
            await shop.drained(queue=f"q{number}")
    pool.close()
    letters = await shop.dead_letters()
    assert len(letters) == len(failing) and all(any(text in each for each in letters) for text in failing)


async def test_a_lookup_that_catches_its_own_cancellation_has_failed(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    worker, charged = Worker(shop.client), []

    @worker.effect("orders", group="billing", start="all", timeout=0.5, grace=0, backoff=0)
    async def charge(order: int, key: str) -> str:
        charged.append(key)
        raise ConnectionError

    charge.lookup(catch_own_cancellation)
    await shop.client.push("orders", 1)
    async with worker.running():
        await until(lambda: "the lookup failed" in caplog.text or len(charged) > 1)
    assert len(charged) == 1 and "own task was cancelled" in caplog.text


def test_a_lookup_that_can_only_return_none_is_rejected(language: str) -> None:
    charges = dict[str, str]()

    def forgets(key: str) -> None:
        charges.get(key)

    async def forgets_in_a_branch(key: str, message: Message) -> None:
        if key:
            return
        await asyncio.sleep(0)

    async def finds(key: str) -> str | None:
        with contextlib.suppress(KeyError):
            return charges[key]

    def raises(key: str) -> None:
        raise NotImplementedError

    def is_rejected(lookup: Any) -> bool:
        try:
            Worker().effect("orders", group="billing")(lambda order, key: key).lookup(lookup)
        except ConfigurationError as error:
            return "can only return None" in str(error)
        return False

    decorated = functools.wraps(forgets)(lambda key: forgets(key))
    assert all(map(is_rejected, [forgets, forgets_in_a_branch, decorated, functools.partial(forgets)]))
    valid = [finds, raises, charges.get, lambda key: charges.get(key) or None, lambda key: key if charges else None]
    assert not any(map(is_rejected, valid))


async def test_a_status_or_a_prefixed_placeholder_is_no_result_id(shop: Shop) -> None:
    invalid = ["failed", "Error: no card", "NOT_FOUND", "not found", '"timeout"', "ch_None", "ch_undefined"]
    valid = ["error-17", "plan-none", "order-17-None", "ch_Nonesuch", "cancelled"]
    worker = Worker(shop.client)
    worker.effect("orders", group="billing", start="all", pause_after=0)(lambda text, key: text)
    worker.effect("refunds", group="billing", start="all")(lambda order, key: NoEffect(permanent=True)).failed(
        lambda message, reason: "failed"
    )

    async def confirmed() -> list[str]:
        return [each["evidence"]["resultId"] for each in await shop.operations("state=acknowledged")]

    async def has_confirmed(text: str) -> bool:
        return text in await confirmed()

    await shop.client.push("refunds", 1)
    for text in invalid + valid:
        await shop.client.push("orders", text)
    async with worker.running():
        await until(shop.dead_letters)
        await until(lambda: has_confirmed(valid[-1]))
    assert sorted(await confirmed()) == sorted(valid)
    assert len(await shop.operations("state=effect_indeterminate")) == len(invalid)
    assert [each["verdict"] for each in await shop.operations("state=terminal_failure")] == ["failed"]


async def test_a_result_that_may_mean_failure_confirms_nothing(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    worker = Worker(shop.client)
    worker.effect("orders", group="billing")(lambda order, key: str({"error": "declined"})).lookup(lambda key: -1)
    await shop.client.push("orders", 1)
    async with worker.running():
        await until(lambda: "the lookup failed" in caplog.text)
    assert len(await shop.operations("state=effect_indeterminate")) == 1


async def test_a_decode_that_returns_an_awaitable_stops_the_worker_before_any_attempt(shop: Shop) -> None:
    worker, calls = Worker(shop.client), []
    worker.effect("orders", group="billing", decode=lambda data: asyncio.Future())(lambda order, key: calls.append(key))
    await shop.client.push("orders", 1)
    with pytest.raises(ConfigurationError, match="decode returned an awaitable"):
        await asyncio.wait_for(worker.run(signals=False), 60)
    assert not calls and not await shop.dead_letters()
