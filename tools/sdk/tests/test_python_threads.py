"""Plain functions run on threads, which a timeout cannot stop."""

import asyncio
import sys
import threading
import time
from collections.abc import Iterator

import pytest
from comb_worker import Call, Client, Message, Rejected, Worker
from shop import Shop, exit_status, kill, until


@pytest.fixture
def language() -> str:
    return "python"


@pytest.fixture
def release() -> Iterator[threading.Event]:
    yield (event := threading.Event())
    event.set()


@pytest.mark.parametrize(("may_reconcile", "response_lost"), [(True, False), (True, True), (False, False)])
async def test_an_effect_is_not_repeated_while_its_thread_runs(
    shop: Shop, release: threading.Event, may_reconcile: bool, response_lost: bool
) -> None:
    """Only a worker that may reconcile can extend the window."""
    issue = await shop.require_tokens()
    await shop.client.request("PUT", "/api/v1/contracts/orders/billing", {"attemptMaxSeconds": 3})
    operator = Client(shop.url, token=issue(reconcile=True))
    token = issue(role="read-write", reconcile=may_reconcile)
    workers, calls, visible_at = [Worker(Client(shop.url, token=token)) for _ in range(2)], [], {}

    def charge(order: int, key: str) -> str:
        calls.append(key)
        release.wait(60)
        if response_lost:
            visible_at[key] = time.monotonic() + 1.2
            raise ConnectionError
        return "ch_1"

    for worker in workers:
        effect = worker.effect("orders", group="billing", timeout=0.5, grace=1.5)(charge)
        if may_reconcile:
            effect.lookup(lambda key: "ch_1" if key in visible_at and visible_at[key] < time.monotonic() else None)
    async with workers[0].running(), workers[1].running():
        await shop.client.push("orders", 1)
        (key,) = await until(lambda: calls)
        await asyncio.sleep(4)  # the original window has three seconds
        with pytest.raises(Rejected, match="too_early" if may_reconcile else "attempt_open"):
            await operator.step(key, "reconcile", outcome="did_not_happen", reconciler="on-call")
        release.set()
        (operation,) = await until(lambda: shop.operations("state=acknowledged"))
    assert (calls, operation["evidence"]["resultId"]) == ([key], "ch_1")


async def test_an_overdue_thread_counts_towards_concurrency_and_shutdown_waits_for_it(
    shop: Shop, release: threading.Event
) -> None:
    worker, calls = Worker(shop.client), []

    @worker.effect("orders", group="billing", timeout=1, concurrency=2)
    def charge(order: int, key: str) -> str:
        calls.append(order)
        release.wait(60)
        with pytest.raises(TimeoutError):
            Call.current().check()
        return f"ch_{order}"

    async def are_overdue() -> bool:
        return len(await shop.operations("state=effect_indeterminate")) == 2

    for order in range(4):
        await shop.client.push("orders", order)
    async with worker.running():
        await until(are_overdue)
        asyncio.get_running_loop().call_later(0.3, release.set)
    results = [each["evidence"]["resultId"] for each in await shop.operations("") if "evidence" in each]
    assert (calls, sorted(results)) == ([0, 1], ["ch_0", "ch_1"])


HANGING = """
import threading, comb_worker
worker = comb_worker.Worker()
@worker.effect("orders", group="billing", timeout=2, grace=1)
def charge(order, key):
    threading.Thread(target=threading.Event().wait, daemon=False).start()
    print("calling", flush=True)
    threading.Event().wait()
"""


async def test_the_process_ends_if_the_window_of_a_running_thread_cannot_be_extended(shop: Shop) -> None:
    (shop.directory / "tasks.py").write_text(HANGING)
    await shop.client.push("orders", 1)
    command = ["env", "-C", str(shop.directory), sys.executable, "-m", "comb_worker", "run", "tasks", "--url", shop.url]
    worker = shop.spawn("workers.log", command)
    await until(lambda: "calling" in shop.log())
    kill(shop.daemon)
    assert await exit_status(worker) == 1
    assert "time window cannot be extended" in shop.log()


async def test_an_overdue_consumer_is_not_overtaken(shop: Shop, release: threading.Event) -> None:
    worker, events, calls = Worker(shop.client), [], list[Call]()

    @worker.consume("mail", timeout=0.5, backoff=0)
    def send(message: Message) -> None:
        events.append(f"start {message.data}")
        calls.append(Call.current())
        release.wait(60)
        events.append(f"end {message.data}")
        if message.data == 2:
            worker.stop()

    for letter in (1, 2):
        await shop.client.push("mail", letter)
    running = asyncio.create_task(worker.run(signals=False))
    await until(lambda: calls and calls[0].remaining == 0)
    release.set()
    await asyncio.wait_for(running, 60)
    assert events == ["start 1", "end 1", "start 2", "end 2"]


async def test_threads_run_concurrently_survive_any_exception_and_end_with_the_worker(shop: Shop) -> None:
    worker, barrier, threads, done = Worker(shop.client), threading.Barrier(40), set(), []

    @worker.consume("mail", concurrency=40, backoff=0)
    def send(message: Message) -> None:
        threads.add(threading.current_thread())
        if Call.current().attempt == 1:
            barrier.wait(60)
            raise (SystemExit, StopIteration, KeyboardInterrupt, asyncio.CancelledError)[message.data % 4]
        done.append(Call.current().message.data)

    for letter in range(40):
        await shop.client.push("mail", letter, partition=str(letter))
    async with worker.running():
        await until(lambda: len(done) == 40)
    assert (sorted(done), len(threads)) == (list(range(40)), 40)
    await until(lambda: not any(thread.is_alive() for thread in threads))


async def test_a_lambda_may_return_a_coroutine_and_a_blocked_loop_is_logged(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    worker = Worker(shop.client)

    async def blocks_the_loop() -> None:
        deadline = time.monotonic() + 70
        while "in blocks_the_loop" not in caplog.text and time.monotonic() < deadline:
            time.sleep(0.05)
        worker.stop()

    worker.consume("mail")(lambda message: blocks_the_loop())
    await shop.client.push("mail", 1)
    await asyncio.wait_for(worker.run(signals=False), 90)
    assert "event loop has been blocked" in caplog.text and "in blocks_the_loop" in caplog.text
