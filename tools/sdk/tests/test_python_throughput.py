"""The size of pops, the number of acks, series of calls on a thread, and the batch handler."""

import asyncio
import contextvars
import json
import runpy
import sys
import uuid
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web
from comb_worker import (
    Call,
    CombError,
    ConfigurationError,
    DeadLetter,
    Message,
    MessageFailed,
    Push,
    Retry,
    Worker,
    _consumer,
    _pace,
    _runner,
    _tracing,
)
from comb_worker.testing import Daemon, lose_response
from doubles import Proxy
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from shop import Shop, until

PAGE = Path(__file__).parents[3] / "docs" / "libraries" / "THROUGHPUT.md"
Calls = list[str]


@pytest.fixture
def language() -> str:
    return "python"


@pytest.fixture
def reports(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, list[dict[str, str]]]]:
    """The pop size and the acks of each ack-and-pop. A handler counts as fast even on a busy machine."""

    async def record(request: web.BaseRequest) -> None:
        if "ack-and-pop" in request.path:
            seen.append((int(request.query["batch"]), json.loads(await request.read()).get("acknowledgments", [])))

    monkeypatch.setattr(_pace, "TARGET_SECONDS", 60)
    monkeypatch.setattr(_pace, "HOLD_SECONDS", 300)
    proxy.intercept, seen = record, list[tuple[int, list[dict[str, str]]]]()
    return seen


async def configure(shop: Shop, **options: object) -> None:
    await shop.client.request("POST", "/api/v1/configure", {"queue": "q", "options": options})


async def drain(shop: Shop, worker: Worker) -> None:
    async with worker.running():
        await shop.drained(queue="q")


async def run_batches(
    shop: Shop, react: Callable[[list[Message]], object], plain: bool = False, **options: Any
) -> Calls:
    """Passes the messages a to e to a batch handler, and returns the list of each call."""

    def handle(messages: list[Message]) -> object:
        calls.append("".join(each.data for each in messages))
        assert Call.current().message is messages[0]
        return react(messages)

    async def handle_async(messages: list[Message]) -> object:
        return handle(messages)

    worker, calls = Worker(shop.url), Calls()
    worker.consume_batch("q", group="g", backoff=0, **options)(handle if plain else handle_async)
    await shop.client.push_many(Push("q", name) for name in "abcde")
    await drain(shop, worker)
    return calls


def fail_at(name: str, error: Exception) -> Callable[[list[Message]], object]:
    return lambda messages: next((MessageFailed(each, error) for each in messages if each.data == name), None)


@pytest.mark.parametrize(("batch", "largest"), [(None, 200), (10, 10)])
async def test_pops_grow_unless_their_size_is_set(shop: Shop, reports: Any, batch: int | None, largest: int) -> None:
    worker, seen = Worker(shop.url), []

    @worker.consume("q", batch=batch)
    async def handle(message: Message) -> None:
        seen.append(message.data)

    await shop.client.push_many(Push("q", number) for number in range(900))
    await drain(shop, worker)
    assert seen == list(range(900))
    assert (reports[0][0], max(size for size, _ in reports)) == (10, largest)
    assert max(len(acks) for _, acks in reports) == 1


async def test_a_handler_that_turns_slow_returns_its_surplus(
    shop: Shop, reports: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, seen, held = Worker(shop.url), [], asyncio.Event()

    @worker.consume("q")
    async def handle(message: Message) -> None:
        seen.append(message.data)
        if reports[-1][0] == 200 and _pace.HOLD_SECONDS:
            monkeypatch.setattr(_pace, "HOLD_SECONDS", 0)
            monkeypatch.setattr(_pace, "TARGET_SECONDS", 1e-6)
        elif not _pace.HOLD_SECONDS:
            await held.wait()

    await configure(shop, retryLimit=0)
    await shop.client.push_many(Push("q", number) for number in range(900))
    async with worker.running():
        try:
            await until(lambda: not _pace.HOLD_SECONDS)
            await shop.drained(20, left=10, states=("processing",), queue="q")
        finally:
            held.set()
        await shop.drained(queue="q")
    assert (seen, await shop.dead_letters()) == (list(range(900)), [])


async def test_a_large_batch_that_hangs_delays_no_other_partition(
    shop: Shop, reports: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, others, held = Worker(shop.url), [], asyncio.Event()

    @worker.consume_batch("q")
    async def handle(messages: list[Message]) -> None:
        if len(messages) == 200:
            monkeypatch.setattr(_pace, "TARGET_SECONDS", 1e-6)
            await held.wait()
        elif messages[0].partition == "other":
            others.extend(messages)

    await shop.client.push_many(Push("q", number) for number in range(900))
    async with worker.running():
        try:
            await until(lambda: _pace.TARGET_SECONDS < 1)
            for count in range(1, 12):
                await shop.client.push("q", count, partition="other")
                await until(lambda count=count: len(others) == count, 20)
        finally:
            held.set()
    assert reports[-1][0] == 10


async def test_a_shutdown_that_interrupts_a_series_repeats_only_its_last_message(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_consumer, "SERIES_SECONDS", 60)
    worker = Worker(shop.url, shutdown_timeout=0)

    async def hang() -> None:
        worker.stop()
        await asyncio.Event().wait()

    worker.consume("q")(lambda message: hang() if message.data == "c" else None)
    await shop.client.push_many(Push("q", name) for name in "abcd")
    with pytest.raises(CombError, match="shutdown_timeout"):
        await worker.run(signals=False)
    assert [message.data for message in await shop.client.pop("q", batch=9, wait=20)] == ["c", "d"]


async def test_an_effect_keeps_small_pops_if_a_crash_would_put_them_in_doubt(shop: Shop, reports: Any) -> None:
    async def charge(order: object, key: str) -> str:
        return key

    await shop.client.push_many(Push("q", number) for number in range(60))
    for attempt in ("optional", "required"):
        worker = Worker(shop.url)
        worker.effect("q", group=attempt, start="all", contract={"attempt": attempt})(charge)
        reports.clear()
        async with worker.running():
            await until(lambda: sum(len(acks) for _, acks in reports) >= 60)
        assert (max(size for size, _ in reports) > 10) == (attempt == "required")


async def test_a_repeated_id_neither_repeats_nor_skips_a_message(shop: Shop) -> None:
    worker, seen = Worker(shop.url), []

    @worker.consume("q")
    async def handle(message: Message) -> None:
        seen.append(message.data)
        if message.data == 3:
            raise DeadLetter("bad")

    await configure(shop, dedupWindowSeconds=0)
    for number, name in enumerate("ababab"):
        await shop.client.push("q", number, transaction_id=name)
    await drain(shop, worker)
    (letter,) = (await shop.client.request("GET", "/api/v1/dlq"))["messages"]
    assert (seen, letter["data"]) == (list(range(6)), 3)


@pytest.mark.parametrize("kind", ["consume", "consume_batch"])
async def test_a_pop_that_ends_with_a_repeated_id_is_completed(shop: Shop, kind: str) -> None:
    worker, seen = Worker(shop.url), []
    getattr(worker, kind)("q")(lambda given: seen.extend(given if isinstance(given, list) else [given]))
    await configure(shop, dedupWindowSeconds=0)
    for name in "aba":
        await shop.client.push("q", name, transaction_id=name)
    await drain(shop, worker)
    assert [message.offset for message in seen] == [0, 1, 2]


async def test_each_call_in_a_series_on_a_thread_has_its_own_context_and_outcome(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_consumer, "SERIES_SECONDS", 60)
    worker, seen, customer = Worker(shop.url), [], contextvars.ContextVar[str | None]("customer", default=None)

    async def finish() -> None:
        seen.append((Call.current().message.data.upper(), Call.current(), None))

    @worker.consume("q")
    def handle(message: Message) -> object:
        seen.append((message.data, Call.current(), customer.get()))
        customer.set(message.data)
        if message.data == "c":
            raise DeadLetter("bad c")
        if message.data == "g":
            worker.stop()
            while not worker._stopping.is_set():
                pass
        return finish() if message.data == "e" else None

    await shop.client.push_many(Push("q", name) for name in "abcdefgh")
    await asyncio.wait_for(worker.run(signals=False), 60)
    expected = [(name, name.lower(), None) for name in "abcdeEfg"]
    assert [(name, call.message.data, earlier) for name, call, earlier in seen] == expected
    assert await shop.dead_letters() == ["bad c"]
    assert [message.data for message in await shop.client.pop("q", batch=9)] == ["h"]


@pytest.mark.parametrize("plain", [False, True])
async def test_a_named_message_uses_its_own_retries(shop: Shop, plain: bool) -> None:
    await configure(shop, retryLimit=1)
    assert await run_batches(shop, fail_at("c", ValueError("bad")), plain) == ["abcde", "cde", "de"]
    assert await shop.dead_letters() == ["ValueError: bad"]


async def test_a_named_message_can_be_postponed_and_dead_lettered(shop: Shop) -> None:
    await configure(shop, retryLimit=0)
    reactions = iter([fail_at("b", Retry(retry_after=0.01)), fail_at("d", DeadLetter("gone")), lambda _: None])
    assert await run_batches(shop, lambda messages: next(reactions)(messages)) == ["abcde", "bcde", "e"]
    assert await shop.dead_letters() == ["gone"]


@pytest.mark.parametrize("failure", ["raises", "times out", "names another"])
async def test_any_other_failure_costs_only_its_message(shop: Shop, failure: str) -> None:
    await shop.client.push("other", 1)
    (other,) = await shop.client.pop("other")

    def react(messages: list[Message]) -> object:
        names = [each.data for each in messages]
        messages.clear()
        if "c" not in names:
            return None
        if failure == "times out":
            return asyncio.sleep(3600)
        raise DeadLetter("bad") if failure == "raises" else MessageFailed(other, ValueError())

    await configure(shop, retryLimit=0)
    assert await run_batches(shop, react, timeout=1) == ["abcde", *"abcde"]
    assert [row["data"] for row in (await shop.client.request("GET", "/api/v1/dlq"))["messages"]] == ["c"]


async def test_the_changes_of_a_failed_list_do_not_reach_the_single_calls(shop: Shop) -> None:
    worker, seen = Worker(shop.url), []

    @worker.consume_batch("q")
    async def handle(messages: list[Message]) -> None:
        taken = [(each.data["items"].pop(), each.headers.pop("tenant")) for each in messages]
        if len(messages) > 1:
            raise ValueError("bad")
        seen.extend(taken)

    await configure(shop, retryLimit=0)
    await shop.client.push_many(Push("q", {"items": [number]}, headers={"tenant": "t"}) for number in range(3))
    await drain(shop, worker)
    assert seen == [(0, "t"), (1, "t"), (2, "t")]


async def test_the_span_of_a_list_links_to_the_traces_of_its_messages(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(_tracing, "_TRACER", provider.get_tracer("test"))
    worker, current = Worker(shop.url), []

    @worker.consume_batch("q", group="g")
    async def handle(messages: list[Message]) -> None:
        current.append(trace.get_current_span().get_span_context())
        if len(messages) > 1:
            raise ValueError("bad")

    await shop.client.push_many(Push("q", n, headers={"traceparent": f"00-{n:032x}-{n:016x}-01"}) for n in (1, 2))
    await drain(shop, worker)
    whole, *singles = spans = exporter.get_finished_spans()
    assert [(span.name, span.context) for span in spans] == [("process q", context) for context in current]
    assert (whole.parent, [link.context.trace_id for link in whole.links]) == (None, [1, 2])
    assert (whole.attributes["messaging.batch.message_count"], whole.attributes["error.type"]) == (2, "ValueError")
    assert [span.parent.trace_id for span in singles] == [1, 2]


async def test_the_example_of_the_manual_stores_each_valid_click_once(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def insert(messages: list[Message]) -> None:
        stored.extend(each.data for each in messages)

    monkeypatch.setitem(sys.modules, "database", SimpleNamespace(insert=insert))
    monkeypatch.setenv("COMB_URL", shop.url)
    (program := shop.directory / "clicks.py").write_text(PAGE.read_text().split("```")[1].removeprefix("python"))
    example, stored = runpy.run_path(str(program)), []
    first, *rest = ({"id": number, "site": "a", "url": "/"} for number in range(1001))
    for _ in range(2):
        await example["ingest"](shop.client, [first, {"id": "invalid", "site": "a"}, *rest])
    async with example["worker"].running():
        await shop.drained(queue="clicks")
    assert (stored, await shop.dead_letters()) == ([first, *rest], ["no url"])


async def test_a_stuck_list_is_separated_by_the_next_worker(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_runner, "STUCK_SECONDS", 0.1)
    worker, released = Worker(shop.url), asyncio.Event()

    @worker.consume_batch("q", group="g", timeout=0.1, lease=1)
    async def hang(messages: list[Message]) -> None:
        try:
            await released.wait()
        finally:
            await released.wait()

    await configure(shop, retryLimit=0)
    await shop.client.push_many(Push("q", name) for name in "xy")
    with pytest.raises(CombError, match="still running"):
        await asyncio.wait_for(worker.run(signals=False), 60)
    released.set()
    assert (await run_batches(shop, lambda _: None))[:2] == ["x", "y"]
    assert await shop.dead_letters() == []


async def test_a_rate_limit_counts_each_message_of_a_batch_handler(shop: Shop) -> None:
    await configure(shop)
    await shop.client.pop("q", group="g")
    await shop.client.request("PUT", "/api/v1/consumer-groups/g/queues/q/limits", {"ratePerSecond": 1000})
    assert await run_batches(shop, lambda _: None) == list("abcde")


async def test_a_batch_handler_rejects_a_contract(shop: Shop) -> None:
    await configure(shop)
    await shop.client.request("PUT", "/api/v1/contracts/q/g", {})
    with pytest.raises(ConfigurationError, match="contract"):
        await run_batches(shop, lambda _: pytest.fail("it was called"))


def test_the_test_helpers_run_a_batch_handler() -> None:
    worker, calls = Worker(), []
    worker.consume_batch("q")(lambda messages: calls.append([each.data for each in messages]))
    with Daemon() as daemon:
        daemon.client.push_many(Push("q", number) for number in range(2))
        daemon.run_until_idle(worker, lose_response())
    assert calls == [[0, 1], [0], [1]]


def test_generated_ids_are_distinct_uuids_of_version_7() -> None:
    ids = {Push("q", 1).transaction_id for _ in range(1000)}
    assert len(ids) == 1000
    assert all(str(parsed := uuid.UUID(each)) == each and parsed.version == 7 for each in ids)
